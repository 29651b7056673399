//! Tracks how far a follower's state is behind its leader's, in time.

use std::time::Duration;

use tokio::time::Instant;

/// Compares the commit indexes in the leader's appends and heartbeats with the index that this follower has applied.
#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// When the latest commit index arrived that is known to be applied.
    caught_up_at: Option<Instant>,
    /// A later commit index, and when it arrived.
    pending: Option<(u64, Instant)>,
}

impl Freshness {
    /// Records that the leader's commit index was `committed` at `now`.
    pub(super) fn record(&mut self, committed: u64, applied: u64, now: Instant) {
        self.advance(applied);
        // The oldest target is kept, because a follower under constant load never reaches the newest one.
        if self.pending.is_none() || committed <= applied {
            self.pending = Some((committed, now));
        }
    }

    /// Returns whether the follower has applied a commit index that arrived less than `age_max` ago.
    pub(super) fn is_within(&mut self, age_max: Duration, applied: u64, now: Instant) -> bool {
        self.advance(applied);
        self.caught_up_at.is_some_and(|at| now < at + age_max)
    }

    fn advance(&mut self, applied: u64) {
        if let Some((_, at)) = self.pending.take_if(|(committed, _)| *committed <= applied) {
            self.caught_up_at = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freshness_follows_applied_commits() {
        // Heartbeats as (time in ms, committed, applied), the query as (time in ms, applied), and the result.
        type Row = (&'static str, &'static [(u64, u64, u64)], (u64, u64), bool);
        let table: &[Row] = &[
            ("no heartbeat yet", &[], (0, 5), false),
            ("idle", &[(0, 5, 5), (200, 5, 5)], (599, 5), true),
            ("leader is silent", &[(0, 5, 5), (200, 5, 5)], (600, 5), false),
            ("always one behind", &[(0, 5, 4), (200, 6, 5), (400, 7, 6)], (500, 6), true),
            ("cannot apply", &[(0, 5, 5), (200, 6, 5), (400, 6, 5)], (400, 5), false),
            ("still catching up", &[(0, 90, 5), (900, 99, 50)], (950, 90), false),
            ("caught up", &[(0, 90, 5), (900, 99, 90)], (950, 99), true),
        ];
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for (name, heartbeats, (ms, applied), expected) in table {
            let mut freshness = Freshness::default();
            for (ms, committed, applied) in *heartbeats {
                freshness.record(*committed, *applied, at(*ms));
            }
            let is_fresh = freshness.is_within(Duration::from_millis(400), *applied, at(*ms));
            assert_eq!(is_fresh, *expected, "{name}");
        }
    }
}
