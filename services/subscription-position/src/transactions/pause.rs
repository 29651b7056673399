//! Delays commits while a backup reads the offsets of consumer groups. The backup detects a commit that passes, so only its
//! progress depends on the pause.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The time at which this node proposes commits again.
pub(super) struct CommitPause(watch::Sender<Instant>);

impl CommitPause {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Instant::now()))
    }

    /// Makes the pause end after `duration`.
    pub(super) fn set(&self, duration: Duration) {
        self.0.send_replace(Instant::now() + duration);
    }

    /// Waits for the end of the pause. Returns `false` if `deadline` comes first.
    pub(super) async fn wait(&self, deadline: Instant) -> bool {
        let mut changes = self.0.subscribe();
        loop {
            let (end, now) = (*changes.borrow_and_update(), Instant::now());
            if end <= now || deadline <= now {
                return end <= now;
            }
            // After a change or a timeout, the next round decides.
            let _ = timeout_at(end.min(deadline), changes.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_ends_on_request_or_by_itself() {
        let (pause, start, seconds) = (CommitPause::new(), Instant::now(), Duration::from_secs);
        pause.set(seconds(2));
        assert!(!pause.wait(start + seconds(1)).await);
        assert!(pause.wait(start + seconds(9)).await);
        pause.set(seconds(30));
        let resume = async {
            sleep(seconds(1)).await;
            pause.set(Duration::ZERO);
        };
        assert!(tokio::join!(biased; pause.wait(start + seconds(9)), resume).0);
        assert_eq!(start.elapsed(), seconds(3));
    }
}
