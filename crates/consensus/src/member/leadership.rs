//! Publishes a group's leadership to services, and starts an election as early as possible when the
//! connection to the leader is lost.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{Leadership, Process};
use trunkline_types::NodeId;

use crate::machine::Machine;
use crate::peers::Peers;
use crate::raft::{Raft, RaftInstant as _, ServerState, WatchReceiver as _};

/// Maximum random delay before an election, so that voters that lose the same leader do not campaign
/// simultaneously.
const STAGGER: Duration = Duration::from_millis(30);

/// The task that derives a member's [`Leadership`] from openraft's metrics.
pub(super) struct Follow {
    pub(super) raft: Raft<Machine>,
    pub(super) me: NodeId,
    pub(super) process: Process,
    pub(super) peers: Arc<Peers>,
    /// The leader lease. A leader that no quorum has acknowledged for this long stops acting as leader, and
    /// followers do not elect another one earlier.
    pub(super) lease: Duration,
    /// When the last message from a leader arrived. After a failure timeout without one, the leader is
    /// reported as unknown.
    pub(super) heard: watch::Receiver<Instant>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) stopped: CancellationToken,
}

impl Follow {
    /// Runs until the group stops. It wakes up on changes, and on the leader also four times per lease, to
    /// notice promptly that the lease has expired.
    pub(super) async fn run(self) {
        let (mut server, mut data) = (self.raft.server_metrics(), self.raft.data_metrics());
        let mut heard = self.heard.clone();
        let mut own_since = None;
        loop {
            let heard_at = *heard.borrow_and_update();
            let (now, leads, silent_at) = {
                let server = server.borrow_and_update();
                let leads = server.state == ServerState::Leader;
                let alone = server.membership_config.voter_ids().all(|voter| voter == self.me);
                let acked_at =
                    data.borrow_and_update().last_quorum_acked.map(|at| Instant::now() - at.elapsed());
                let is_confirmed = acked_at.is_some_and(|at| at.elapsed() < self.lease);
                let term = server.vote.leader_id.term;
                let is_own = server.current_leader == Some(self.me);
                own_since = is_own.then(|| own_since.unwrap_or_else(Instant::now));
                // If this voter has transferred leadership and is then cut off from its successor, openraft
                // keeps reporting it as the leader. The quorum's last acknowledgement is therefore subject to
                // the timeout too.
                let word_at = match own_since {
                    Some(_) if alone => Instant::now(),
                    Some(since) => acked_at.map_or(since, |at| at.max(since)),
                    None => heard_at,
                };
                let silent_at = word_at + failure_timeout();
                let leader = server.current_leader.filter(|_| Instant::now() < silent_at);
                (Leadership { term, leader, is_here: leads && (alone || is_confirmed) }, leads, silent_at)
            };
            self.leadership.send_if_modified(|known| std::mem::replace(known, now) != now);
            let look_again = Instant::now() + self.lease / 4;
            let goes_on = tokio::select! {
                biased;
                () = self.stopped.cancelled() => false,
                changed = server.changed() => changed.is_ok(),
                changed = data.changed(), if leads && !now.is_here => changed.is_ok(),
                () = tokio::time::sleep_until(look_again), if now.is_here => true,
                () = tokio::time::sleep_until(silent_at), if now.leader == Some(self.me) && !now.is_here => true,
                () = self.silent(), if !leads && now.leader.is_some() => true,
                changed = heard.changed(), if !leads && now.leader.is_none() => changed.is_ok(),
                () = self.lost(now.leader), if !leads => self.raft.trigger().elect(true).await.is_ok(),
            };
            if !goes_on {
                self.leadership.send_replace(Leadership { leader: None, is_here: false, ..now });
                return;
            }
        }
    }

    /// Resolves when no leader has contacted this voter for a failure timeout.
    async fn silent(&self) {
        loop {
            let silent_at = *self.heard.borrow() + failure_timeout();
            if silent_at <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(silent_at).await;
        }
    }

    /// Resolves when the connection to `leader` has been down for a full lease plus a random stagger.
    ///
    /// A crashed process closes its connections, so there is no need to wait for an election timeout on top
    /// of the lease.
    async fn lost(&self, leader: Option<NodeId>) {
        let Some(leader) = leader.filter(|leader| *leader != self.me) else {
            return std::future::pending().await;
        };
        let mut is_up = self.peers.link(leader).watch();
        loop {
            let was_up = is_up.wait_for(|is_up| *is_up).await.is_ok();
            if !was_up || is_up.wait_for(|is_up| !is_up).await.is_err() {
                return std::future::pending().await;
            }
            let stagger = u64::try_from(STAGGER.as_millis()).unwrap_or(1);
            let wait = self.lease + Duration::from_millis(self.process.random() % stagger);
            if tokio::time::timeout(wait, is_up.wait_for(|is_up| *is_up)).await.is_err() {
                return;
            }
        }
    }
}
