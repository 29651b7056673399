//! Announcements tell a follower the durable end of logs that it is not being sent and may be behind on.

use std::collections::BTreeSet;

/// The logs to announce to one follower.
#[derive(Debug)]
pub(crate) struct Announcements<L> {
    logs: BTreeSet<L>,
    /// The announcements go out with the next message.
    due: bool,
    /// The follower has been notified that the initial announcements are complete. It cannot act as relay
    /// before that.
    complete: bool,
}

impl<L: Ord> Announcements<L> {
    pub(crate) fn new() -> Self {
        Self { logs: BTreeSet::new(), due: false, complete: false }
    }

    /// Schedules the initial announcements, and the notice that they are complete, for the next message.
    pub(crate) fn begin(&mut self) {
        self.due = true;
    }

    pub(crate) fn add(&mut self, log: L) {
        self.logs.insert(log);
    }

    pub(crate) fn remove(&mut self, log: L) {
        self.logs.remove(&log);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    pub(crate) fn is_due(&self) -> bool {
        self.due
    }

    /// Schedules the accumulated announcements for the next message.
    pub(crate) fn tick(&mut self) {
        self.due |= !self.logs.is_empty();
    }

    /// Returns up to `max` logs that are due, and whether they complete the initial announcements.
    pub(crate) fn take(&mut self, max: usize) -> (Vec<L>, bool) {
        if !self.due {
            return (Vec::new(), false);
        }
        let logs = std::iter::from_fn(|| self.logs.pop_first()).take(max).collect();
        self.due = !self.logs.is_empty();
        let completes = !self.due && !self.complete;
        self.complete |= completes;
        (logs, completes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_logs(logs: impl IntoIterator<Item = u32>) -> Announcements<u32> {
        let mut announcements = Announcements::new();
        logs.into_iter().for_each(|log| announcements.add(log));
        announcements
    }

    #[test]
    fn completion_is_sent_once() {
        let mut three = with_logs([1, 2, 3]);
        assert_eq!(three.take(2), (vec![], false), "not yet");
        three.begin();
        assert_eq!(three.take(2), (vec![1, 2], false));
        assert_eq!(three.take(2), (vec![3], true));
        three.add(4);
        assert_eq!(three.take(2), (vec![], false), "at the next tick");
        three.tick();
        assert_eq!(three.take(2), (vec![4], false));
    }

    /// Regression test. A tick between the follower's last cursor and the response once cleared `due`, which
    /// left the stores of two datacenters without any messages from the third.
    #[test]
    fn tick_keeps_empty_completion_due() {
        let mut none = with_logs([]);
        none.begin();
        none.tick();
        assert_eq!(none.take(2), (vec![], true));
    }
}
