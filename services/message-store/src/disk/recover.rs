//! Rebuilds the store's in-memory state from disk at startup. It reads no records: the end of each open log
//! comes from the runs of its last write.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trunkline_ordering::store::{BucketState, Catalog, CatalogEffect, LogNo};
use trunkline_ports::{Batch, ScanLimit, Storage};
use trunkline_replication::IncarnationTracker;
use trunkline_types::{Bucket, ClusterMap, Incarnation, Lane, MessageId, NodeId, Sequence};
use trunkline_wire::internal::AppliedHash;

use crate::disk::journal::JournaledStorage;
use crate::disk::keys::{self, ArchiveRow, LogRow, Meta, PayloadNo, PeerProgress, TopicRow};
use crate::disk::payloads;
use crate::disk::rows::RowScanner;
use crate::error::StartError;
use crate::layout::Layout;

/// The state loaded from disk at startup.
#[derive(Debug)]
pub(crate) struct Recovered {
    /// The catalog as of the last durable write.
    pub(crate) catalog: Catalog,
    /// The newest observed incarnation of each other store.
    pub(crate) incarnations: IncarnationTracker,
    /// Effects for the worker to run first, such as loading more index rows.
    pub(crate) effects: Vec<CatalogEffect>,
    /// Groups with an interrupted index copy, and the event index that its rows reflect. These copies must be
    /// repeated.
    pub(crate) copying: BTreeMap<u16, u64>,
    pub(crate) unsequenced: UnsequencedPayloads,
    /// The running hash of each group's latest order events.
    pub(crate) checkpoints: BTreeMap<u16, AppliedHash>,
    /// Groups whose order here differs from a voter's.
    pub(crate) diverged: Vec<u16>,
}

/// The payloads of durable records that are not sequenced yet, by log and sequence. They must be deleted if
/// their log is closed before them.
pub(crate) type UnsequencedPayloads = BTreeMap<(LogNo, Sequence), PayloadNo>;

/// Loads the store's state, and deletes payloads that have no record.
pub(crate) async fn recover(
    storage: &dyn Storage,
    layout: &Layout,
    me: NodeId,
    incarnation: Incarnation,
) -> Result<Recovered, StartError> {
    let (mut copying, mut incarnations, mut orphans) =
        (BTreeMap::new(), IncarnationTracker::default(), Batch::new());
    let (mut checkpoints, mut diverged) = (BTreeMap::new(), Vec::new());
    let mut catalog = recover_buckets(storage, &layout.map).await?;
    recover_logs(storage, &mut catalog, me, incarnation).await?;
    let mut rows = RowScanner::new(keys::META);
    while let Some((key, value)) = rows.next(storage).await? {
        match keys::decode_meta(&key, &value) {
            Some(Meta::EventIndex { group, index }) => catalog.groups_mut().recover_event_index(group, index),
            Some(Meta::Number { log: Some(log), .. }) if catalog.logs().get(log).is_none() => {
                return Err(StartError::Corrupt("meta"));
            }
            Some(Meta::Number { group, number, log }) => {
                catalog.logs_mut().recover_number(group, number, log)
            }
            Some(Meta::IncarnationsEnded { group, node, counter }) => {
                catalog.logs_mut().recover_ended_incarnations(group, node, counter)
            }
            Some(Meta::Seen { node, incarnation }) => incarnations.observe(node, incarnation),
            Some(Meta::PendingPayload(payload)) => payloads::drop_pending(&mut orphans, payload),
            Some(Meta::Copying { group, upto }) => drop(copying.insert(group, upto)),
            Some(Meta::Everywhere { group, index }) => {
                catalog.groups_mut().recover_durable_everywhere(group, index)
            }
            Some(Meta::Checkpoint { group, applied }) => drop(checkpoints.insert(group, applied)),
            Some(Meta::Diverged { group }) => diverged.push(group),
            Some(Meta::PeerProgress { node, progress: PeerProgress { counter, log, end } }) => {
                let bucket = catalog.logs().get(log).map(|log| log.log_id.bucket);
                let datacenter = bucket.and_then(|bucket| layout.topology.counted_datacenter(node, bucket));
                if datacenter.is_some() {
                    catalog.log_mut(log).record_store_ack(node, counter, datacenter, end);
                }
            }
            Some(Meta::Bucket { .. } | Meta::Scrub | Meta::Roles) => {}
            None if &key[..] == keys::FORMAT_KEY => {}
            None => return Err(StartError::Corrupt("meta")),
        }
    }
    recover_topics(storage, &mut catalog).await?;
    let mut effects = Vec::new();
    catalog.recovered(&mut effects);
    for log in catalog.logs().all_unfinished().map(|log| catalog.log(log).log_id) {
        incarnations.observe(log.node, log.incarnation);
    }
    // A payload without a record was never acknowledged, and its transfer will not resume.
    if !orphans.is_empty() {
        storage.write(orphans).await?;
    }
    let unsequenced = recover_unsequenced(storage, &catalog).await?;
    Ok(Recovered { catalog, incarnations, effects, copying, unsequenced, checkpoints, diverged })
}

/// Returns a catalog that has only the states of the buckets.
async fn recover_buckets(storage: &dyn Storage, map: &ClusterMap) -> Result<Catalog, StartError> {
    let mut catalog = Catalog::new((0..map.buckets).map(|_| false).collect(), map.ordering_groups);
    let (from, to) = keys::bucket_keys();
    let mut rows = RowScanner::within(keys::META, from, to);
    while let Some((key, value)) = rows.next(storage).await? {
        let Some(Meta::Bucket { bucket, state, copied_index }) = keys::decode_meta(&key, &value) else {
            return Err(StartError::Corrupt("meta"));
        };
        catalog.buckets_mut().recover(bucket, state, copied_index);
    }
    Ok(catalog)
}

/// Loads the topics, their archives and their producers.
async fn recover_topics(storage: &dyn Storage, catalog: &mut Catalog) -> Result<(), StartError> {
    let mut rows = RowScanner::new(keys::TOPICS);
    while let Some((key, value)) = rows.next(storage).await? {
        let id = keys::decode_topic_key(&key).ok_or(StartError::Corrupt("topics"))?;
        if is_dropped(catalog, id.bucket()) {
            continue;
        }
        if ArchiveRow::has_key(&key) {
            match ArchiveRow::decode(&key, &value).ok_or(StartError::Corrupt("topics"))? {
                ArchiveRow::State(state) => catalog.topics_mut().recover_archive(id, state),
                ArchiveRow::Object(object) => catalog.topics_mut().recover_archived_object(id, object),
            }
            continue;
        }
        let row: TopicRow = keys::decode(&value).ok_or(StartError::Corrupt("topics"))?;
        if row.purged {
            catalog.topics_mut().recover_purged_topic(id);
        } else {
            catalog.topics_mut().recover_topic(id, row.name, row.options, row.deleted_at);
            catalog.topics_mut().recover_compaction(id, row.compaction);
        }
    }
    let mut rows = RowScanner::new(keys::MARKS);
    while let Some((key, value)) = rows.next(storage).await? {
        let id = keys::decode_topic_key(&key).ok_or(StartError::Corrupt("marks"))?;
        let ids = keys::decode_pair(&value).filter(|(next, readable)| *next > 0 && *readable > 0);
        let (next, readable) = ids.ok_or(StartError::Corrupt("marks"))?;
        if !is_dropped(catalog, id.bucket()) {
            catalog.topics_mut().recover_watermark(id, MessageId(next), MessageId(readable));
            let transactions = keys::decode_transactions(&value).ok_or(StartError::Corrupt("marks"))?;
            catalog.topics_mut().recover_transactions(id, transactions);
        }
    }
    let mut rows = RowScanner::new(keys::TRIMS);
    while let Some((key, value)) = rows.next(storage).await? {
        let id = keys::decode_topic_key(&key).ok_or(StartError::Corrupt("trims"))?;
        let (trimmed, purged) = keys::decode_pair(&value).ok_or(StartError::Corrupt("trims"))?;
        catalog.topics_mut().recover_trim(id, MessageId(trimmed), MessageId(purged));
    }
    let mut rows = RowScanner::new(keys::PRODUCERS);
    while let Some((key, value)) = rows.next(storage).await? {
        let (topic, producer) = keys::decode_producer_key(&key).ok_or(StartError::Corrupt("producers"))?;
        let sequences = keys::decode_ranges(&value).ok_or(StartError::Corrupt("producers"))?;
        if !is_dropped(catalog, topic.bucket()) {
            catalog.producers_mut().recover(topic, producer, sequences);
        }
    }
    Ok(())
}

/// Returns whether the rows of `bucket` are only waiting for their deletion.
fn is_dropped(catalog: &Catalog, bucket: Bucket) -> bool {
    catalog.buckets().state(bucket) == BucketState::Deleting
}

async fn recover_unsequenced(
    storage: &dyn Storage,
    catalog: &Catalog,
) -> Result<UnsequencedPayloads, StartError> {
    let mut unsequenced = UnsequencedPayloads::new();
    let logs = catalog.logs().all_unfinished().map(|log| (log, catalog.log(log)));
    for (log, state) in logs.filter(|(_, state)| state.log_id.lane == Lane::LARGE) {
        let from = keys::record_key(log, state.ordered_end());
        let mut rows = RowScanner::within(keys::PAYLOADS, from, keys::log_end_key(log));
        while let Some((key, value)) = rows.next(storage).await? {
            let (_, seq) = keys::decode_record_key(&key).ok_or(StartError::Corrupt("payloads"))?;
            let (payload, _) = keys::decode_payload(&value).ok_or(StartError::Corrupt("payloads"))?;
            unsequenced.insert((log, seq), payload);
        }
    }
    Ok(unsequenced)
}

/// Checks the format version of `disk`, and reads its journal, which is full at `journal_bytes`.
///
/// A disk that is new or has the previous format gets the current version first. The previous release then refuses to
/// start on it, because it would overlook the journal.
pub(crate) async fn open(
    disk: Arc<dyn Storage>,
    journal_bytes: usize,
) -> Result<JournaledStorage, StartError> {
    let key = Bytes::from_static(keys::FORMAT_KEY);
    let stored = disk.get(keys::META, key.clone()).await?;
    let format = stored.map(|value| value[..].try_into().map(u32::from_be_bytes)).transpose();
    match format.map_err(|_| StartError::Corrupt("meta"))? {
        Some(keys::FORMAT) => {}
        None | Some(keys::PREVIOUS_FORMAT) => {
            let mut batch = Batch::new();
            batch.put(keys::META, key, keys::FORMAT.to_be_bytes().to_vec());
            disk.write(batch).await?;
        }
        Some(other) => return Err(StartError::Format(other, keys::FORMAT)),
    }
    Ok(JournaledStorage::open(disk, journal_bytes).await?)
}

async fn recover_logs(
    storage: &dyn Storage,
    catalog: &mut Catalog,
    me: NodeId,
    incarnation: Incarnation,
) -> Result<(), StartError> {
    let mut rows = RowScanner::new(keys::LOGS);
    let mut expected = 0;
    while let Some((key, value)) = rows.next(storage).await? {
        let log_no = LogNo(expected);
        if key != keys::log_key(log_no) {
            return Err(StartError::Corrupt("logs"));
        }
        expected += 1;
        if value == keys::DROPPED_LOG {
            catalog.logs_mut().recover_dropped();
            continue;
        }
        let row: LogRow = keys::decode(&value).ok_or(StartError::Corrupt("logs"))?;
        let name = row.name();
        if name.node == me && name.incarnation.counter >= incarnation.counter {
            return Err(StartError::StaleIncarnation { found: name.incarnation, own: incarnation });
        }
        if is_dropped(catalog, name.bucket) {
            catalog.logs_mut().recover_dropped();
            continue;
        }
        if row.complete {
            catalog.logs_mut().recover_closed(&name);
            continue;
        }
        let (durable, ordered) = (durable_end(storage, log_no).await?, ordered_end(storage, log_no).await?);
        catalog.logs_mut().recover_log(name, row.predecessor, row.closed, durable, ordered);
    }
    Ok(())
}

/// Returns a log's durable end according to its runs. The records themselves may be unreadable; they are
/// repaired when they are read.
async fn durable_end(storage: &dyn Storage, log: LogNo) -> Result<Sequence, StartError> {
    let last = storage
        .scan_reverse(keys::RUNS, keys::log_start_key(log), keys::log_end_key(log), ScanLimit::rows(1))
        .await?;
    let Some((key, value)) = last.first() else { return Ok(Sequence::FIRST) };
    let (_, seq) = keys::decode_record_key(key).ok_or(StartError::Corrupt("runs"))?;
    let runs = keys::RunsRow::decode(value).ok_or(StartError::Corrupt("runs"))?.runs;
    Ok(seq + runs.iter().map(|run| run.count).sum::<u64>())
}

async fn ordered_end(storage: &dyn Storage, log: LogNo) -> Result<Sequence, StartError> {
    let last = storage
        .scan_reverse(keys::ORDERS, keys::log_start_key(log), keys::log_end_key(log), ScanLimit::rows(1))
        .await?;
    let Some((key, value)) = last.first() else { return Ok(Sequence::FIRST) };
    let (_, seq) = keys::decode_record_key(key).ok_or(StartError::Corrupt("orders"))?;
    let run = keys::decode_ordered_run(value).ok_or(StartError::Corrupt("orders"))?;
    Ok(seq + run.count)
}

/// The row in which a store saves its roles, so that a restart never returns it to those of an older cluster map.
///
/// The row contains the whole map, because the node's own map can be older: the store may have learned of the switch
/// from a peer.
///
/// It also records how far the store has come in leaving buckets.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedRoles {
    /// The map, without its access policy.
    pub(crate) map: ClusterMap,
    /// The ID of the latest change in which the store was drained, or 0.
    pub(crate) drained_in: u64,
    /// Whether the stores of `map` are the only ones that can have acknowledged this store's unordered records.
    #[serde(default)]
    pub(crate) has_same_witnesses: bool,
}

impl SavedRoles {
    /// Adds the row to `batch`.
    pub(crate) fn put(&self, batch: &mut Batch) {
        batch.put(keys::META, keys::roles_key(), serde_json::to_vec(self).expect("a map is valid JSON"));
    }

    /// Returns the roles with which the store must recover its state. A new store uses `node_map`. The result has the
    /// access policy if that is the saved map.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the row is unreadable.
    pub(crate) async fn load(storage: &dyn Storage, node_map: &ClusterMap) -> Result<Self, StartError> {
        let Some(value) = storage.get(keys::META, keys::roles_key()).await? else {
            return Ok(Self { map: node_map.clone(), drained_in: 0, has_same_witnesses: false });
        };
        let saved: Self = serde_json::from_slice(&value).map_err(|_| StartError::Corrupt("meta"))?;
        Ok(if saved.map.version == node_map.version {
            Self { map: node_map.clone(), ..saved }
        } else {
            saved
        })
    }
}

#[cfg(test)]
mod tests {
    use trunkline_ports::ColumnFamily;
    use trunkline_testkit::{MapBuilder, MemoryStorage};
    use trunkline_types::{Role, TopicId};

    use super::*;

    /// Returns the error of a start from a disk with only this row.
    async fn start_error(family: ColumnFamily, key: Bytes, value: Bytes) -> Option<StartError> {
        let map = Arc::new(MapBuilder::three_datacenters().build());
        let me = map.nodes_of(Role::MessageStore).next().unwrap().id;
        let (storage, mut batch) = (MemoryStorage::new(), Batch::new());
        batch.put(family, key, value);
        storage.write(batch).await.unwrap();
        recover(&storage, &Layout::new(map, me, 0).unwrap(), me, Incarnation::default()).await.err()
    }

    #[tokio::test]
    async fn only_the_previous_format_is_upgraded() {
        for (found, opens, after) in
            [(10_u32, false, 10_u32), (11, true, 12), (12, true, 12), (13, false, 13)]
        {
            let (disk, mut batch) = (MemoryStorage::new(), Batch::new());
            batch.put(keys::META, keys::FORMAT_KEY, found.to_be_bytes().to_vec());
            disk.write(batch).await.unwrap();
            assert_eq!(open(Arc::new(disk.clone()), 1 << 20).await.is_ok(), opens, "{found}");
            let stored = disk.get(keys::META, keys::FORMAT_KEY.into()).await.unwrap().unwrap();
            assert_eq!(stored[..], after.to_be_bytes(), "{found}");
        }
    }

    #[tokio::test]
    async fn number_of_a_missing_log_is_corrupt() {
        let (key, value) = (keys::number_key(0, 1), keys::number_value(Some(LogNo(7))));
        let error = start_error(keys::META, key, value).await;
        assert!(matches!(error, Some(StartError::Corrupt("meta"))));
    }

    #[tokio::test]
    async fn message_id_zero_is_corrupt() {
        for value in [keys::pair_value(0, 1), keys::pair_value(1, 0)] {
            let key = keys::topic_key(TopicId::new(1, Bucket(0)));
            let error = start_error(keys::MARKS, key, value).await;
            assert!(matches!(error, Some(StartError::Corrupt("marks"))));
        }
    }
}
