//! Publishes a group's leadership to services, and starts an election as early as possible when the
//! connection to the leader is lost.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trunkline_ports::Leadership;
use trunkline_rpc::Process;
use trunkline_rpc::process::failure_timeout;
use trunkline_types::NodeId;

use crate::machine::MachineAdapter;
use crate::peers::PeerLinks;
use crate::raft::{Raft, RaftInstant as _, ServerState, WatchReceiver as _};
use crate::stats::Counters;

/// Maximum random delay before an election, so that voters that lose the same leader do not campaign
/// simultaneously.
const STAGGER: Duration = Duration::from_millis(30);

/// The task that derives a member's [`Leadership`] from openraft's metrics.
pub(super) struct LeadershipMonitor {
    pub(super) raft: Raft<MachineAdapter>,
    pub(super) me: NodeId,
    pub(super) process: Process,
    pub(super) peers: Arc<PeerLinks>,
    /// The leader lease. A leader that no quorum has acknowledged for this long stops acting as leader, and
    /// followers do not elect another one earlier.
    pub(super) lease: Duration,
    /// When the last message from a leader arrived. After a failure timeout without one, the leader is
    /// reported as unknown.
    pub(super) leader_contact: watch::Receiver<Instant>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) counters: Arc<Counters>,
    pub(super) stopped: CancellationToken,
}

impl LeadershipMonitor {
    /// Runs until the group stops. It wakes up on changes, and on the leader also when the lease would expire.
    pub(super) async fn run(self) {
        let (mut server, mut data) = (self.raft.server_metrics(), self.raft.data_metrics());
        let mut leader_contact = self.leader_contact.clone();
        let (mut leader_since, mut announced_term, mut counted_term) = (None, None, None);
        loop {
            let leader_contact_at = *leader_contact.borrow_and_update();
            let (current, is_leader, timeout_at, confirmed_at) = {
                let server = server.borrow_and_update();
                let is_leader = server.state == ServerState::Leader;
                let alone = server.membership_config.voter_ids().all(|voter| voter == self.me);
                let acked_at =
                    data.borrow_and_update().last_quorum_acked.map(|at| Instant::now() - at.elapsed());
                let is_confirmed = acked_at.is_some_and(|at| at.elapsed() < self.lease);
                let term = server.vote.leader_id.term;
                let is_self = server.current_leader == Some(self.me);
                leader_since = is_self.then(|| leader_since.unwrap_or_else(Instant::now));
                // If this voter has transferred leadership and is then cut off from its successor, openraft
                // keeps reporting it as the leader. The quorum's last acknowledgement is therefore subject to
                // the timeout too.
                let contact_at = match leader_since {
                    Some(_) if alone => Instant::now(),
                    Some(since) => acked_at.map_or(since, |at| at.max(since)),
                    None => leader_contact_at,
                };
                let timeout_at = contact_at + failure_timeout();
                let leader = server.current_leader.filter(|_| Instant::now() < timeout_at);
                (
                    Leadership { term, leader, is_leader: is_leader && (alone || is_confirmed) },
                    is_leader,
                    timeout_at,
                    acked_at.filter(|_| is_confirmed).unwrap_or_else(Instant::now),
                )
            };
            if current.leader.is_some() && counted_term.replace(current.term) != Some(current.term) {
                self.counters.record_leader_change();
            }
            self.leadership.send_if_modified(|published| std::mem::replace(published, current) != current);
            if is_leader && announced_term.replace(current.term) != Some(current.term) {
                // A new leader needs its lease before the node's next round of heartbeats.
                let _stopped = self.raft.trigger().heartbeat().await;
            }
            // The margin hides the short lapse that a single late heartbeat causes.
            let recheck_at = confirmed_at + self.lease + self.lease / 8;
            let is_running = tokio::select! {
                biased;
                () = self.stopped.cancelled() => false,
                changed = server.changed() => changed.is_ok(),
                changed = data.changed(), if is_leader && !current.is_leader => changed.is_ok(),
                () = tokio::time::sleep_until(recheck_at), if current.is_leader => true,
                () = tokio::time::sleep_until(timeout_at), if current.leader == Some(self.me) && !current.is_leader => true,
                () = self.wait_leader_timeout(), if !is_leader && current.leader.is_some() => true,
                changed = leader_contact.changed(), if !is_leader && current.leader.is_none() => changed.is_ok(),
                () = self.wait_leader_disconnect(current.leader), if !is_leader => self.raft.trigger().elect(true).await.is_ok(),
            };
            if !is_running {
                self.leadership.send_replace(Leadership { leader: None, is_leader: false, ..current });
                return;
            }
        }
    }

    /// Resolves when no leader has contacted this voter for a failure timeout.
    async fn wait_leader_timeout(&self) {
        loop {
            let timeout_at = *self.leader_contact.borrow() + failure_timeout();
            if timeout_at <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(timeout_at).await;
        }
    }

    /// Resolves when the connection to `leader` has been down for a full lease plus a random stagger, and the lease has
    /// not been renewed for as long.
    ///
    /// A crashed process closes its connections, so there is no need to wait for an election timeout on top
    /// of the lease.
    async fn wait_leader_disconnect(&self, leader: Option<NodeId>) {
        let Some(leader) = leader.filter(|leader| *leader != self.me) else {
            return std::future::pending().await;
        };
        let mut is_up = self.peers.link(leader).watch();
        loop {
            let was_up = is_up.wait_for(|is_up| *is_up).await.is_ok();
            if !was_up || is_up.wait_for(|is_up| !is_up).await.is_err() {
                return std::future::pending().await;
            }
            // A broken link then has the length of the lease to reconnect before the election.
            self.peers.probe_all();
            let stagger = u64::try_from(STAGGER.as_millis()).unwrap_or(1);
            let stagger = Duration::from_millis(self.process.random() % stagger);
            let mut until = Instant::now() + self.lease + stagger;
            while tokio::time::timeout_at(until, is_up.wait_for(|is_up| *is_up)).await.is_err() {
                // An early commit can follow the leader's crash, and openraft ignores an election during the lease.
                let expires_at = *self.leader_contact.borrow() + self.lease;
                if expires_at < Instant::now() {
                    return;
                }
                until = expires_at + stagger + Duration::from_millis(1);
            }
        }
    }
}
