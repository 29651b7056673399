//! The workloads of the optional features. Each has its own topics and checks, because it breaks an assumption of the
//! [basic load](crate::load): that a message has one ID, keeps its order and reaches every subscription.
//!
//! A workload has two steps. `start` prepares its topics before the first fault. `run` uses the feature until the
//! cluster has recovered, and returns after its last check. Both use the cluster only through [`Clients`].

mod backup;
mod backup_tool;
mod clients;
pub(crate) mod compaction;
mod consumer_groups;
mod delays;
mod job_queue;
mod kafka;
mod leases;
mod partitions;
mod redrive;
mod restored_jobs;
mod skips;
mod subscription;

use std::time::Duration;

use futures::future::{FutureExt as _, LocalBoxFuture};
use futures::stream::{FuturesUnordered, StreamExt as _};

pub use self::backup::Backup;
pub use self::clients::Clients;
use self::compaction::Compaction;
use self::consumer_groups::ConsumerGroup;
pub use self::delays::Delays;
pub use self::job_queue::JobQueue;
use self::kafka::Kafka;
use self::leases::Leases;
use self::partitions::Partitions;
use self::redrive::Redrives;
pub use self::restored_jobs::RestoredJobs;
use self::skips::Skips;
use crate::services::Options;

const DELAYED_PUSH_INTERVAL: Duration = Duration::from_millis(1_500);
const JOBS: u32 = 300;
/// How long the subscriptions with an idle limit have clients. Without them, the deletion would come sooner.
const USED_FOR: Duration = Duration::from_secs(45);

/// Starts all workloads, and returns the future that runs them.
pub async fn start(clients: &Clients, options: &Options) -> LocalBoxFuture<'static, ()> {
    let (
        backup,
        restored_jobs,
        delays,
        jobs,
        leases,
        partitions,
        redrives,
        skips,
        kafka,
        consumer_group,
        compaction,
    ) = tokio::join!(
        biased;
        Backup::start(clients, &options.push),
        RestoredJobs::start(clients),
        Delays::start(clients, DELAYED_PUSH_INTERVAL),
        JobQueue::start(clients, JOBS),
        Leases::start(clients),
        Partitions::start(clients),
        Redrives::start(clients),
        Skips::start(clients),
        Kafka::start(clients),
        ConsumerGroup::start(clients),
        Compaction::start(clients),
    );
    let workloads = FuturesUnordered::from_iter([
        async move { backup.run().await }.boxed_local(),
        async move { restored_jobs.run().await }.boxed_local(),
        async move { delays.run().await }.boxed_local(),
        async move { jobs.run(USED_FOR).await }.boxed_local(),
        async move { leases.run().await }.boxed_local(),
        async move { partitions.run().await }.boxed_local(),
        async move { redrives.run().await }.boxed_local(),
        async move { skips.run().await }.boxed_local(),
        async move { kafka.run().await }.boxed_local(),
        async move { consumer_group.run().await }.boxed_local(),
        async move { compaction.run().await }.boxed_local(),
    ]);
    workloads.collect().boxed_local()
}
