//! Measures the round trip to a follower in another datacenter, which limits the node's batching interval.

use std::time::Duration;

use trunkline_ordering::store::LogNo;
use trunkline_types::Sequence;

/// Times one transfer at a time, from its sending to its acknowledgement.
#[derive(Debug, Default)]
pub(super) struct RoundTripTimer {
    /// The log and the end of the records in flight, and when they were sent.
    sent: Option<(LogNo, Sequence, Duration)>,
}

impl RoundTripTimer {
    /// Starts the timer unless it is running. The records must be new, because the follower could otherwise acknowledge
    /// a copy from another source at once.
    pub(super) fn start(&mut self, log: LogNo, end: Sequence, now: Duration) {
        self.sent.get_or_insert((log, end, now));
    }

    /// Returns the round trip if the acknowledgement covers the timed records.
    pub(super) fn on_ack(&mut self, log: LogNo, end: Sequence, now: Duration) -> Option<Duration> {
        let (_, _, at) = self.sent.take_if(|(sent_log, sent_end, _)| *sent_log == log && *sent_end <= end)?;
        Some(now.saturating_sub(at))
    }

    pub(super) fn forget(&mut self, log: LogNo) {
        self.sent.take_if(|(sent_log, ..)| *sent_log == log);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_timed_records_end_a_round_trip() {
        let (mut timer, ms) = (RoundTripTimer::default(), Duration::from_millis);
        timer.start(LogNo(1), Sequence(5), ms(10));
        timer.start(LogNo(1), Sequence(9), ms(30));
        for (log, end, expected) in [(2, 9, None), (1, 4, None), (1, 9, Some(ms(70))), (1, 9, None)] {
            assert_eq!(timer.on_ack(LogNo(log), Sequence(end), ms(80)), expected, "{log}, {end}");
        }
    }
}
