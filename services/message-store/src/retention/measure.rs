//! Serves `MeasureStorage`: the bytes that count toward the storage quotas of topic prefixes.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::access::AccessPolicy;
use trunkline_types::{Bucket, TopicId};
use trunkline_wire::internal::MeasureStorageResponse;

use crate::error::StoreError;
use crate::large::LargePayloads;
use crate::retention::sizes::TopicSizes;
use crate::state::StoreState;

/// Measures the topics of `buckets` for the prefix quotas in `policy`. `is_copying` returns whether the index of an
/// ordering group is being copied to this store.
pub(crate) fn measure(
    store: &mut StoreState,
    sizes: &mut TopicSizes,
    payloads: &LargePayloads,
    is_copying: impl Fn(u16) -> bool,
    policy: &AccessPolicy,
    buckets: &BTreeSet<Bucket>,
) -> Result<MeasureStorageResponse, StoreError> {
    for &bucket in buckets {
        if !store.layout.is_replica(bucket) {
            return Err(StoreError::NotReplica);
        }
        if !store.catalog.is_indexed(bucket) || is_copying(store.catalog.groups().group_of(bucket)) {
            return Err(StoreError::CopyingIndex);
        }
        // A full store lacks the messages that the other replicas still accept.
        if store.is_full && !store.layout.is_only_replica(bucket) && !store.is_paused_elsewhere(bucket) {
            return Err(StoreError::DiskFull);
        }
    }
    let mut uploads: BTreeMap<TopicId, u64> = BTreeMap::new();
    for (topic, bytes) in payloads.uploading() {
        *uploads.entry(topic).or_default() += bytes;
    }
    let mut response = MeasureStorageResponse::default();
    for (prefix, quota) in &policy.prefix_quotas {
        let topics = store.catalog.topics().with_prefix(prefix.as_str());
        let topics: Vec<TopicId> = topics.filter(|topic| buckets.contains(&topic.bucket())).collect();
        let mut total = 0;
        for topic in topics {
            let mut bytes_of = |id: TopicId| {
                let stored = sizes.stored_bytes(store, id).ok_or(StoreError::LoadingSizes);
                stored.map(|stored| stored + uploads.get(&id).copied().unwrap_or(0))
            };
            let delayed = bytes_of(topic.delay_log())?;
            total += bytes_of(topic)? + delayed;
            if delayed > 0 && quota.retention_bytes.is_some() {
                response.delay_logs.insert(topic.0, delayed);
            }
        }
        if total > 0 {
            response.prefixes.insert(prefix.to_string(), total);
        }
    }
    Ok(response)
}
