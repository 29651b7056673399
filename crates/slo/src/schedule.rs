//! The schedule of a probe's calls.
//!
//! The schedule is open loop: each tick has a fixed time regardless of earlier results, and latency is
//! measured from that time. This avoids coordinated omission (Tene, "How not to measure latency").

use std::time::Duration;

use trunkline_types::hash64;
use trunkline_types::limits::PAYLOAD_BYTES_MAX;

use crate::indicator::Operation;

/// Payload sizes in bytes. Apart from a few large messages, half are small and half have the planned mean
/// size.
const SMALL: usize = 100;
const MEAN: usize = 5_000;
const LARGE: usize = 1_000_000;
const LARGE_ONE_IN: u64 = 300;
/// The size in bytes of the occasional large transfer, which is the largest allowed payload.
pub const LARGEST: u64 = PAYLOAD_BYTES_MAX;
/// The interval between large transfers. It is long because even a few per day add noticeable load.
pub const LARGEST_EVERY: Duration = Duration::from_secs(8 * 3_600);
/// The calls that accompany the pushes, in rotation.
const CALLS: [Operation; 4] =
    [Operation::ListTopics, Operation::Subscribe, Operation::FirstPop, Operation::ReadOld];
/// A tick that would start later than this is skipped, because it would measure the probe's own delay.
pub const LATE_MAX: Duration = Duration::from_millis(50);
/// The retention age of the probe's topics.
pub const RETENTION: Duration = Duration::from_secs(3_600);
/// The age from which a message is read from disk. Stores keep younger messages in memory.
pub const OLD: Duration = Duration::from_secs(600);

/// The endless, deterministic plan of a probe.
///
/// Clients and topics are identified by index. There is one pinned client per datacenter. A client that can
/// fail over, if there is one, has the last index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The interval between ticks.
    pub every: Duration,
    /// The number of datacenters. Freshness is measured between every pair.
    pub datacenters: usize,
    /// The number of clients, which take turns to push and all read: `datacenters`, plus one if there is a
    /// client that can fail over.
    pub places: usize,
    /// The indexes of the clients whose operations are timed. The others are too far from the probe to meet
    /// the latency target.
    pub timed: Vec<usize>,
    /// The number of topics.
    pub topics: usize,
}

/// The work of one tick of the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beat {
    /// The message to push.
    pub push: Push,
    /// The other call to make at the same time.
    pub call: Call,
}

/// A scheduled push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Push {
    /// The number of the tick, which also identifies the message.
    pub number: u64,
    /// The scheduled start, as the time since the probe started.
    pub at: Duration,
    /// The index of the client that pushes.
    pub datacenter: usize,
    /// The index of the topic.
    pub topic: usize,
    /// The push operation, which determines the ack level.
    pub operation: Operation,
    /// The payload size in bytes.
    pub bytes: usize,
    /// Whether the message has a producer ID, as it does by default with Trunkline's clients.
    pub is_named: bool,
}

/// A scheduled call other than a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The index of the client that makes the call.
    pub datacenter: usize,
    /// The operation to call.
    pub operation: Operation,
}

impl Schedule {
    /// Returns the work for tick `number`.
    ///
    /// In one round, every client pushes once to the same topic. In one pass, every topic has one round. Each
    /// pass moves a topic to the next ack level, and each full cycle of levels toggles the use of producer
    /// IDs.
    pub fn beat(&self, number: u64) -> Beat {
        let round = number / self.places as u64;
        let (pass, topic) = (round / self.topics as u64, turn(round, self.topics));
        let level = turn(topic as u64 + pass, Operation::PUSHES.len());
        let push = Push {
            number,
            at: self.every.saturating_mul(u32::try_from(number).unwrap_or(u32::MAX)),
            datacenter: turn(number, self.places),
            topic,
            operation: Operation::PUSHES[level],
            bytes: size(number),
            is_named: (pass / Operation::PUSHES.len() as u64).is_multiple_of(2),
        };
        Beat { push, call: self.call(number) }
    }

    fn call(&self, number: u64) -> Call {
        let round = number / CALLS.len() as u64;
        let datacenter = self.timed[turn(round, self.timed.len())];
        Call { datacenter, operation: CALLS[turn(number, CALLS.len())] }
    }
}

/// Returns the round-robin index `number % of`.
fn turn(number: u64, of: usize) -> usize {
    usize::try_from(number % of as u64).expect("less than a usize")
}

/// Returns a payload size from a hash of `number`, so that size is not correlated with datacenter, topic or
/// ack level.
fn size(number: u64) -> usize {
    match hash64(&number.to_be_bytes()) {
        draw if draw.is_multiple_of(LARGE_ONE_IN) => LARGE,
        draw if draw.is_multiple_of(2) => SMALL,
        _ => MEAN,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn schedule(datacenters: usize, topics: usize) -> Schedule {
        let timed = (0..datacenters).collect();
        Schedule { every: Duration::from_millis(250), datacenters, places: datacenters, timed, topics }
    }

    #[test]
    fn every_datacenter_pushes_to_every_topic_at_every_level() {
        for (datacenters, topics) in [(1, 1), (3, 4), (3, 5), (2, 64)] {
            let schedule = schedule(datacenters, topics);
            let all = (datacenters * topics * 4 * 2) as u64;
            let pushes = (0..all).map(|number| schedule.beat(number).push);
            let seen: BTreeSet<_> =
                pushes.map(|push| (push.datacenter, push.topic, push.operation, push.is_named)).collect();
            assert_eq!(seen.len() as u64, all, "{datacenters} datacenters, {topics} topics");
        }
    }

    #[test]
    fn beats_have_their_times_and_calls_go_round() {
        let schedule = Schedule { timed: vec![2, 3], places: 4, ..schedule(3, 4) };
        assert_eq!(schedule.beat(8).push.at, Duration::from_secs(2));
        let calls: Vec<_> = (0..12).map(|number| schedule.beat(number).call).collect();
        let round = |datacenter| CALLS.map(|operation| Call { datacenter, operation });
        assert_eq!(calls, [round(2), round(3), round(2)].concat());
    }

    #[test]
    fn three_probes_push_less_than_a_hundredth_of_the_planned_load() {
        let probe = Schedule { every: Duration::from_secs(1), places: 4, ..schedule(3, 64) };
        let bytes: u64 = (0..86_400).map(|number| probe.beat(number).push.bytes as u64).sum();
        let bytes = bytes + 86_400 / LARGEST_EVERY.as_secs() * LARGEST;
        let planned_messages = 50_000_000;
        assert!(3 * 86_400 * 100 < planned_messages);
        assert!(3 * bytes * 100 < planned_messages * 5_000, "{bytes} bytes a day");
    }
}
