//! Readers that measure when messages become readable, one per datacenter and partition. If there are many
//! topics, only a sample is read live and the rest are swept at the end.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::sync::watch;
use trunkline_rpc::process::TaskGuard;
use trunkline_types::Partition;
use trunkline_types::limits::READ_MESSAGES_MAX;

use super::state::{Phase, RunState, STREAMED_TOPICS_MAX};

/// How long a read waits for the first message.
const WAIT: Duration = Duration::from_secs(5);
/// Delay after a failed read. The client has already retried by then.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Number of partitions that the sweep reads concurrently. More would only queue at the disk, until the pop
/// server falls back to another datacenter.
const SWEEP_READS_MAX: usize = 16;

pub(super) fn start(bench: &RunState, phase: &watch::Receiver<Phase>) -> Vec<TaskGuard> {
    let mut tasks = Vec::new();
    for datacenter in 0..bench.datacenters.len() {
        for topic in (0..bench.topics.len()).filter(|topic| has_live_reader(bench, *topic)) {
            for partition in bench.partitions.partitions() {
                let reader = read(bench.clone(), datacenter, topic, partition);
                tasks.push(bench.process.spawn("bench-reader", reader).abort_on_drop());
            }
        }
        if bench.topics.len() > STREAMED_TOPICS_MAX {
            let sweeper = sweep(bench.clone(), datacenter, phase.clone());
            tasks.push(bench.process.spawn("bench-sweeper", sweeper).abort_on_drop());
        }
    }
    tasks
}

/// Returns whether `topic` has a live reader. The sample is spread evenly, because senders cycle through the
/// topics and adjacent topics would cover only one moment of each cycle.
fn has_live_reader(bench: &RunState, topic: usize) -> bool {
    topic.is_multiple_of(bench.topics.len().div_ceil(STREAMED_TOPICS_MAX))
}

/// After the push phase, repeatedly reads the topics that have no live reader.
async fn sweep(bench: RunState, datacenter: usize, mut phase: watch::Receiver<Phase>) {
    if phase.wait_for(|phase| *phase == Phase::Settle).await.is_err() {
        return;
    }
    let mut others: Vec<(usize, Partition)> = Vec::new();
    for topic in (0..bench.topics.len()).filter(|topic| !has_live_reader(&bench, *topic)) {
        others.extend(bench.partitions.partitions().map(|partition| (topic, partition)));
    }
    let client = &bench.readers[datacenter];
    let batch_max = u32::try_from(READ_MESSAGES_MAX).unwrap_or(u32::MAX);
    let mut next: Vec<u64> = vec![1; others.len()];
    loop {
        let from = next.clone();
        let reads =
            (0..others.len()).map(|index| {
                let (topic, partition) = others[index];
                let (name, from) = (&bench.topics[topic], from[index]);
                async move {
                    (index, client.read_partition(name, partition, from, batch_max, Duration::ZERO).await)
                }
            });
        // Process each page as it arrives, because together they hold all pushed data.
        let mut reads = stream::iter(reads).buffer_unordered(SWEEP_READS_MAX);
        while let Some((index, page)) = reads.next().await {
            let Ok(page) = page else { continue };
            let headers = page.messages.iter();
            let headers =
                headers.filter_map(|received| bench.pool.parse_header(&received.message.as_ref()?.payload));
            bench.recorder.swept(datacenter, &headers.collect::<Vec<_>>());
            next[index] = page.next.max(next[index]);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn read(bench: RunState, datacenter: usize, topic: usize, partition: Partition) {
    let client = &bench.readers[datacenter];
    let batch_max = u32::try_from(READ_MESSAGES_MAX).unwrap_or(u32::MAX);
    let mut next = 1;
    loop {
        let page = match client.read_partition(&bench.topics[topic], partition, next, batch_max, WAIT).await {
            Ok(page) => page,
            Err(why) => {
                tracing::debug!(%why, "a read failed");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let headers = page
            .messages
            .iter()
            .filter_map(|received| bench.pool.parse_header(&received.message.as_ref()?.payload));
        let seen: Vec<_> = headers.map(|header| (header, header.age(bench.started))).collect();
        if !seen.is_empty() {
            bench.recorder.read(datacenter, topic, &seen);
        }
        next = page.next.max(next);
    }
}
