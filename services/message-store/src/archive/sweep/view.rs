//! Gives the sweep the worker's state of the partitions.

use std::collections::BTreeSet;

use trunkline_ordering::store::TopicIndex;
use trunkline_types::archive::ObjectName;
use trunkline_types::{Bucket, BucketRole, TopicId};

use super::verdict::{self, Evidence, Verdict};
use crate::error::StoreError;
use crate::mailbox::sweep::{ArchivedPartition, BucketView, SweepInput};
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

/// The number of topics that one page covers. It bounds the time that a scan takes from the worker in one step.
const PAGE_TOPICS: usize = 1_024;

/// Whether a view may have events that a crash would undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Events {
    Staged,
    /// Costs a write to the disk.
    Durable,
}

/// Returns the state of some `topics` of a bucket.
///
/// # Errors
/// Fails unless this store is a replica or a learner of the bucket, with an index that is whole and has not diverged.
pub(super) async fn of_bucket(
    rpc: &RpcContext,
    bucket: Bucket,
    topics: BTreeSet<TopicId>,
    events: Events,
) -> Result<BucketView, StoreError> {
    let is_durable = events == Events::Durable;
    let view = rpc.handle.request(|reply| SweepInput::Bucket { bucket, topics, is_durable, reply }).await??;
    rpc.diverged.check(bucket)?;
    Ok(view)
}

/// Returns the verdict for each of `names`. Fails like [`of_bucket`].
pub(super) async fn judge(
    rpc: &RpcContext,
    bucket: Bucket,
    names: &[ObjectName],
    events: Events,
) -> Result<Vec<Verdict>, StoreError> {
    let view = of_bucket(rpc, bucket, names.iter().map(|name| name.topic).collect(), events).await?;
    Ok(names.iter().map(|name| verdict::judge(*name, evidence(&view, name))).collect())
}

fn evidence(view: &BucketView, name: &ObjectName) -> Evidence {
    match view.archives.get(&name.topic) {
        Some(archive) => {
            Evidence::Partition { state: archive.state(), row: archive.object_of(name.last).copied() }
        }
        None if view.deleted.contains(&name.topic) => Evidence::DeletedTopic,
        None => Evidence::UnknownTopic,
    }
}

/// Returns the partitions that have archived messages.
pub(super) async fn archived_partitions(rpc: &RpcContext) -> Result<Vec<ArchivedPartition>, StoreError> {
    let (mut partitions, mut next) = (Vec::new(), Some(TopicId(0)));
    while let Some(from) = next {
        let (page, after) = rpc.handle.request(|reply| SweepInput::List { from, reply }).await?;
        partitions.extend(page);
        next = after;
    }
    Ok(partitions)
}

/// Runs on the worker. `is_copying` returns whether the index of an ordering group is being copied to this store.
pub(crate) fn on_input(store: &mut StoreState, is_copying: impl Fn(u16) -> bool, input: SweepInput) {
    match input {
        SweepInput::List { from, reply } => {
            let mut ids = store.catalog.topics().ids_from(from);
            let describe = |id| archived_partition(id, store.catalog.topic(id)?);
            let page = ids.by_ref().take(PAGE_TOPICS).filter_map(describe).collect();
            let _ = reply.send((page, ids.next()));
        }
        SweepInput::Bucket { bucket, topics, is_durable, reply } => {
            let view = bucket_view(store, is_copying, bucket, &topics);
            if is_durable && view.is_ok() {
                store.batcher.run_when_durable(move || drop(reply.send(view)));
            } else {
                let _ = reply.send(view);
            }
        }
    }
}

fn archived_partition(id: TopicId, topic: &TopicIndex) -> Option<ArchivedPartition> {
    let archive = topic.archive().filter(|_| !topic.deleted)?;
    Some(ArchivedPartition {
        topic: id,
        earliest: archive.state().first()?,
        first_object: archive.objects().front().copied(),
        expiry_age: topic.options().expiry_age(),
    })
}

fn bucket_view(
    store: &StoreState,
    is_copying: impl Fn(u16) -> bool,
    bucket: Bucket,
    topics: &BTreeSet<TopicId>,
) -> Result<BucketView, StoreError> {
    let catalog = &store.catalog;
    if store.layout.role(bucket).is_none_or(|role| role == BucketRole::Leaver) {
        return Err(StoreError::NotReplica);
    }
    let group = catalog.groups().group_of(bucket);
    if !catalog.is_indexed(bucket) || is_copying(group) {
        return Err(StoreError::CopyingIndex);
    }
    let mut view = BucketView { cutover: catalog.groups().cutover_version(group), ..BucketView::default() };
    for &id in topics.iter().filter(|id| id.bucket() == bucket) {
        if catalog.topics().is_deleted(id) {
            view.deleted.insert(id);
        } else if let Some(topic) = catalog.topic(id) {
            view.archives.insert(id, topic.archive_snapshot().unwrap_or_default());
        }
    }
    Ok(view)
}
