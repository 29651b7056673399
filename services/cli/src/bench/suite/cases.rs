//! The fixed list of benchmark cases.

use std::time::Duration;

use trunkline_client::api::AckLevel;

use crate::bench::payload::Sizes;
use crate::bench::subscribers::Subscribers;

/// One benchmark run on its own cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) name: &'static str,
    /// The description in the results table.
    pub(super) what: &'static str,
    /// The value of `trunkline dev --wan`.
    pub(super) wan: &'static str,
    pub(super) duration: Duration,
    pub(super) work: Work,
}

impl Case {
    /// Returns the case with `rate` pushes per second. Closed-loop cases are unchanged.
    pub(super) fn at(self, rate: u64) -> Self {
        let at = |shape: Shape| Shape { rate: shape.rate.map(|_| rate), ..shape };
        let work = match self.work {
            Work::Load(shape) => Work::Load(at(shape)),
            Work::Restart(shape, node) => Work::Restart(at(shape), node),
            Work::Outage(shape, datacenter) => Work::Outage(at(shape), datacenter),
            Work::Replay { bytes, fresh } => Work::Replay { bytes, fresh: at(fresh) },
            Work::Large(shape) => Work::Large(at(shape)),
            work @ (Work::Idle | Work::Start { .. }) => work,
        };
        Self { work, ..self }
    }
}

/// The scenario that a case runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    Load(Shape),
    /// Stops the named store under load after a third of the duration, and restarts it after two thirds.
    Restart(Shape, &'static str),
    /// Stops all nodes of the named datacenter for the second half of the duration.
    Outage(Shape, &'static str),
    Idle,
    /// Fills each store with `bytes` of payload, then measures a restart after a clean stop and after a kill.
    Start {
        bytes: u64,
    },
    /// Fills each store with `bytes` of payload, using small caches. Then runs the load twice: alone, and
    /// while readers replay the old messages.
    Replay {
        bytes: u64,
        fresh: Shape,
    },
    /// Runs the load twice: alone, and alongside four concurrent pushes of 100 MB.
    Large(Shape),
}

/// The traffic pattern of a case.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// Pushes per second. `None` selects a closed loop.
    pub(super) rate: Option<u64>,
    pub(super) sizes: Sizes,
    pub(super) level: AckLevel,
    pub(super) topics: u32,
    pub(super) subscribers: Subscribers,
}

/// The required peak load: 5,000 topics × 10,000 messages per day × 1.25.
const PEAK: Shape = Shape {
    rate: Some(723),
    sizes: Sizes::All(5_000),
    level: AckLevel::Local,
    topics: 4,
    subscribers: Subscribers::Prompt(1),
};
/// A load that does not saturate a small machine, so latencies include no queueing.
const LIGHT: Shape = Shape { rate: Some(200), ..PEAK };
/// The peak load with the planned topics and subscriptions: 7,230 messages popped per second, about nine per
/// pop.
const PLANNED: Shape = Shape {
    sizes: Sizes::Around(5_000),
    topics: 5_000,
    subscribers: Subscribers::Polling { count: 10_000, topics_each: 5, every: MINUTE },
    ..PEAK
};
/// The polling interval of the scaled load. A pop returns three messages on average.
pub(super) const POLLED_EVERY: Duration = Duration::from_secs(20);
/// The planned load scaled to a small machine, with the same messages and subscriptions per topic.
const SCALED: Shape = Shape {
    rate: Some(100),
    topics: 690,
    subscribers: Subscribers::Polling { count: 1_380, topics_each: 5, every: POLLED_EVERY },
    ..PLANNED
};
/// A load without subscribers, so that Raft traffic consists of ordering only.
const ORDER: Shape = Shape {
    rate: Some(3_000),
    sizes: Sizes::All(1_000),
    topics: 1,
    subscribers: Subscribers::Prompt(0),
    ..PEAK
};
const MIB: usize = 1 << 20;

const MINUTE: Duration = Duration::from_secs(60);
const HALF: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_secs(600);

const fn load(
    name: &'static str,
    what: &'static str,
    wan: &'static str,
    duration: Duration,
    shape: Shape,
) -> Case {
    Case { name, what, wan, duration, work: Work::Load(shape) }
}

pub(super) const CASES: &[Case] = &[
    load("local-real", "723 push/s × 5 kB, LOCAL, 3 subscribers, real distances", "real", MINUTE, PEAK),
    load("local-150ms", "723 push/s × 5 kB, LOCAL, 3 subscribers, 150 ms", "150ms", MINUTE, PEAK),
    load("local-none", "723 push/s × 5 kB, LOCAL, 3 subscribers, no distance", "none", MINUTE, PEAK),
    load("light", "200 push/s × 5 kB, LOCAL, 3 subscribers, real distances", "real", HALF, LIGHT),
    load(
        "light-unpopped",
        "200 push/s × 5 kB, LOCAL, no subscriber, real distances",
        "real",
        HALF,
        Shape { subscribers: Subscribers::Prompt(0), ..LIGHT },
    ),
    load(
        "ordered-150ms",
        "723 push/s × 5 kB, ORDERED, 3 subscribers, 150 ms",
        "150ms",
        MINUTE,
        Shape { level: AckLevel::Ordered, ..PEAK },
    ),
    load(
        "unthrottled",
        "as fast as it goes, 5 kB, LOCAL, real distances",
        "real",
        HALF,
        Shape { rate: None, subscribers: Subscribers::Prompt(0), ..PEAK },
    ),
    load("unthrottled-popped", "the same with 3 subscribers", "real", HALF, Shape { rate: None, ..PEAK }),
    load(
        "subscriptions",
        "100 push/s × 5 kB, LOCAL, 690 topics, 6,900 subscriptions, real distances",
        "real",
        MINUTE,
        SCALED,
    ),
    Case {
        name: "relay",
        what: "723 push/s × 5 kB, LOCAL, 3 subscribers; a relay is stopped and started",
        wan: "real",
        duration: MINUTE,
        work: Work::Restart(PEAK, "mci-store-1"),
    },
    load("raft-one-topic", "3,000 push/s × 1 kB, one topic", "real", HALF, ORDER),
    load(
        "raft-5000-topics",
        "3,000 push/s × 1 kB, 5,000 topics",
        "real",
        HALF,
        Shape { topics: 5_000, ..ORDER },
    ),
    load(
        "raft-1mib",
        "20 push/s × 1 MiB, one topic",
        "real",
        HALF,
        Shape { rate: Some(20), sizes: Sizes::All(MIB), ..ORDER },
    ),
    load(
        "raft-1kb",
        "20 push/s × 1 kB, one topic, to compare",
        "real",
        HALF,
        Shape { rate: Some(20), ..ORDER },
    ),
    Case { name: "idle", what: "nothing is pushed", wan: "real", duration: MINUTE, work: Work::Idle },
    Case {
        name: "start",
        what: "start with 2 GB in each store",
        wan: "real",
        duration: Duration::from_secs(900),
        work: Work::Start { bytes: 2_000_000_000 },
    },
    Case {
        name: "replay",
        what: "200 push/s × 5 kB beside replays of 400 MB, caches of 16 MB",
        wan: "none",
        duration: HALF,
        work: Work::Replay { bytes: 400_000_000, fresh: LIGHT },
    },
    Case {
        name: "large",
        what: "200 push/s × 5 kB beside four payloads of 100 MB at a time, real distances",
        wan: "real",
        duration: HALF,
        work: Work::Large(Shape { rate: Some(200), ..PEAK }),
    },
];

/// The cases that run the full planned load.
pub(super) const PLANET: &[Case] = &[
    load(
        "planet-real",
        "5,000 topics, 50,000 subscriptions, 723 push/s, real distances",
        "real",
        LONG,
        PLANNED,
    ),
    load("planet-150ms", "the same, 150 ms", "150ms", LONG, PLANNED),
    Case {
        name: "planet-outage",
        what: "the same, real distances; sea is gone for the second half",
        wan: "real",
        duration: LONG,
        work: Work::Outage(PLANNED, "sea"),
    },
    load(
        "planet-unpopped",
        "the same pushes without a subscription, real distances",
        "real",
        MINUTE,
        // Configure the cluster as if it had subscribers, so that the difference is the cost of pops.
        Shape { subscribers: Subscribers::Polling { count: 0, topics_each: 5, every: MINUTE }, ..PLANNED },
    ),
];

pub(super) fn all() -> impl Iterator<Item = &'static Case> {
    CASES.iter().chain(PLANET)
}

/// The load that fills the stores.
pub(super) const FILL: Shape = Shape { rate: None, subscribers: Subscribers::Prompt(0), ..PEAK };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_different_and_times_are_not_nothing() {
        for (place, case) in all().enumerate() {
            assert!(all().take(place).all(|other| other.name != case.name), "{}", case.name);
            assert!(case.duration >= HALF, "{}", case.name);
        }
    }
}
