//! Finds what a store's disk still has from earlier placements and deleted messages. The formats must match
//! `services/message-store/src/disk/keys.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

use trunkline_api::Message as _;
use trunkline_message_store::{JournaledStorage, worker_rows};
use trunkline_placement::is_replica;
use trunkline_ports::Storage;
use trunkline_testkit::MemoryStorage;
use trunkline_types::{Bucket, ClusterMap, Node, NodeId, TopicId};
use trunkline_wire::internal::StoredBatch;

use super::{CHUNKS, PAYLOADS, RECORDS, all_rows};

/// The column families whose keys start with a topic ID.
const BY_TOPIC: [&str; 13] = [
    "index",
    "sequences",
    "sequence-ids",
    "producers",
    "topics",
    "marks",
    "times",
    "timestamps",
    "trims",
    "sizes",
    "delays",
    "tails",
    "key-indexes",
];
/// The column families whose keys start with a log number.
const BY_LOG: [&str; 5] = [RECORDS, PAYLOADS, "runs", "orders", "voids"];
const LOGS: &str = "logs";
/// The row of `topics` for a deleted topic whose messages the store has purged.
const PURGED_TOPIC: &[u8] = &[0, 0, 1, 0, 1, 0];

fn rows_of_workers(map: &ClusterMap, disk: &MemoryStorage) -> Vec<Arc<dyn Storage>> {
    let count = map.store_worker_count();
    (0..count).map(|worker| worker_rows(Arc::new(disk.clone()), worker, count)).collect()
}

/// Describes the contents of deleted messages that `store` has not deleted from its storage (G24).
pub async fn deleted_data(map: &ClusterMap, store: &Node, disk: &MemoryStorage) -> Vec<String> {
    let mut found = Vec::new();
    for rows in rows_of_workers(map, disk) {
        found.extend(deleted_data_of_worker(store, &*rows).await);
    }
    found
}

async fn deleted_data_of_worker(store: &Node, disk: &dyn Storage) -> Vec<String> {
    let (topics, records) = (all_rows(disk, "topics").await, all_rows(disk, RECORDS).await);
    let purged = topics.iter().filter(|(_, row)| row[..] == *PURGED_TOPIC);
    let purged: BTreeSet<u64> =
        purged.filter_map(|(key, _)| key.first_chunk().copied().map(u64::from_be_bytes)).collect();
    let batches = records.into_iter().filter_map(|(_, row)| StoredBatch::decode(row).ok());
    let batches = batches.filter(|batch| purged.contains(&batch.topic_id)).count();
    // A row of `payloads` and the key of a chunk both start with the payload's number.
    let (payloads, chunks) = (all_rows(disk, PAYLOADS).await, all_rows(disk, CHUNKS).await);
    let linked: BTreeSet<_> = payloads.iter().map(|(_, row)| row.get(..8)).collect();
    let chunks = chunks.iter().filter(|(key, _)| !linked.contains(&key.get(..8))).count();
    let counts = [(batches, "batches of deleted topics"), (chunks, "chunks without a record")];
    let counts = counts.into_iter().filter(|(count, _)| *count > 0);
    counts.map(|(count, kind)| format!("{} has {count} {kind}", store.name)).collect()
}

/// Describes the rows of `store` that must not exist under the stable `map`: those of buckets that the store does not
/// replicate, and open logs whose origin no longer replicates their bucket.
///
/// With `must_reclaim`, a store that has dropped a log must also have asked its storage to reclaim the space.
pub async fn leftovers(
    map: &ClusterMap,
    store: &Node,
    disk: &MemoryStorage,
    must_reclaim: bool,
) -> Vec<String> {
    let (mut found, is_unreclaimed) = (Vec::new(), must_reclaim && disk.reclaims() == 0);
    for rows in rows_of_workers(map, disk) {
        found.extend(leftovers_of_worker(map, store, rows, is_unreclaimed).await);
    }
    found
}

async fn leftovers_of_worker(
    map: &ClusterMap,
    store: &Node,
    rows: Arc<dyn Storage>,
    is_unreclaimed: bool,
) -> Vec<String> {
    let is_foreign = |topic: u64| !is_replica(map, store.id, TopicId(topic).bucket());
    let (disk, journaled) =
        (&*rows, JournaledStorage::open(rows.clone(), usize::MAX).await.expect("a disk in memory"));
    let mut counts = Vec::new();
    for family in BY_TOPIC {
        let rows = all_rows(&journaled, family).await;
        let topics = rows.iter().filter_map(|(key, _)| key.first_chunk().copied().map(u64::from_be_bytes));
        counts.push((family, topics.filter(|topic| is_foreign(*topic)).count()));
    }
    let records = all_rows(disk, RECORDS).await;
    let decoded = records.iter().filter_map(|(_, row)| StoredBatch::decode(row.clone()).ok());
    counts.push((RECORDS, decoded.filter(|batch| batch.topic_id != 0 && is_foreign(batch.topic_id)).count()));
    let logs = all_rows(disk, LOGS).await;
    // A dropped log leaves a row without a value.
    let dropped: BTreeSet<&[u8]> =
        logs.iter().filter(|(_, row)| row.is_empty()).map(|(key, _)| &key[..]).collect();
    for family in BY_LOG {
        let rows = all_rows(&journaled, family).await;
        counts.push((
            family,
            rows.iter().filter(|(key, _)| key.get(..4).is_some_and(|log| dropped.contains(log))).count(),
        ));
    }
    let name = &store.name;
    let counts = counts.into_iter().filter(|(_, rows)| *rows > 0);
    let mut found: Vec<String> = counts
        .map(|(family, rows)| {
            format!("{name} has {rows} rows of `{family}` for buckets that it does not hold")
        })
        .collect();
    for (bucket, origin) in logs.iter().filter_map(|(_, row)| unfinished_log(row)) {
        if !is_replica(map, origin, bucket) {
            found.push(format!(
                "{name} has an unfinished log of bucket {} from its former replica {origin}",
                bucket.0
            ));
        }
    }
    if is_unreclaimed && !dropped.is_empty() {
        found.push(format!("{name} has dropped buckets, but has not reclaimed their space"));
    }
    found
}

/// Returns the bucket and the origin of a row of `logs`, unless the log is closed and complete.
fn unfinished_log(row: &[u8]) -> Option<(Bucket, NodeId)> {
    // The row starts with these two numbers as varints, and ends with the flag `complete`.
    let mut varints = row
        .split_inclusive(|byte| byte & 0x80 == 0)
        .map(|bytes| bytes.iter().rev().fold(0, |number, byte| (number << 7) | u64::from(byte & 0x7f)));
    let (bucket, origin) = (Bucket(varints.next()?.try_into().ok()?), NodeId(varints.next()?));
    (row.last() == Some(&0)).then_some((bucket, origin))
}
