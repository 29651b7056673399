//! The fixed list of benchmark cases.

use std::time::Duration;

use trunkline_cli::bench::{PayloadSizes, Subscribers};
use trunkline_client::api::AckLevel;

/// One benchmark run on its own cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// The description in the results table.
    pub(crate) description: &'static str,
    /// The value of `trunkline dev --wan`.
    pub(crate) wan: &'static str,
    pub(crate) duration: Duration,
    pub(crate) scenario: Scenario,
}

impl Case {
    /// Returns the case with `rate` pushes per second. Closed-loop cases are unchanged.
    pub(crate) fn with_rate(self, rate: u64) -> Self {
        let at = |workload: Workload| Workload { rate: workload.rate.map(|_| rate), ..workload };
        let scenario = match self.scenario {
            Scenario::Load(workload) => Scenario::Load(at(workload)),
            Scenario::Restart(workload, node) => Scenario::Restart(at(workload), node),
            Scenario::Outage(workload, datacenter) => Scenario::Outage(at(workload), datacenter),
            Scenario::Replay { bytes, fresh } => Scenario::Replay { bytes, fresh: at(fresh) },
            Scenario::Large(workload) => Scenario::Large(at(workload)),
            scenario @ (Scenario::Idle | Scenario::Start { .. } | Scenario::Filter { .. }) => scenario,
        };
        Self { scenario, ..self }
    }
}

/// The scenario that a case runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scenario {
    Load(Workload),
    /// Stops the named store under load after a third of the duration, and restarts it after two thirds.
    Restart(Workload, &'static str),
    /// Stops all nodes of the named datacenter for the second half of the duration.
    Outage(Workload, &'static str),
    Idle,
    /// Fills each store with `bytes` of payload, then measures a restart after a clean stop and after a kill.
    Start {
        bytes: u64,
    },
    /// Fills each store with `bytes` of payload, using small caches. Then runs the load twice: alone, and
    /// while readers replay the old messages.
    Replay {
        bytes: u64,
        fresh: Workload,
    },
    /// Runs the load twice: alone, and alongside four concurrent pushes of 100 MB.
    Large(Workload),
    /// Pushes a backlog of this many messages. Then consumes it without a filter, and with one that matches 1%.
    Filter {
        messages: u64,
    },
}

/// The traffic pattern of a case.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    /// Pushes per second. `None` selects a closed loop.
    pub(crate) rate: Option<u64>,
    pub(crate) sizes: PayloadSizes,
    pub(crate) level: AckLevel,
    pub(crate) topics: u32,
    pub(crate) subscribers: Subscribers,
}

/// The required peak load: 5,000 topics × 10,000 messages per day × 1.25.
const PEAK: Workload = Workload {
    rate: Some(723),
    sizes: PayloadSizes::Fixed(5_000),
    level: AckLevel::Local,
    topics: 4,
    subscribers: Subscribers::Eager(1),
};
/// The highest load that the cluster accepts, with 5 kB messages.
pub(crate) const SATURATED: Workload = Workload { rate: None, ..PEAK };
/// A load that does not saturate a small machine, so latencies include no queueing.
const LIGHT: Workload = Workload { rate: Some(200), ..PEAK };
/// The peak load with the planned topics and subscriptions: 7,230 messages popped per second, about nine per
/// pop.
const PLANNED: Workload = Workload {
    sizes: PayloadSizes::Uniform(5_000),
    topics: 5_000,
    subscribers: Subscribers::Polling { count: 10_000, topics_each: 5, every: MINUTE },
    ..PEAK
};
/// The polling interval of the scaled load. A pop returns three messages on average.
pub(crate) const POLLED_EVERY: Duration = Duration::from_secs(20);
/// The planned load scaled to a small machine, with the same messages and subscriptions per topic.
const SCALED: Workload = Workload {
    rate: Some(100),
    topics: 690,
    subscribers: Subscribers::Polling { count: 1_380, topics_each: 5, every: POLLED_EVERY },
    ..PLANNED
};
/// A load without subscribers, so that Raft traffic consists of ordering only.
const ORDER: Workload = Workload {
    rate: Some(3_000),
    sizes: PayloadSizes::Fixed(1_000),
    topics: 1,
    subscribers: Subscribers::Eager(0),
    ..PEAK
};
const MIB: usize = 1 << 20;

const MINUTE: Duration = Duration::from_secs(60);
const HALF_MINUTE: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_secs(600);

const fn load(
    name: &'static str,
    description: &'static str,
    wan: &'static str,
    duration: Duration,
    workload: Workload,
) -> Case {
    Case { name, description, wan, duration, scenario: Scenario::Load(workload) }
}

/// The short cases, each of which measures one aspect.
pub(crate) const SUITE: &[Case] = &[
    load("local-real", "723 pushes/s × 5 kB, LOCAL, 3 subscribers, real WAN", "real", MINUTE, PEAK),
    load("local-150ms", "723 pushes/s × 5 kB, LOCAL, 3 subscribers, 150 ms WAN", "150ms", MINUTE, PEAK),
    load("local-none", "723 pushes/s × 5 kB, LOCAL, 3 subscribers, no WAN delay", "none", MINUTE, PEAK),
    load("light", "200 pushes/s × 5 kB, LOCAL, 3 subscribers, real WAN", "real", HALF_MINUTE, LIGHT),
    load(
        "light-unpopped",
        "200 pushes/s × 5 kB, LOCAL, no subscriber, real WAN",
        "real",
        HALF_MINUTE,
        Workload { subscribers: Subscribers::Eager(0), ..LIGHT },
    ),
    load(
        "ordered-150ms",
        "723 pushes/s × 5 kB, ORDERED, 3 subscribers, 150 ms WAN",
        "150ms",
        MINUTE,
        Workload { level: AckLevel::Ordered, ..PEAK },
    ),
    load(
        "unthrottled",
        "maximum rate, 5 kB, LOCAL, real WAN",
        "real",
        HALF_MINUTE,
        Workload { rate: None, subscribers: Subscribers::Eager(0), ..PEAK },
    ),
    load(
        "unthrottled-popped",
        "maximum rate, 5 kB, LOCAL, 3 subscribers, real WAN",
        "real",
        HALF_MINUTE,
        SATURATED,
    ),
    load(
        "subscriptions",
        "100 pushes/s × 5 kB, LOCAL, 690 topics, 6,900 subscriptions, real WAN",
        "real",
        MINUTE,
        SCALED,
    ),
    Case {
        name: "relay",
        description: "723 pushes/s × 5 kB, LOCAL, 3 subscribers; a store that replicates over the WAN restarts",
        wan: "real",
        duration: MINUTE,
        scenario: Scenario::Restart(PEAK, "mci-store-1"),
    },
    load("raft-one-topic", "3,000 pushes/s × 1 kB, one topic", "real", HALF_MINUTE, ORDER),
    load(
        "raft-5000-topics",
        "3,000 pushes/s × 1 kB, 5,000 topics",
        "real",
        HALF_MINUTE,
        Workload { topics: 5_000, ..ORDER },
    ),
    load(
        "raft-1mib",
        "20 pushes/s × 1 MiB, one topic",
        "real",
        HALF_MINUTE,
        Workload { rate: Some(20), sizes: PayloadSizes::Fixed(MIB), ..ORDER },
    ),
    load(
        "raft-1kb",
        "20 pushes/s × 1 kB, one topic, as the baseline of `raft-1mib`",
        "real",
        HALF_MINUTE,
        Workload { rate: Some(20), ..ORDER },
    ),
    Case { name: "idle", description: "no load", wan: "real", duration: MINUTE, scenario: Scenario::Idle },
    Case {
        name: "start",
        description: "restart with 2 GB in each store",
        wan: "real",
        duration: Duration::from_secs(900),
        scenario: Scenario::Start { bytes: 2_000_000_000 },
    },
    Case {
        name: "replay",
        description: "200 pushes/s × 5 kB during replays of 400 MB, with 16 MB of caches",
        wan: "none",
        duration: HALF_MINUTE,
        scenario: Scenario::Replay { bytes: 400_000_000, fresh: LIGHT },
    },
    Case {
        name: "filter",
        description: "a backlog of 1,000,000 × 100 B, consumed with and without a filter that matches 1%",
        wan: "none",
        duration: HALF_MINUTE,
        scenario: Scenario::Filter { messages: 1_000_000 },
    },
    Case {
        name: "large",
        description: "200 pushes/s × 5 kB during four concurrent pushes of 100 MB, real WAN",
        wan: "real",
        duration: HALF_MINUTE,
        scenario: Scenario::Large(Workload { rate: Some(200), ..PEAK }),
    },
];

/// The cases that run the full planned load.
pub(crate) const FULL_LOAD: &[Case] = &[
    load("full-real", "5,000 topics, 50,000 subscriptions, 723 pushes/s, real WAN", "real", LONG, PLANNED),
    load("full-150ms", "the same load, 150 ms WAN", "150ms", LONG, PLANNED),
    Case {
        name: "full-outage",
        description: "the same load, real WAN; one datacenter is down for the second half",
        wan: "real",
        duration: LONG,
        scenario: Scenario::Outage(PLANNED, "sea"),
    },
    load(
        "full-unpopped",
        "the same pushes without subscriptions, real WAN",
        "real",
        MINUTE,
        // Configure the cluster as if it had subscribers, so that the difference is the cost of pops.
        Workload { subscribers: Subscribers::Polling { count: 0, topics_each: 5, every: MINUTE }, ..PLANNED },
    ),
];

pub(crate) fn all() -> impl Iterator<Item = &'static Case> {
    SUITE.iter().chain(FULL_LOAD)
}

/// The load that fills the stores.
pub(crate) const FILL: Workload = Workload { rate: None, subscribers: Subscribers::Eager(0), ..PEAK };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_unique_and_long_enough() {
        for (index, case) in all().enumerate() {
            assert!(all().take(index).all(|other| other.name != case.name), "{}", case.name);
            assert!(case.duration >= HALF_MINUTE, "{}", case.name);
        }
    }
}
