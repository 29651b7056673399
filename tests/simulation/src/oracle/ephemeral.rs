//! Records and checks what clients observed of the short-retention topic and the recreated topic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use trunkline_api::v1::ExpiredRange;

use super::disks::Disks;
use super::record::MessageNumber;
use crate::load::FIRST_EPHEMERAL_MESSAGE;

/// How early a message may expire. The entries of one step share their time, and clients get responses late.
const EXPIRY_TOLERANCE: Duration = Duration::from_millis(2_000);

/// A push to the short-retention topic or the recreated topic.
#[derive(Clone, Copy, Debug)]
pub struct EphemeralPush {
    /// `true` for the short-retention topic, and `false` for the recreated topic.
    pub is_short_retention: bool,
    /// When the push started.
    pub sent: Duration,
    /// The topic ID from the receipt, if there was one.
    pub topic_id: Option<u64>,
    /// The message ID from the response, if there was one.
    pub id: Option<u64>,
}

/// The successful result of a push to the short-retention topic that repeats the deduplication key of a message.
#[derive(Clone, Copy, Debug)]
pub struct EphemeralRetry {
    /// The ID of the original message.
    pub original: u64,
    /// The time from the first push with this key until the result.
    pub age: Duration,
    /// Whether the retry was reported as a duplicate.
    pub duplicate: bool,
    /// The reported message ID, or 0 if there was none.
    pub id: u64,
    /// Whether the original had been archived.
    pub is_archived: bool,
}

/// The observations of the two topics whose messages disappear.
#[derive(Clone, Debug, Default)]
pub struct EphemeralTopics {
    /// The retention of the short-retention topic.
    pub retention: Duration,
    /// All pushes, indexed by message number minus [`FIRST_EPHEMERAL_MESSAGE`].
    pub pushes: Vec<EphemeralPush>,
    /// The retries of messages that had an ID, and may have expired since.
    pub retries: Vec<EphemeralRetry>,
    /// The message that was read under each ID of the short-retention topic.
    ids: BTreeMap<u64, MessageNumber>,
    /// Exclusive upper bound of the IDs that were reported as expired.
    pub expired_below: u64,
    /// Per expired ID: when it was pushed, when it was reported as expired, and how many datacenters had
    /// stored it.
    pub expired: BTreeMap<u64, (Duration, Duration, usize)>,
    /// Violations found while reading: responses that mix topics, IDs whose message changed, and unexplained
    /// gaps.
    pub violations: Vec<String>,
    /// Describes each message that should have expired but is still on a disk at the end.
    pub leftover: Vec<String>,
}

impl EphemeralTopics {
    pub(crate) fn push(&self, message: MessageNumber) -> Option<&EphemeralPush> {
        self.pushes.get(usize::try_from(message.0.checked_sub(FIRST_EPHEMERAL_MESSAGE)?).ok()?)
    }

    /// Records that a read starting at ID `from` reported `range` as expired.
    pub fn record_expired(&mut self, range: Range<u64>, from: u64, now: Duration, disks: &Disks) {
        if range.start != from || range.start >= range.end {
            self.violations.push(format!("a read from ID {from} reported {range:?} as expired"));
        }
        self.expired_below = self.expired_below.max(range.end);
        let acked = (FIRST_EPHEMERAL_MESSAGE..)
            .map(MessageNumber)
            .zip(&self.pushes)
            .filter(|(_, push)| push.is_short_retention);
        let acked: BTreeMap<u64, MessageNumber> =
            acked.filter_map(|(message, push)| Some((push.id?, message))).collect();
        for id in range {
            let recorded = self.ids.get(&id).or_else(|| acked.get(&id)).copied();
            if let Some(message) = recorded.filter(|_| !self.expired.contains_key(&id)) {
                let sent = self.push(message).map_or(now, |push| push.sent);
                self.expired.insert(id, (sent, now, disks.copies(message).datacenters()));
            }
        }
    }

    /// Records a read starting at ID `from`. Its IDs must be consecutive and start at `from` or at the end of
    /// the expired ranges.
    pub fn record_read(&mut self, from: u64, read: &[(u64, MessageNumber)], expired: &[ExpiredRange]) {
        let mut next = expired.last().map_or(from, |range| range.to);
        for &(id, message) in read {
            if id != next {
                self.violations.push(format!("a read from ID {from} returned {id} instead of {next}"));
            }
            next = id + 1;
            let recorded = *self.ids.entry(id).or_insert(message);
            if recorded != message {
                self.violations
                    .push(format!("ID {id} of the short-retention topic is both {recorded} and {message}"));
            }
            if self.push(message).is_none_or(|push| !push.is_short_retention) {
                self.violations.push(format!(
                    "ID {id} of the short-retention topic is {message}, which was pushed to another topic"
                ));
            }
        }
    }

    /// Records a read of the recreated topic. All its messages must belong to one topic ID.
    pub fn record_recreated_read(&mut self, read: &[(u64, MessageNumber)]) {
        let ids = read.iter().filter_map(|(_, message)| self.push(*message)?.topic_id);
        let mut ids: Vec<u64> = ids.collect();
        ids.sort_unstable();
        ids.dedup();
        if ids.len() > 1 {
            self.violations.push(format!("one response contains messages of the topics {ids:?}"));
        }
        if read.iter().any(|(_, message)| self.push(*message).is_none_or(|push| push.is_short_retention)) {
            self.violations.push("the re-created topic contains messages of another topic".to_owned());
        }
    }

    /// Returns the violations of I6 among the retries. A retry is a duplicate, even after the original has expired. It
    /// reports the original's ID, which it may omit only after the retention has passed, or once the original is archived.
    pub fn retry_findings(&self) -> Vec<String> {
        let finding = |&EphemeralRetry { original, age, duplicate, id, is_archived }: &EphemeralRetry| {
            let problem = if !duplicate {
                format!("was stored again as ID {id}")
            } else if id == 0 && !is_archived && age + EXPIRY_TOLERANCE < self.retention {
                "reported no ID before the retention had passed".to_owned()
            } else if id != 0 && id != original {
                format!("was reported as a duplicate of ID {id}")
            } else {
                return None;
            };
            Some(format!("a retry of ID {original} of the short-retention topic {problem}"))
        };
        self.retries.iter().filter_map(finding).collect()
    }

    /// Returns all violations, including messages that expired too early or before all datacenters had them.
    /// `datacenters` returns the lowest number of datacenters between two times.
    pub fn findings(&self, datacenters: impl Fn(Duration, Duration) -> usize) -> Vec<String> {
        let mut findings: Vec<String> = self.violations.clone();
        for (id, (sent, reported_at, copies)) in &self.expired {
            let age = reported_at.saturating_sub(*sent);
            if age + EXPIRY_TOLERANCE < self.retention {
                let (age, kept) = (age.as_millis(), self.retention.as_millis());
                findings.push(format!("ID {id} expired after {age} ms, but the retention is {kept} ms"));
            }
            if *copies < datacenters(*sent, *reported_at) {
                findings.push(format!("ID {id} expired after reaching only {copies} datacenter(s)"));
            }
        }
        if let (count, Some(first)) = (self.leftover.len(), self.leftover.first()) {
            findings.push(format!(
                "{count} messages that should have been deleted are still on disk, such as {first}"
            ));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn topics() -> EphemeralTopics {
        let push = |is_short_retention, topic_id| EphemeralPush {
            is_short_retention,
            sent: ms(0),
            topic_id: Some(topic_id),
            id: None,
        };
        let pushes = vec![push(true, 1), push(true, 1), push(false, 2), push(false, 3)];
        EphemeralTopics { retention: ms(5_000), pushes, ..EphemeralTopics::default() }
    }

    #[test]
    fn detects_premature_expiry() {
        let mut topics = topics();
        topics.expired.insert(1, (ms(1_000), ms(6_000), 3));
        assert_eq!(topics.findings(|_, _| 3), Vec::<String>::new());
        topics.expired.insert(2, (ms(1_000), ms(3_000), 2));
        assert_eq!(
            topics.findings(|_, _| 3),
            [
                "ID 2 expired after 2000 ms, but the retention is 5000 ms",
                "ID 2 expired after reaching only 2 datacenter(s)"
            ]
        );
        topics.expired.remove(&2);
        topics.leftover = vec!["#7".to_owned()];
        assert_eq!(
            topics.findings(|_, _| 2),
            ["1 messages that should have been deleted are still on disk, such as #7"]
        );
    }

    #[test]
    fn detects_wrong_results_of_retries() {
        let mut topics = topics();
        for (age, duplicate, id, is_archived, violations) in [
            (1_000, true, 7, false, 0),
            (9_000, true, 0, false, 0),
            (1_000, true, 0, true, 0),
            (1_000, true, 0, false, 1),
            (9_000, true, 8, true, 1),
            (9_000, false, 8, true, 1),
        ] {
            topics.retries = vec![EphemeralRetry { original: 7, age: ms(age), duplicate, id, is_archived }];
            assert_eq!(topics.retry_findings().len(), violations, "{:?}", topics.retries);
        }
    }

    #[test]
    fn detects_gaps_and_foreign_messages() {
        let mut topics = topics();
        let message = |n: u64| MessageNumber(FIRST_EPHEMERAL_MESSAGE + n);
        let expired = |from, to| vec![ExpiredRange { from, to, ..ExpiredRange::default() }];
        topics.record_read(1, &[(4, message(0)), (5, message(1))], &expired(1, 4));
        topics.record_recreated_read(&[(1, message(2))]);
        assert_eq!(topics.violations, Vec::<String>::new());
        topics.record_read(1, &[(5, message(1))], &expired(1, 4));
        topics.record_read(4, &[(4, message(1))], &[]);
        topics.record_read(6, &[(6, message(2))], &[]);
        topics.record_recreated_read(&[(1, message(2)), (2, message(3))]);
        topics.record_recreated_read(&[(1, message(0))]);
        assert_eq!(topics.violations.len(), 5, "{:?}", topics.violations);
    }
}
