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

use std::time::Duration;

use trunkline_types::PartitionCount;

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

fn size(text: &str) -> Result<usize, String> {
    let bytes: usize = crate::args::size(text)?.try_into().unwrap_or(usize::MAX);
    let max = trunkline_types::limits::PAYLOAD_INLINE_BYTES_MAX;
    if (HEADER_BYTES..=max).contains(&bytes) {
        Ok(bytes)
    } else {
        Err(format!("must be between {HEADER_BYTES} and {max}"))
    }
}

impl Args {
    fn load(self) -> LoadSpec {
        LoadSpec {
            rate: self.rate,
            sizes: PayloadSizes::Fixed(self.size),
            duration: self.duration,
            level: self.acks.level(),
            topics: self.topics,
            partitions: self.partitions,
            subscribers: Subscribers::Eager(self.subscribers),
            settle_timeout: self.stragglers,
            admin: self.admin.addresses_for(&self.connection),
            connection: self.connection,
            failover: self.failover,
            retries_pushes: true,
            excluded: Duration::ZERO..Duration::ZERO,
            acked_max: None,
            keep_topics: false,
        }
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let report = run_load(&args.load(), context, async { Ok(()) }).await?;
    report.print(context)?;
    match report.problems() {
        problems if problems.is_empty() => Ok(()),
        problems => Err(Failure::Failed(problems.join("; "))),
    }
}
