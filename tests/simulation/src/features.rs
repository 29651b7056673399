//! The workloads of the optional features. Each has its own topics and checks, because it breaks an assumption of the
//! [basic load](crate::load): that a message has one ID, keeps its order and reaches every subscription.
//!
//! A workload has two steps. `start` prepares its topics before the first fault. `run` uses the feature until the
//! cluster has recovered, and returns after its last check. Both use the cluster only through [`Clients`].

mod archive;
mod backup;
mod backup_tool;
mod clients;
pub(crate) mod compaction;
mod consumer;
mod consumer_groups;
mod delays;
mod job_queue;
mod kafka;
mod kafka_client;
mod leases;
mod partitions;
mod redrive;
mod restored_jobs;
mod skips;
pub(crate) mod transactions;

use std::time::Duration;

use futures::future::{FutureExt as _, LocalBoxFuture, join, join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};

pub use self::archive::Archiving;
pub use self::backup::Backup;
pub use self::clients::Clients;
use self::compaction::Compaction;
use self::consumer_groups::ConsumerGroup;
pub use self::delays::Delays;
pub use self::job_queue::JobQueue;
pub use self::kafka::Kafka;
use self::leases::Leases;
use self::partitions::Partitions;
use self::redrive::Redrives;
use self::restored_jobs::RestoredJobs;
use self::skips::Skips;
use self::transactions::Ledger;
use crate::services::Options;

const DELAYED_PUSH_INTERVAL: Duration = Duration::from_millis(1_500);
const JOBS: u32 = 300;
/// How long the subscriptions with an idle limit have clients. Without them, the deletion would come sooner.
const USED_FOR: Duration = Duration::from_secs(45);

/// The second step of one or more workloads.
pub type Running = LocalBoxFuture<'static, ()>;

/// Starts all workloads, and returns the future that runs them.
pub fn start<'a>(clients: &'a Clients, options: &'a Options) -> LocalBoxFuture<'a, Running> {
    let starts = join_all([
        Backup::start(clients, &options.push).map(Backup::run).boxed_local(),
        workload(RestoredJobs::start(clients), RestoredJobs::run),
        workload(Delays::start(clients, DELAYED_PUSH_INTERVAL), Delays::run),
        workload(JobQueue::start(clients, JOBS), async |jobs: &JobQueue| jobs.run(USED_FOR).await),
        workload(Leases::start(clients), Leases::run),
        workload(Partitions::start(clients), Partitions::run),
        workload(Redrives::start(clients), Redrives::run),
        workload(Skips::start(clients), Skips::run),
        start_kafka(clients.clone()).boxed_local(),
        workload(ConsumerGroup::start(clients), ConsumerGroup::run),
        workload(Compaction::start(clients), Compaction::run),
    ]);
    starts.map(|all| FuturesUnordered::from_iter(all).collect::<()>().boxed_local()).boxed_local()
}

/// Starts the workload of a cluster that has locations.
pub(crate) fn start_archiving(
    clients: &Clients,
    local_retention_max: Duration,
) -> LocalBoxFuture<'_, Running> {
    workload(Archiving::start(clients, local_retention_max), Archiving::run)
}

/// Starts the workloads that share the gateways.
async fn start_kafka(clients: Clients) -> Running {
    let (kafka, ledger) = join(Kafka::start(&clients), Ledger::create(&clients, None)).await;
    async move {
        clients.with_gateways(join(kafka.run(), transactions::run(&ledger).boxed_local())).await;
    }
    .boxed_local()
}

/// Erases the type of a workload, given its two steps.
fn workload<'a, W: 'static>(
    start: impl Future<Output = W> + 'a,
    run: impl AsyncFnOnce(&W) + 'static,
) -> LocalBoxFuture<'a, Running> {
    start.map(move |started| async move { run(&started).await }.boxed_local()).boxed_local()
}
