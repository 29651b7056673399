//! `trunkline bench`: pushes load from every datacenter, and reads and pops it in every datacenter.
//!
//! In an open loop (`--rate`), each message has an intended send time, and latency is measured from that time
//! even if the message was sent late (Tene, "How not to measure latency"). In a closed loop (no `--rate`),
//! each stream sends as fast as its window allows.
//!
//! [`run_load`] runs a [`LoadSpec`] and returns a [`Report`].
//!
//! - `load`: one run, from creating its topics to its report.
//! - `state`: the state that the tasks of a run share.
//! - `subscribers`: the assignment of consumers to topics (no I/O).
//! - `payload`: the payload header, which carries the intended send time.
//! - `recorder`: counters, latencies, and which messages arrived where (no I/O).
//! - `senders`, `readers`, `poppers`: the load generators.
//! - `usage`: the resource usage that the cluster reports.
//! - `lower_bound`: the minimum latencies that the WAN allows.
//! - `report`: the results and their plausibility checks.

mod load;
mod lower_bound;
mod metronome;
mod payload;
mod poppers;
mod readers;
mod recorder;
mod report;
mod senders;
mod state;
mod subscribers;
mod usage;

use std::ops::RangeInclusive;
use std::time::Duration;

use trunkline_types::PartitionCount;
use trunkline_types::limits::{ACK_DEADLINE_MAX, ACK_DEADLINE_MIN, PAYLOAD_INLINE_BYTES_MAX};

use crate::args::{AckArgs, Admin, Connection, duration, partition_count};
use crate::context::Context;
use crate::failure::Failure;
use payload::HEADER_BYTES;

pub use load::{LoadSpec, run_load};
pub use lower_bound::WanDelays;
pub use payload::PayloadSizes;
pub use report::{Latency, PairLatency, Report, cores};
pub use subscribers::Subscribers;
pub use usage::ClusterUsage;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline bench --rate 723 --size 5000 --ack ordered
  # open loop, 1,000 messages per second in total
  trunkline bench --rate 1000 --duration 30s
  # closed loop: as fast as possible
  trunkline bench --topics 16 --subscribers 2 --json
  # the load that Trunkline was designed for
  trunkline bench --rate 723 --size 5kB --vary-size \\
    --topics 5000 --polling 10 --duration 10m

The benchmark sends an equal share of its pushes to each datacenter. In every datacenter, it reads each topic
without a subscription, and also pops it with each subscriber. A message counts as lost if its push was
acknowledged, but a reader or subscriber has not received it when the benchmark ends.

Pop latency is the duration of the Pop call. All other latencies are measured from the time at which a message was
scheduled to be pushed, so they include any delay in sending it.";

/// The arguments of `trunkline bench`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Messages per second across all datacenters [default: as fast as possible]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Option<u64>,
    /// Payload size, in bytes or with a unit such as 5kB
    #[arg(long, value_name = "SIZE", default_value_t = 1_000, value_parser = size)]
    size: usize,
    /// Vary the payloads uniformly from half to 1.5 times --size
    #[arg(long)]
    vary_size: bool,
    /// How long to push
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    duration: Duration,
    #[command(flatten)]
    acks: AckArgs,
    /// Number of topics
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    topics: u32,
    /// Number of partitions of each topic. The messages have no keys
    #[arg(long, value_name = "N", default_value_t = PartitionCount::ONE, value_parser = partition_count)]
    partitions: PartitionCount,
    /// Number of subscribers in each datacenter; each one pops every topic
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=100))]
    subscribers: u32,
    /// Instead of --subscribers, give each topic this many subscriptions that pop once per --poll-interval
    #[arg(long, value_name = "N", conflicts_with = "subscribers", value_parser = clap::value_parser!(u32).range(1..=100))]
    polling: Option<u32>,
    /// Time between two pops of a polling subscription
    #[arg(long, value_name = "TIME", default_value = "1m", requires = "polling", value_parser = poll_interval)]
    poll_interval: Duration,
    /// At the end, stop waiting for undelivered messages after this long without progress
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    stragglers: Duration,
    /// Fail over to another datacenter when one is unreachable, as applications do
    #[arg(long)]
    failover: bool,
    /// Client addresses of the datacenters [default: those of `trunkline dev`]
    #[command(flatten)]
    connection: Connection,
    /// Used to report the cluster's resource usage
    #[command(flatten)]
    admin: Admin,
}

/// The valid sizes of a payload, in bytes.
const SIZES: RangeInclusive<usize> = HEADER_BYTES..=PAYLOAD_INLINE_BYTES_MAX;

fn size(text: &str) -> Result<usize, String> {
    let bytes: usize = crate::args::size(text)?.try_into().unwrap_or(usize::MAX);
    if SIZES.contains(&bytes) {
        Ok(bytes)
    } else {
        Err(format!("must be between {} and {}", SIZES.start(), SIZES.end()))
    }
}

/// Parses an interval whose double is a valid ack deadline.
fn poll_interval(text: &str) -> Result<Duration, String> {
    let (interval, min, max) = (duration(text)?, ACK_DEADLINE_MIN / 2, ACK_DEADLINE_MAX / 2);
    if (min..=max).contains(&interval) {
        Ok(interval)
    } else {
        Err(format!("must be between {min:?} and {max:?}"))
    }
}

impl Args {
    fn load(self) -> Result<LoadSpec, Failure> {
        if self.vary_size && !(SIZES.contains(&(self.size / 2)) && SIZES.contains(&(self.size * 3 / 2))) {
            let (min, max) = (SIZES.start() * 2, SIZES.end() * 2 / 3);
            return Err(Failure::Usage(format!("--size must be between {min} and {max} with --vary-size")));
        }
        let subscribers = match self.polling {
            Some(per_topic) => Subscribers::polling(self.topics, per_topic, self.poll_interval),
            None => Subscribers::Eager(self.subscribers),
        };
        Ok(LoadSpec {
            rate: self.rate,
            sizes: if self.vary_size {
                PayloadSizes::Uniform(self.size)
            } else {
                PayloadSizes::Fixed(self.size)
            },
            duration: self.duration,
            level: self.acks.level(),
            topics: self.topics,
            partitions: self.partitions,
            subscribers,
            settle_timeout: self.stragglers + subscribers.warm_up(),
            admin: self.admin.addresses_for(&self.connection),
            connection: self.connection,
            failover: self.failover,
            retries_pushes: true,
            excluded: Duration::ZERO..Duration::ZERO,
            acked_max: None,
            keep_topics: false,
        })
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let report = run_load(&args.load()?, context, async { Ok(()) }).await?;
    report.print(context)?;
    match report.problems() {
        problems if problems.is_empty() => Ok(()),
        problems => Err(Failure::Failed(problems.join("; "))),
    }
}
