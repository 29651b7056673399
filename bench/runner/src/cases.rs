//! The benchmark cases: their loads, and the values that their tables show.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use trunkline_cli::bench::{PayloadSizes, Subscribers};
use trunkline_client::api::AckLevel;

use crate::metric::*;

/// A benchmark that is selected, run and saved as a whole.
#[derive(Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) scenario: Scenario,
    /// The duration of each load. Zero if the amount of data determines it.
    pub(crate) duration: Duration,
    pub(crate) runs: u32,
    /// The values that its table shows, in order. If this is empty, the table shows all values.
    pub(crate) metrics: &'static [&'static str],
    /// The highest value of some metrics that any run of the measured binary may have.
    pub(crate) limits: &'static [(&'static str, f64)],
    /// Whether the case runs by default and is saved.
    pub(crate) is_published: bool,
}

/// The procedure of one measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scenario {
    Load(Workload),
    /// Counts the work per message of the load, once every subscription has popped.
    Counts(Workload),
    /// Counts the work per message of `load` on three servers. `probes` is `COUNTERS_PROBES` of counters.c.
    NeutralCounts {
        load: NeutralLoad,
        variant: Variant,
        probes: &'static str,
    },
    /// Stops all nodes of one datacenter for the second half of the load.
    Outage(Workload),
    /// Offers [`OVERLOAD`] at each of these pushes per second, each time to a new cluster on one core.
    Overload {
        rates: &'static [u64],
    },
    /// Applies the load from all datacenters and from each one alone, and measures the latency in each.
    Ordered(Workload),
    /// Measures Kafka's client on Trunkline and on one broker per datacenter. It uses only the WAN of the workload.
    Stretched(Workload),
    /// Measures a transactional producer on three Trunkline servers, and on three Kafka brokers with fsync.
    Transactions,
    /// Measures transactions with offsets, on the clusters of [`Scenario::Stretched`].
    StretchedTransactions(Workload),
    /// Measures a share group and a consumer group of KIP-848, on three Trunkline servers and on three Kafka brokers.
    Groups,
    /// Applies the load to a secured cluster and to a plaintext one.
    Security(Workload),
    /// Applies the load alone, and during four concurrent pushes of 100 MB.
    Large(Workload),
    /// Fills each store with `bytes`, using small caches. Then applies the load alone, and during replays of them.
    Replay {
        bytes: u64,
        fresh: Workload,
    },
    /// Fills each store with `bytes`, and measures the disk usage and the time to restart.
    Restart {
        bytes: u64,
    },
    /// Applies the capacity plan's load, scaled to this machine, and compares the usage with the plan.
    Plan,
    /// Applies `loads` in order to three Trunkline servers for each of `variants`, and to three servers of each peer.
    Comparison {
        loads: &'static [NeutralLoad],
        variants: &'static [Variant],
        peers: &'static [Peer],
    },
    /// Pushes `bytes` of a JSON log to a topic without compression, and to one with Zstandard.
    Compression {
        bytes: u64,
    },
    /// Measures the processes that deploy/ ships: idle, and under [`DEPLOYED_LOAD`].
    Deployed,
    /// Runs this script of bench/runner/python.
    Script(&'static str),
}

/// Another message broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    Nats,
    Kafka,
}

/// One way in which the generator in bench/compare uses a system.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Variant {
    /// Empty for the only variant, or for a peer's defaults.
    pub(crate) name: &'static str,
    /// The generator's arguments that select the system and the variant.
    pub(crate) arguments: &'static [&'static str],
    /// Whether the generator connects to Trunkline's Kafka gateway.
    pub(crate) uses_gateway: bool,
}

/// A load of `trunkline bench` on `trunkline dev`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    /// The value of `trunkline dev --wan`.
    pub(crate) wan: &'static str,
    /// Whether each datacenter has three voters, as in production, instead of one.
    pub(crate) has_nine_voters: bool,
    /// Pushes per second. `None` selects a closed loop.
    pub(crate) rate: Option<u64>,
    pub(crate) sizes: PayloadSizes,
    pub(crate) level: AckLevel,
    pub(crate) topics: u32,
    pub(crate) subscribers: Subscribers,
}

/// A load of the generator in bench/compare, which treats all brokers alike.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NeutralLoad {
    pub(crate) payload_bytes: u32,
    pub(crate) pace: Pace,
    /// The values that are kept.
    pub(crate) metrics: &'static [&'static str],
}

impl NeutralLoad {
    /// Returns the name that `metric` of this load has in the results.
    pub(crate) fn name_of(&self, metric: &str) -> String {
        format!("{self}: {metric}")
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    PerSecond(u32),
    InFlight(u32),
}

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The required peak rate: 5,000 topics × 10,000 messages per day × 1.25.
const PEAK: Workload = Workload {
    wan: "real",
    has_nine_voters: false,
    rate: Some(723),
    sizes: PayloadSizes::Fixed(5_000),
    level: AckLevel::Local,
    topics: 4,
    subscribers: Subscribers::Eager(1),
};
const PRODUCTION: Workload = Workload { has_nine_voters: true, ..PEAK };
/// A load that does not saturate a small machine.
const LIGHT: Workload = Workload { rate: Some(200), ..PEAK };
const SATURATED: Workload = Workload { rate: None, ..PEAK };
/// A load whose latency is almost entirely that of the WAN.
const SPARSE: Workload = Workload {
    rate: Some(60),
    sizes: PayloadSizes::Fixed(100),
    level: AckLevel::Ordered,
    topics: 8,
    ..PRODUCTION
};
const SPARSE_150MS: Workload = Workload { wan: "150ms", ..SPARSE };
/// The load that fills the stores.
pub(crate) const FILL: Workload = Workload { subscribers: Subscribers::Eager(0), ..SATURATED };
/// The peak rate with the planned topics and subscriptions: 7,230 messages popped per second, about nine per pop.
const FULL: Workload = Workload {
    sizes: PayloadSizes::Uniform(5_000),
    topics: 5_000,
    subscribers: Subscribers::polling(5_000, 10, seconds(60)),
    ..PRODUCTION
};
/// The polling interval of the scaled load. A pop returns three messages on average.
pub(crate) const POLLED_EVERY: Duration = seconds(20);
/// The full load scaled to a small machine, with the same messages and subscriptions per topic.
pub(crate) const SCALED: Workload = Workload {
    has_nine_voters: false,
    rate: Some(100),
    topics: 690,
    subscribers: Subscribers::polling(690, 10, POLLED_EVERY),
    ..FULL
};
/// The full load with fewer topics and more frequent pops. At 600 pushes per second, a pop returns 8.7 messages.
pub(crate) const OVERLOAD: Workload = Workload {
    has_nine_voters: false,
    topics: 345,
    subscribers: Subscribers::polling(345, 10, seconds(5)),
    ..FULL
};

const fn neutral(payload_bytes: u32, pace: Pace, metrics: &'static [&'static str]) -> NeutralLoad {
    NeutralLoad { payload_bytes, pace, metrics }
}

const SMALL_LIGHT: NeutralLoad =
    neutral(100, Pace::PerSecond(100), &[ACK_P50, ACK_P99, RECEIVE_P50, RECEIVE_P99]);
const LARGE_AT_PEAK: NeutralLoad =
    neutral(5_000, Pace::PerSecond(723), &[ACK_P50, ACK_P99, RECEIVE_P50, RECEIVE_P99, CPU_PER_MESSAGE]);
const LARGE_SATURATED: NeutralLoad = neutral(5_000, Pace::InFlight(1_024), THROUGHPUT);
const SMALL_SATURATED: NeutralLoad = neutral(100, Pace::InFlight(4_096), THROUGHPUT);
/// Leaves nearly all partitions idle while subscribers wait on them.
const NEARLY_IDLE: NeutralLoad = neutral(100, Pace::PerSecond(1), &[SERVER_CORES]);
const THROUGHPUT: &[&str] = &[RECEIVED_RATE, CPU_PER_MESSAGE];

/// The light loads come first, because the heavy ones leave compactions behind.
const NATS_LOADS: &[NeutralLoad] = &[
    SMALL_LIGHT,
    neutral(100, Pace::PerSecond(200), &[ACK_P50, RECEIVE_P50]),
    neutral(100, Pace::PerSecond(400), &[ACK_P50, RECEIVE_P50]),
    LARGE_AT_PEAK,
    LARGE_SATURATED,
    SMALL_SATURATED,
];
const KAFKA_LOADS: &[NeutralLoad] = &[
    SMALL_LIGHT,
    LARGE_AT_PEAK,
    LARGE_SATURATED,
    SMALL_SATURATED,
    neutral(100, Pace::InFlight(32_768), THROUGHPUT),
];
const GATEWAY_LOADS: &[NeutralLoad] = &[
    NeutralLoad {
        metrics: &[ACK_P99, RECEIVE_P50, RECEIVE_P99, CPU_PER_MESSAGE, SERVER_MEMORY],
        ..LARGE_AT_PEAK
    },
    NeutralLoad { metrics: &[RECEIVED_RATE, CPU_PER_MESSAGE, SERVER_MEMORY], ..LARGE_SATURATED },
    SMALL_SATURATED,
];
const PARTITION_LOADS: &[NeutralLoad] = &[NEARLY_IDLE, LARGE_SATURATED, SMALL_SATURATED];
/// Fills the caches of new servers. Until then, each message causes page faults.
pub(crate) const CACHE_WARM_UP: NeutralLoad = neutral(5_000, Pace::InFlight(512), &[]);
/// Many small requests, which make the JVM compile a broker's code.
pub(crate) const JVM_WARM_UP: NeutralLoad = neutral(100, Pace::PerSecond(2_000), &[]);

const fn variant(name: &'static str, arguments: &'static [&'static str]) -> Variant {
    Variant { name, arguments, uses_gateway: false }
}

pub(crate) const ONLY_MESSAGES: Variant = Variant { name: "", ..WITH_MESSAGES };
const WITH_MESSAGES: Variant = variant("messages", &["trunkline"]);
const WITH_BATCHES: Variant = variant("batches", &["trunkline", "--batches"]);
const THROUGH_GATEWAY: Variant = Variant { uses_gateway: true, ..variant("gateway", &["kafka"]) };
const KEYS_AND_PARTITIONS: Variant =
    variant("keys, 256 partitions", &["trunkline", "--keys", "--partitions=256"]);
const PARTITION_VARIANTS: &[Variant] = &[
    WITH_MESSAGES,
    variant("messages, 256 partitions", &["trunkline", "--partitions=256"]),
    variant("messages, 1,024 partitions", &["trunkline", "--partitions=1024"]),
    WITH_BATCHES,
    variant("batches, 256 partitions", &["trunkline", "--batches", "--partitions=256"]),
    variant("keys", &["trunkline", "--keys"]),
    KEYS_AND_PARTITIONS,
];
pub(crate) const NATS_VARIANTS: &[Variant] = &[variant("", &["nats"])];
pub(crate) const KAFKA_VARIANTS: &[Variant] =
    &[variant("", &["kafka"]), variant("with fsync", &["kafka", "--fsync"])];

/// The messages per second of [`DEPLOYED_LOAD`].
pub(crate) const DEPLOYED_RATE: u32 = 200;
pub(crate) const DEPLOYED_LOAD: NeutralLoad = neutral(5_000, Pace::PerSecond(DEPLOYED_RATE), &[SERVER_CORES]);

const LATENCY: &[&str] = &[PUSH_P50, PUSH_P99, POP_P99, VISIBLE_P99, CPU_PER_MESSAGE, WAN_PER_PAYLOAD];
const FULL_LOAD: &[&str] = &[
    PUSH_P99,
    POP_P99,
    VISIBLE_P99,
    POPPED_RATE,
    FAILED,
    REDELIVERED,
    CPU_PER_MESSAGE,
    PEAK_MEMORY,
    MACHINE_BUSY,
    MACHINE_STEAL,
];
/// The objectives of the full load.
const OBJECTIVES: &[(&str, f64)] =
    &[(PUSH_P99, 500.0), (POP_P99, 500.0), (VISIBLE_P99, 1_000.0), (FAILED, 1.0)];

impl Case {
    const fn new(name: &'static str, description: &'static str, scenario: Scenario, duration_s: u64) -> Self {
        Self {
            name,
            description,
            scenario,
            duration: seconds(duration_s),
            runs: 1,
            metrics: &[],
            limits: &[],
            is_published: true,
        }
    }

    const fn load(
        name: &'static str,
        description: &'static str,
        workload: Workload,
        duration_s: u64,
    ) -> Self {
        Self::new(name, description, Scenario::Load(workload), duration_s).showing(LATENCY)
    }

    const fn showing(self, metrics: &'static [&'static str]) -> Self {
        Self { metrics, ..self }
    }

    const fn limited(self, limits: &'static [(&'static str, f64)]) -> Self {
        Self { limits, ..self }
    }

    const fn repeated(self) -> Self {
        Self { runs: 3, ..self }
    }

    const fn unpublished(self) -> Self {
        Self { is_published: false, ..self }
    }
}

/// All cases, in the order in which they run. `plan` follows the cases from which the plan's constants are derived.
static CASES: &[Case] = &[
    Case::load("full-real", "the full load, nine voters, real WAN", FULL, 600)
        .showing(FULL_LOAD)
        .limited(OBJECTIVES),
    // The cluster is configured as for `full-real`, so that the difference is the cost of pops.
    Case::load(
        "full-unpopped",
        "the pushes of the full load, nine voters, real WAN",
        Workload { subscribers: Subscribers::polling(5_000, 0, seconds(60)), ..FULL },
        60,
    ),
    Case::load(
        "full-150ms",
        "the full load, nine voters, 150 ms WAN",
        Workload { wan: "150ms", ..FULL },
        180,
    )
    .showing(FULL_LOAD)
    .limited(OBJECTIVES),
    Case::new(
        "full-outage",
        "the full load, nine voters, real WAN, without one datacenter in the second half",
        Scenario::Outage(FULL),
        180,
    )
    .showing(&[PUSH_P99, POP_P99, VISIBLE_REMAINING_P99, POPPED_RATE, FAILED, REDELIVERED])
    .limited(&[(PUSH_P99, 500.0), (POP_P99, 500.0), (VISIBLE_REMAINING_P99, 1_000.0), (FAILED, 1.0)]),
    Case::new("counts-full", "the full load, nine voters, real WAN", Scenario::Counts(FULL), 180)
        .showing(&[COPIED, ROWS, POLLS, FSYNCS])
        .limited(&[(COPIED, 100.0), (ROWS, 12.0), (POLLS, 25.0), (FSYNCS, 0.9)]),
    Case::new(
        "counts-copies",
        "5 kB at the maximum rate, three servers, 3 subscribers",
        Scenario::NeutralCounts { load: LARGE_SATURATED, variant: WITH_MESSAGES, probes: "" },
        5,
    )
    .showing(&[COPIES])
    .limited(&[(COPIES, 6.0)]),
    Case::new(
        "counts-keys",
        "100 B with keys at the maximum rate, 256 partitions, three servers, 3 subscribers",
        Scenario::NeutralCounts {
            load: SMALL_SATURATED,
            variant: KEYS_AND_PARTITIONS,
            probes: "allocations",
        },
        10,
    )
    .showing(&[ALLOCATIONS])
    .limited(&[(ALLOCATIONS, 10.0)]),
    Case::new(
        "overload",
        "pushes of 5 kB, 345 topics, 3,450 polling subscriptions, the cluster on one core, real WAN",
        Scenario::Overload { rates: &[200, 400, 600, 1_200, 2_000, 4_000] },
        60,
    )
    .showing(&[DELIVERED_RATE, PUSH_P99, POP_P99, VISIBLE_P99, FAILED, CPU_PER_MESSAGE]),
    // The capacity plan takes its latencies from this case, and the p99 of a single run varies tenfold.
    Case::load("local-real", "723 pushes/s of 5 kB, 3 subscribers, nine voters, real WAN", PRODUCTION, 60)
        .repeated(),
    Case::load(
        "ordered-150ms",
        "723 `ordered` pushes/s of 5 kB, 3 subscribers, nine voters, 150 ms WAN",
        Workload { wan: "150ms", level: AckLevel::Ordered, ..PRODUCTION },
        60,
    ),
    Case::new(
        "wan-150ms",
        "60 `ordered` pushes/s of 100 B, 8 topics, nine voters, 150 ms WAN",
        Scenario::Ordered(SPARSE_150MS),
        15,
    ),
    Case::new(
        "wan-real",
        "60 `ordered` pushes/s of 100 B, 8 topics, nine voters, real WAN",
        Scenario::Ordered(SPARSE),
        15,
    ),
    Case::load("light", "200 pushes/s of 5 kB, 3 subscribers, real WAN", LIGHT, 30),
    Case::load(
        "light-unpopped",
        "200 pushes/s of 5 kB, no subscribers, real WAN",
        Workload { subscribers: Subscribers::Eager(0), ..LIGHT },
        30,
    ),
    Case::load(
        "subscriptions",
        "100 pushes/s of 5 kB, 690 topics, 6,900 polling subscriptions, real WAN",
        SCALED,
        60,
    ),
    Case::load(
        "raft-5000-topics",
        "3,000 pushes/s of 1 kB, 5,000 topics, no subscribers, real WAN",
        Workload { rate: Some(3_000), sizes: PayloadSizes::Fixed(1_000), topics: 5_000, ..FILL },
        30,
    )
    .showing(&[RAFT_PER_MESSAGE]),
    Case::load("unthrottled", "5 kB at the maximum rate, no subscribers, real WAN", FILL, 30)
        .showing(&[STORED_RATE, CPU_PER_MESSAGE]),
    Case::load("unthrottled-popped", "5 kB at the maximum rate, 3 subscribers, real WAN", SATURATED, 30)
        .showing(&[STORED_RATE, CPU_PER_MESSAGE, POPPED_RATE]),
    Case::new("start", "2 GB of 5 kB messages in each store", Scenario::Restart { bytes: 2_000_000_000 }, 0),
    Case::new("deployed", "27 processes, nine voters per Raft group, no WAN delay", Scenario::Deployed, 5)
        .repeated(),
    Case::new("plan", "the plan's load, scaled to half of the machine, real WAN", Scenario::Plan, 300),
    Case::new(
        "nats",
        "one topic, no WAN delay",
        Scenario::Comparison { loads: NATS_LOADS, variants: &[ONLY_MESSAGES], peers: &[Peer::Nats] },
        5,
    )
    .repeated(),
    Case::new(
        "kafka",
        "one partition, no WAN delay",
        Scenario::Comparison {
            loads: KAFKA_LOADS,
            variants: &[WITH_MESSAGES, WITH_BATCHES],
            peers: &[Peer::Kafka],
        },
        5,
    )
    .repeated(),
    Case::new(
        "kafka-api",
        "librdkafka for both systems, one partition, no WAN delay",
        Scenario::Comparison { loads: GATEWAY_LOADS, variants: &[THROUGH_GATEWAY], peers: &[Peer::Kafka] },
        5,
    )
    .repeated(),
    Case::new(
        "stretched-150ms",
        "librdkafka, 8 partitions, nine voters, 150 ms WAN",
        Scenario::Stretched(SPARSE_150MS),
        30,
    ),
    Case::new(
        "stretched-real",
        "librdkafka, 8 partitions, nine voters, real WAN",
        Scenario::Stretched(SPARSE),
        30,
    ),
    Case::new("transactions", "one producer, Kafka with fsync, no WAN delay", Scenario::Transactions, 5)
        .repeated(),
    Case::new(
        "transactions-150ms",
        "one producer, with offsets, mean of the datacenters, nine voters, 150 ms WAN",
        Scenario::StretchedTransactions(SPARSE_150MS),
        8,
    )
    .repeated(),
    Case::new(
        "partitions",
        "one topic with 1, 256 or 1,024 partitions, no WAN delay",
        Scenario::Comparison { loads: PARTITION_LOADS, variants: PARTITION_VARIANTS, peers: &[] },
        5,
    )
    .repeated(),
    Case::new(
        "compression",
        "50 MB of a JSON log, in pushes of 100 lines",
        Scenario::Compression { bytes: 50_000_000 },
        0,
    )
    .repeated(),
    Case::new(
        "large",
        "200 pushes/s of 5 kB during four concurrent pushes of 100 MB, real WAN",
        Scenario::Large(LIGHT),
        30,
    ),
    Case::new(
        "replay",
        "200 pushes/s of 5 kB during six replays of 400 MB, 16 MB of caches, no WAN delay",
        Scenario::Replay { bytes: 400_000_000, fresh: Workload { wan: "none", ..LIGHT } },
        30,
    ),
    Case::new(
        "security",
        "5 kB at the maximum rate, 3 subscribers, real WAN",
        Scenario::Security(SATURATED),
        10,
    )
    .showing(&[STORED_RATE, CPU_PER_MESSAGE])
    .repeated(),
    Case::new(
        "delays",
        "a million delayed messages of 100 B, 15 processes, no WAN delay",
        Scenario::Script("delays"),
        0,
    ),
    Case::new(
        "archive",
        "1 GB per partition in SeaweedFS, 50 ms per request",
        Scenario::Script("archiving"),
        0,
    )
    .unpublished(),
    Case::new("large-store", "two stores with 20 GB each", Scenario::Script("large_store"), 0).unpublished(),
    Case::new("kafka-groups", "Java's consumers, no WAN delay", Scenario::Groups, 0).repeated().unpublished(),
];

/// Returns the case with this `name`. Fails with a list of the valid names if there is none.
pub(crate) fn find(name: &str) -> Result<&'static Case> {
    CASES.iter().find(|case| case.name == name).with_context(|| {
        let names: Vec<_> = CASES.iter().map(|case| case.name).collect();
        format!("{name:?} is not a case; choose from {}", names.join(", "))
    })
}

/// Returns the cases with these `names`, or all published cases if there are no names.
pub(crate) fn select(names: &[String]) -> Result<Vec<&'static Case>> {
    if names.is_empty() {
        return Ok(CASES.iter().filter(|case| case.is_published).collect());
    }
    names.iter().map(|name| find(name)).collect()
}

impl fmt::Display for NeutralLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.payload_bytes {
            bytes @ ..1_000 => write!(f, "{bytes} B")?,
            bytes => write!(f, "{} kB", bytes / 1_000)?,
        }
        match self.pace {
            Pace::PerSecond(rate) => write!(f, " at {rate}/s"),
            Pace::InFlight(count) => write!(f, ", {count} in flight"),
        }
    }
}
