//! Keeps a key index of each compacted partition, and compacts the partitions (docs/internals/compaction.md).
//!
//! The *supervisor* runs one task for each compacted partition of which the store is a replica.
//!
//! | module | responsibility |
//! |---|---|
//! | [`entry`] | The index's entry for one message. |
//! | [`runs`] | Writes, searches and merges the sorted runs of entries on disk. |
//! | [`index`] | One partition's runs, and its entries in memory. |
//! | [`source`] | Reads a partition's messages with their IDs. |
//! | [`partition`] | Keeps a partition's index current, and finds keys. |
//! | [`selection`] | Decides which messages a compaction removes. |
//! | [`tombstones`] | Finds the messages that hide no value in another partition. |
//! | [`compactor`] | Plans, begins and finishes compactions at the ordering group. |
//! | [`copier`] | Appends the remaining messages to the compacted log. |
//! | [`budget`] | Limits the CPU time of background work. |
//! | [`context`] | The limits and metrics that all partitions share. |

mod budget;
mod compactor;
mod context;
mod copier;
mod entry;
mod index;
mod partition;
mod runs;
mod selection;
mod source;
#[cfg(test)]
mod tests;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_api::Message as _;
use trunkline_cluster::keys::KEYS_PER_CALL_MAX;
use trunkline_ports::Batch;
use trunkline_rpc::process::{Task, next_multiple};
use trunkline_types::{ByteSize, MessageId, MutexExt as _, TopicId};
use trunkline_wire::internal::{FindKeyRequest, FindKeyResponse, FoundKey, KeyPartition};

use self::budget::{Load, WriteActivity};
use self::context::CompactionContext;
use self::index::KeyIndex;
use self::partition::{CATCH_UP_MAX, Partition, RECHECK_INTERVAL};
use crate::disk::keys;
use crate::error::StoreError;
use crate::rpc_context::RpcContext;

const POLLS_PER_SECOND: u64 = 5;
/// How often the supervisor reads the state of the partitions.
const POLL_INTERVAL: Duration = Duration::from_millis(1_000 / POLLS_PER_SECOND);
/// The same for a store without compacted partitions.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FIND_PARTITIONS_MAX: usize = 64;
/// The number of partitions that one call searches at a time.
const CONCURRENT_FINDS_MAX: usize = 8;
/// The size in bytes at which the response of a search ends.
const FIND_BYTES_MAX: usize = 1 << 20;

/// The key indexes and the compactions of a store.
pub(crate) struct Supervisor {
    context: Arc<CompactionContext>,
    partitions: Mutex<BTreeMap<TopicId, Arc<Partition>>>,
    /// Notified when a call needs a partition that has no task yet.
    missing: Notify,
}

impl Supervisor {
    /// Starts the supervisor's task. Compactions write at most `rate_limit` per second.
    pub(crate) fn start(rpc: RpcContext, rate_limit: ByteSize, registry: &mut Registry) -> Arc<Self> {
        let context = Arc::new(CompactionContext::new(rpc, rate_limit, registry));
        let supervisor = Arc::new(Self { context, partitions: Mutex::default(), missing: Notify::new() });
        supervisor.context.rpc.ctx.process.spawn("store-compaction", supervisor.clone().run());
        supervisor
    }

    /// Handles a `FIND_KEY` call.
    pub(crate) async fn find_key(&self, request: &FindKeyRequest) -> Result<FindKeyResponse, StoreError> {
        if !(1..=FIND_PARTITIONS_MAX).contains(&request.partitions.len()) {
            return Err(StoreError::Invalid("partitions", "must have 1 to 64 entries"));
        }
        if request.keys.len() > KEYS_PER_CALL_MAX {
            return Err(StoreError::Invalid("keys", "must have at most 256 entries"));
        }
        let finds = Vec::from_iter(request.partitions.iter().map(|wanted| self.find(request, *wanted)));
        let mut finds = futures::stream::iter(finds).buffered(CONCURRENT_FINDS_MAX);
        let (mut results, mut bytes) = (Vec::new(), 0);
        while let Some(found) = finds.next().await {
            let found = found?;
            bytes += found.encoded_len();
            if bytes > FIND_BYTES_MAX && !results.is_empty() {
                break;
            }
            results.push(found);
        }
        Ok(FindKeyResponse { results })
    }

    async fn find(&self, request: &FindKeyRequest, wanted: KeyPartition) -> Result<FoundKey, StoreError> {
        let (rpc, topic) = (&self.context.rpc, TopicId(wanted.topic_id));
        rpc.diverged.check(topic.bucket())?;
        let view = rpc.partition(topic).await?.ok_or(StoreError::NotReplica)?;
        let compacted_below = view.compaction.map_or(MessageId::FIRST, |compaction| compaction.below);
        let end = view.readable_end.max(compacted_below).max(MessageId(wanted.at_least));
        let (deadline, late) =
            (Instant::now() + CATCH_UP_MAX, || StoreError::NotIndexed(end.saturating_sub(1)));
        let partition = timeout_at(deadline, self.partition(topic)).await.map_err(|_| late())?;
        if request.trim_below > 0 {
            let below = MessageId(request.trim_below).min(end);
            let checked = Box::pin(tombstones::check_expiry(&partition, below)).await.map_err(|_| late())?;
            return Ok(FoundKey {
                message_id: if checked < below { checked.0 } else { 0 },
                ..FoundKey::default()
            });
        }
        let found = if request.keys.is_empty() {
            timeout_at(deadline, partition.find(&request.key, end)).await
        } else if let Some(held_end) = view.held_end {
            let search = async {
                let found = partition.find_values(request, view.earliest, view.readable_end).await?;
                partition.add_held_values(&request.keys, found, end.max(held_end)).await
            };
            timeout_at(deadline, Box::pin(search)).await
        } else {
            timeout_at(deadline, partition.find_values(request, view.earliest, end)).await
        };
        found.map_err(|_| late())?
    }

    /// Waits until the partition has a task.
    async fn partition(&self, topic: TopicId) -> Arc<Partition> {
        loop {
            if let Some(partition) = self.partitions.locked().get(&topic).cloned() {
                return partition;
            }
            self.missing.notify_one();
            sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn run(self: Arc<Self>) {
        let mut saved = index::load(&self.context.runs).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to load the key indexes, which will be rebuilt");
            BTreeMap::new()
        });
        let (mut tasks, mut activity) = (BTreeMap::new(), WriteActivity::new());
        loop {
            if let Err(error) = self.poll(&mut tasks, &mut saved, &mut activity).await {
                tracing::debug!(%error, "failed to update the compacted partitions");
            }
            let interval = if tasks.is_empty() { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
            let _ = timeout_at(next_multiple(interval), self.missing.notified()).await;
        }
    }

    /// Starts, wakes and stops the partitions' tasks, and deletes unused indexes. `saved` has the indexes from before the
    /// store's start.
    async fn poll(
        &self,
        tasks: &mut BTreeMap<TopicId, Task>,
        saved: &mut BTreeMap<TopicId, Arc<KeyIndex>>,
        activity: &mut WriteActivity,
    ) -> Result<(), StoreError> {
        let (context, rpc) = (&self.context, &self.context.rpc);
        let mut listed = rpc.compacted_partitions().await?;
        // The order of a diverged group may be replaced.
        listed.retain(|(topic, ..)| rpc.diverged.check(topic.bucket()).is_ok());
        context.partitions.store(listed.len(), Ordering::Relaxed);
        let corrupt_blocks = rpc.scrubber.take_corrupt_key_blocks(rpc.handle.worker);
        let (mut unused, mut bytes, mut lag, mut waiting) =
            (BTreeSet::from_iter(tasks.keys().copied()), 0, 0, Duration::ZERO);
        let records = rpc.metrics.appended.get() + rpc.metrics.replicated_in.get();
        let mut load = Load { is_written: activity.is_written(records), ..Load::default() };
        for (topic, readable_end, compaction, options_version) in listed {
            unused.remove(&topic);
            let start = || {
                let partition = Arc::new(Partition::new(
                    context.clone(),
                    topic,
                    readable_end,
                    compaction,
                    saved.remove(&topic),
                ));
                tasks.insert(
                    topic,
                    rpc.ctx.process.spawn("store-compactor", run_partition(partition.clone())),
                );
                partition
            };
            let partition = self.partitions.locked().entry(topic).or_insert_with(start).clone();
            let index = partition.index();
            corrupt_blocks.iter().for_each(|key| index.on_corrupt_block(key));
            let new_messages = partition.update(readable_end, compaction, options_version);
            load.messages_per_second += new_messages * POLLS_PER_SECOND;
            bytes += index.disk_bytes();
            lag += readable_end.saturating_since(index.totals().end);
            waiting = waiting.max(partition.waiting());
            load.are_merges_late |= partition.are_merges_late();
        }
        context.budget.update(load);
        context.metrics.set_gauges(bytes, lag, waiting);

        let mut batch = Batch::new();
        unused.extend(std::mem::take(saved).into_keys());
        for topic in unused {
            self.partitions.locked().remove(&topic);
            if let Some(task) = tasks.remove(&topic) {
                // The task must not write its row after the deletion.
                task.abort();
                task.join().await;
            }
            batch.delete(keys::KEY_INDEXES, keys::topic_key(topic));
        }
        context.runs.delete_unused(&mut batch);
        if !batch.is_empty() {
            rpc.storage.write(batch).await.map_err(|error| rpc.on_write_error(error))?;
        }
        Ok(())
    }
}

async fn run_partition(partition: Arc<Partition>) {
    tokio::select! {
        biased;
        never = partition.follow() => match never {},
        never = partition.maintain() => match never {},
        never = tombstones::permit_expiry(&partition) => match never {},
        never = compactor::run(&partition) => match never {},
    }
}
