//! Publishes a group's leadership to services.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use trunkline_ports::Leadership;
use trunkline_rpc::process::failure_timeout;

use super::Member;
use crate::raft::{RaftInstant as _, ServerState, WatchReceiver as _};

/// The task that derives a member's [`Leadership`] from openraft's metrics.
pub(super) struct LeadershipMonitor {
    pub(super) member: Arc<Member>,
    pub(super) leadership: watch::Sender<Leadership>,
}

impl LeadershipMonitor {
    /// Runs until the group stops. It wakes up on changes, and on the leader also when the quorum is overdue.
    pub(super) async fn run(self) {
        let (member, timing) = (self.member.as_ref(), self.member.timing);
        let (mut server, mut data) = (member.raft.server_metrics(), member.raft.data_metrics());
        let mut leader_contact = member.leader_contact.subscribe();
        let (mut leader_since, mut announced_term, mut counted_term) = (None, None, None);
        loop {
            let leader_contact_at = *leader_contact.borrow_and_update();
            let (is_leader, term, leader, is_alone) = {
                let server = server.borrow_and_update();
                let is_alone = server.membership_config.voter_ids().all(|voter| voter == member.node_id);
                (
                    server.state == ServerState::Leader,
                    server.vote.leader_id.term,
                    server.current_leader,
                    is_alone,
                )
            };
            let acked_at = data.borrow_and_update().last_quorum_acked.map(|at| Instant::now() - at.elapsed());
            let acked_at = if is_alone { Some(Instant::now()) } else { acked_at };
            let is_acked_within = |age_max| acked_at.is_some_and(|at| at.elapsed() < age_max);
            let may_lead = is_leader && (is_alone || !member.log.is_stuck());
            let is_prompt = may_lead && is_acked_within(timing.short_timeout);
            // If this voter has transferred leadership and is then cut off from its successor, openraft keeps
            // reporting it as the leader, although it sends no heartbeats.
            let is_slow = may_lead && !is_prompt && !member.has_transferred(term) && member.reaches_quorum();
            leader_since =
                (leader == Some(member.node_id)).then(|| leader_since.unwrap_or_else(Instant::now));
            let contact_at = match leader_since {
                Some(_) if is_slow => Instant::now(),
                Some(since) => acked_at.map_or(since, |at| at.max(since)),
                None => leader_contact_at,
            };
            let current = Leadership {
                term,
                leader: leader.filter(|_| contact_at.elapsed() < failure_timeout()),
                is_leader: is_prompt || (is_slow && is_acked_within(timing.lease)),
            };
            if current.leader.is_some() && counted_term.replace(term) != Some(term) {
                member.counters.record_leader_change();
            }
            member.has_prompt_quorum.store(is_prompt, Ordering::Relaxed);
            self.leadership.send_if_modified(|published| std::mem::replace(published, current) != current);
            if is_leader && announced_term.replace(term) != Some(term) {
                // A new leader needs its lease before the node's next round of heartbeats.
                let _stopped = member.raft.trigger().heartbeat().await;
            }
            let recheck_at = match acked_at.filter(|_| is_prompt) {
                // The margin hides the short lapse that a single late heartbeat causes.
                Some(at) => at + timing.short_timeout * 9 / 8,
                None => Instant::now() + timing.heartbeat / 2,
            };
            let is_running = tokio::select! {
                biased;
                () = member.stopped.cancelled() => false,
                changed = server.changed() => changed.is_ok(),
                changed = data.changed(), if is_leader && !current.is_leader => changed.is_ok(),
                () = sleep_until(recheck_at), if is_leader => true,
                () = self.wait_leader_timeout(), if !is_leader && current.leader.is_some() => true,
                changed = leader_contact.changed(), if !is_leader && current.leader.is_none() => changed.is_ok(),
            };
            if !is_running {
                member.has_prompt_quorum.store(false, Ordering::Relaxed);
                self.leadership.send_replace(Leadership { leader: None, is_leader: false, ..current });
                return;
            }
        }
    }

    /// Resolves when no leader has contacted this voter for a failure timeout.
    async fn wait_leader_timeout(&self) {
        loop {
            let timeout_at = *self.member.leader_contact.borrow() + failure_timeout();
            if timeout_at <= Instant::now() {
                return;
            }
            sleep_until(timeout_at).await;
        }
    }
}
