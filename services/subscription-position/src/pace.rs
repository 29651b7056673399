//! Lets frequent creations and acquisitions share Raft appends.
//!
//! Each is an entry of its own, and an append costs an fsync on every voter. They come in thousands when an application starts,
//! or when a pop server takes over the subscriptions of another. Commits need no pace here, because pop servers batch them.

use std::sync::Mutex;

use tokio::time::{Instant, sleep_until};
use trunkline_ports::{Batching, FlushSchedule};
use trunkline_types::MutexExt as _;

/// Holds back such proposals on a busy voter, and releases them together.
#[derive(Debug)]
pub(crate) struct ProposalPace {
    batching: Batching,
    schedule: Mutex<FlushSchedule>,
}

impl ProposalPace {
    pub(crate) fn new(batching: &Batching) -> Self {
        Self { batching: batching.slower(Batching::BACKGROUND_FACTOR), schedule: Mutex::default() }
    }

    /// Counts one proposal, and resolves when it is due: at once on a voter that is not busy or after a pause, and otherwise
    /// within 64 ms.
    pub(crate) async fn wait(&self) {
        self.batching.record_traffic(1);
        let now = Instant::now();
        let due = {
            let mut schedule = self.schedule.locked();
            let due = schedule.flush_at(&self.batching, now);
            schedule.record_flush(due);
            due
        };
        if due > now {
            sleep_until(due).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_dense_proposals_after_no_pause_wait() {
        for (dense_from, expected_ms) in [(u32::MAX, [1, 2, 30, 200]), (0, [1, 64, 64, 200])] {
            let (batching, origin) = (Batching::default(), Instant::now());
            batching.set_round_trip(Duration::from_millis(70));
            batching.set_dense_from(dense_from);
            let pace = &ProposalPace::new(&batching);
            let proposals = [1, 2, 30, 200].map(|ms| async move {
                sleep_until(origin + Duration::from_millis(ms)).await;
                pace.wait().await;
                origin.elapsed().as_millis()
            });
            assert_eq!(join_all(proposals).await, expected_ms);
        }
    }
}
