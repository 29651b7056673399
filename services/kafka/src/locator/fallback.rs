//! Lets a producer that reaches only a cut-off datacenter write there at LOCAL (I7).
//!
//! Such a broker names another one as the leader, but cannot know whether a client reaches it. A client that does not keeps
//! asking for metadata, while one that has moved asks only every few minutes. Some clients, such as kafka-go, always
//! keep asking, so by default only topics with local acks use the fallback.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A client that asks again between these two times has probably failed to reach the leader.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// The time at which the client of one connection was sent to another broker.
#[derive(Debug, Default)]
pub(crate) struct Fallback(Mutex<Option<Instant>>);

impl Fallback {
    /// Records a request for metadata. Returns `fallback_id` if the client seems to reach no other broker. The next
    /// response names the other broker again, so that a wrong guess costs the client only one retry.
    pub(crate) fn offer(&self, fallback_id: Option<i32>) -> Option<i32> {
        let mut sent_away = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match (fallback_id, sent_away.map(|at| at.elapsed())) {
            (None, _) => *sent_away = None,
            (Some(_), Some(elapsed)) if elapsed < RETRY_MIN => {}
            (Some(id), Some(elapsed)) if elapsed < RETRY_MAX => {
                *sent_away = None;
                return Some(id);
            }
            (Some(_), _) => *sent_away = Some(Instant::now()),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_keeps_asking_gets_the_broker_that_is_cut_off() {
        let fallback = Fallback::default();
        for (case, seconds, fallback_id, leader) in [
            ("first request", 0, Some(2), 0),
            ("burst at the start", 1, Some(2), 0),
            ("periodic refresh", 300, Some(2), 0),
            ("retry", 10, Some(2), 2),
            ("after the offer", 10, Some(2), 0),
            ("connected again", 10, None, 0),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(fallback.offer(fallback_id).unwrap_or(0), leader, "{case}");
        }
    }
}
