//! Watches the ends of many partitions with one request per store, so that an idle partition needs no read of its own.
//!
//! A request has the digest of the ends that the watch has already reported, and a store returns the ends only if they differ.
//! All watches of this server that wait for a change in the same partitions share one request. They can also share a check.
//!
//! A watch asks only the first store of each partition. If that store fails and stays the first, the partition is [`End::Unknown`].
//! The caller then falls back on reads, which try the other stores.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use lru::LruCache;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep};
use trunkline_api::Code;
use trunkline_cluster::peers::Candidate;
use trunkline_delivery::token::PrincipalTag;
use trunkline_types::limits::PARTITIONS_MAX;
use trunkline_types::{Bucket, MutexExt as _, NodeId, TopicId};
use trunkline_wire::internal::PartitionEnds;

use super::batches::SharedResponse;
use super::read_link::{EndsParams, ReadParams, SharedReadResult};
use super::{ID_PAST_END, Isolation, PREFETCH_TIMEOUT, StoreClient};

/// A reader of at most this many partitions waits with a long poll for each, which saves a round trip to the store.
pub(crate) const POLLED_PARTITIONS_MAX: usize = 4;
/// How long one request waits at a store.
pub(super) const LONG_POLL_WAIT: Duration = Duration::from_secs(600);
/// The pause before a watch waits again at a store that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long [`EndWatch::check_again`] keeps the groups while their stores work. A partition then returns to a store that has
/// recovered.
const REGROUP_INTERVAL: Duration = Duration::from_secs(10);
/// The lengths and the number of the lists that [`PartitionLists`] keeps.
const SHARED_LENGTHS: RangeInclusive<usize> = 16..=PARTITIONS_MAX as usize;
const SHARED_LISTS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// The topic IDs of some partitions, and the caller's index for each.
type PartitionList = (Arc<[u64]>, Arc<[u32]>);

/// The recent lists of all watches of a server, by their first ID, so that the readers of one topic share them.
pub(super) struct PartitionLists(Mutex<LruCache<u64, PartitionList>>);

impl PartitionLists {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(SHARED_LISTS_MAX)))
    }

    fn share(&self, ids: &[u64], indexes: &[u32]) -> PartitionList {
        if !SHARED_LENGTHS.contains(&ids.len()) {
            return (ids.into(), indexes.into());
        }
        let mut lists = self.0.locked();
        if let Some(list) = lists.get(&ids[0]).filter(|list| *list.0 == *ids && *list.1 == *indexes) {
            return list.clone();
        }
        let list: PartitionList = (ids.into(), indexes.into());
        lists.put(ids[0], list.clone());
        list
    }
}

/// The news about one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    /// The previous report still applies.
    Unchanged,
    /// The partition's first store has failed, or does not have it.
    Unknown,
    Known(PartitionEnds),
}

/// The response of one store.
pub(crate) struct EndsReport {
    /// Whether it answers [`EndWatch::check`], and not [`EndWatch::wait`].
    pub(crate) is_check: bool,
    indexes: Arc<[u32]>,
    /// `None` after a failure.
    response: Option<Arc<SharedResponse>>,
}

impl EndsReport {
    /// Returns whether every partition is [`End::Unchanged`].
    pub(crate) fn is_unchanged(&self) -> bool {
        self.response.as_ref().is_some_and(|shared| shared.response().ends.is_empty())
    }

    /// Returns the store's partitions by the indexes that the caller has given them.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (usize, End)> + '_ {
        let found = self.response.as_ref().map(|shared| shared.response().ends.as_slice());
        self.indexes.iter().enumerate().map(move |(position, &index)| {
            let end = match found.map(|ends| ends.get(position)) {
                Some(None) => End::Unchanged,
                Some(Some(ends)) if ends.earliest > 0 => End::Known(*ends),
                Some(Some(_)) | None => End::Unknown,
            };
            (index as usize, end)
        })
    }
}

/// The partitions that have the same first store and the same worker, and the requests in flight for them.
struct Group {
    store: Candidate,
    /// The digest is that of the last report, or 0.
    params: EndsParams,
    /// The caller's index for each of the partitions.
    indexes: Arc<[u32]>,
    has_failed: bool,
    check: Option<BoxFuture<'static, SharedReadResult>>,
    wait: Option<BoxFuture<'static, SharedReadResult>>,
}

/// Reports the ends of a set of partitions. See the [module documentation](self).
///
/// It makes progress only while it is polled. Dropping it cancels its requests.
pub(crate) struct EndWatch {
    stores: Arc<StoreClient>,
    principal: Option<PrincipalTag>,
    isolation: Isolation,
    groups: Vec<Group>,
    /// When the groups were formed, and the version of the cluster map at that time.
    grouped: (Instant, u64),
    /// The partitions of the last check that have no store in the cluster map.
    unplaced: Vec<u32>,
}

impl EndWatch {
    /// Creates a watch without requests. They count toward the share of `principal`.
    pub(crate) fn new(
        stores: Arc<StoreClient>,
        principal: Option<PrincipalTag>,
        isolation: Isolation,
    ) -> Self {
        Self {
            stores,
            principal,
            isolation,
            groups: Vec::new(),
            grouped: (Instant::now(), 0),
            unplaced: Vec::new(),
        }
    }

    /// Requests a report on each of `partitions`, which has the caller's index and the topic ID of each. The reports reflect
    /// every message that the stores could serve before this call.
    pub(crate) fn check(&mut self, partitions: impl Iterator<Item = (usize, TopicId)>) {
        self.unplaced = self.regroup(partitions, false);
        self.start_checks(None);
    }

    /// Like [`Self::check`], for a caller that only ever adds partitions. It normally does not visit them.
    ///
    /// With `since`, the reports need to reflect only the messages up to that time, so they can come from another watch's check.
    pub(crate) fn check_again(
        &mut self,
        partitions: impl ExactSizeIterator<Item = (usize, TopicId)>,
        since: Option<Instant>,
    ) {
        let (grouped_at, map_version) = self.grouped;
        let grouped_count: usize = self.groups.iter().map(|group| group.indexes.len()).sum();
        let keeps_groups = grouped_count == partitions.len()
            && grouped_at.elapsed() < REGROUP_INTERVAL
            && map_version == self.stores.peers.ctx().map().version
            && self.groups.iter().all(|group| !group.has_failed && group.is_first(&self.stores));
        if !keeps_groups {
            self.unplaced = self.regroup(partitions, false);
        }
        self.start_checks(since);
    }

    fn start_checks(&mut self, since: Option<Instant>) {
        for index in 0..self.groups.len() {
            self.groups[index].check = Some(self.request(&self.groups[index], false, since));
        }
    }

    /// Returns whether a store has yet to respond to [`Self::check`].
    pub(crate) fn is_checking(&self) -> bool {
        !self.unplaced.is_empty() || self.groups.iter().any(|group| group.check.is_some())
    }

    /// Requests a report from each store as soon as its ends differ from those in its last one. A store reports once per call.
    pub(crate) fn wait(&mut self, partitions: impl Iterator<Item = (usize, TopicId)>) {
        self.regroup(partitions, self.groups.iter().any(|group| group.check.is_some()));
        for index in 0..self.groups.len() {
            if self.groups[index].wait.is_none() {
                self.groups[index].wait = Some(self.request(&self.groups[index], true, None));
            }
        }
    }

    /// Cancels all requests, and forgets the earlier reports.
    pub(crate) fn stop(&mut self) {
        (self.groups, self.unplaced) = (Vec::new(), Vec::new());
    }

    /// Waits for the next report. Stays pending while no request is in flight. Cancel safe.
    pub(crate) async fn next(&mut self) -> EndsReport {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// See [`Self::next`].
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<EndsReport> {
        loop {
            if !self.unplaced.is_empty() {
                let indexes = std::mem::take(&mut self.unplaced).into();
                return Poll::Ready(EndsReport { is_check: true, indexes, response: None });
            }
            let mut groups = self.groups.iter_mut().enumerate();
            let finished = groups.find_map(|(index, group)| Some((index, group.take_result(context)?)));
            let Some((index, (is_check, result))) = finished else { return Poll::Pending };
            let group = &mut self.groups[index];
            let is_timeout = result.as_ref().is_err_and(|error| error.code() == Code::DeadlineExceeded);
            self.stores.track_reachability(&group.store, result.as_ref().err().filter(|_| !is_timeout));
            // Asking the next store costs less than a read of each partition.
            let has_moved = result.is_err() && !group.is_first(&self.stores);
            if is_check && has_moved {
                self.repeat_check(index);
            } else if !is_check && (has_moved || is_timeout) {
                return Poll::Ready(EndsReport { is_check, indexes: Arc::default(), response: None });
            } else {
                return Poll::Ready(group.report(is_check, result.ok()));
            }
        }
    }

    /// Checks the partitions of the group at `failed` again, at the stores that come first now.
    fn repeat_check(&mut self, failed: usize) {
        let mut partitions = Vec::new();
        for Group { indexes, params, .. } in &self.groups {
            let pairs = indexes.iter().zip(params.partitions.iter());
            partitions.extend(pairs.map(|(&index, &id)| (index as usize, TopicId(id))));
        }
        partitions.sort_unstable();
        self.groups.swap_remove(failed);
        self.unplaced = self.regroup(partitions.into_iter(), true);
    }

    /// Groups `partitions` by their first stores and the workers there, and returns the indexes of those without one. A group that has not changed
    /// keeps its digest and its requests. With `checks_new`, each other group starts a check.
    fn regroup(&mut self, partitions: impl Iterator<Item = (usize, TopicId)>, checks_new: bool) -> Vec<u32> {
        let mut first_stores = FxHashMap::<Bucket, Option<Candidate>>::default();
        let mut lists = BTreeMap::<(NodeId, u8), (Candidate, Vec<u64>, Vec<u32>)>::new();
        let (map, mut unplaced) = (self.stores.peers.ctx().map(), Vec::new());
        for (index, partition) in partitions {
            let index = u32::try_from(index).expect("the number of partitions is limited");
            let first = || self.stores.peers.stores(partition.bucket()).first().cloned();
            let Some(store) = first_stores.entry(partition.bucket()).or_insert_with(first).as_ref() else {
                unplaced.push(index);
                continue;
            };
            let worker = (store.node, map.store_worker(partition.bucket()));
            let (_, ids, indexes) =
                lists.entry(worker).or_insert_with(|| (store.clone(), Vec::new(), Vec::new()));
            ids.push(partition.0);
            indexes.push(index);
        }
        self.grouped = (Instant::now(), map.version);
        let mut earlier = std::mem::take(&mut self.groups);
        for (store, ids, indexes) in lists.into_values() {
            let is_same = |group: &Group| {
                group.store == store && *group.params.partitions == *ids && *group.indexes == *indexes
            };
            if let Some(position) = earlier.iter().position(is_same) {
                self.groups.push(earlier.swap_remove(position));
                continue;
            }
            let (partitions, indexes) = self.stores.partition_lists.share(&ids, &indexes);
            let params = EndsParams { digest: 0, partitions };
            let mut group = Group { store, params, indexes, has_failed: false, check: None, wait: None };
            group.check = checks_new.then(|| self.request(&group, false, None));
            self.groups.push(group);
        }
        unplaced
    }

    fn request(
        &self,
        group: &Group,
        long_poll: bool,
        shares_after: Option<Instant>,
    ) -> BoxFuture<'static, SharedReadResult> {
        let (stores, store, is_delayed) =
            (self.stores.clone(), group.store.clone(), long_poll && group.has_failed);
        let params = ReadParams {
            no_archive_wait: false,
            topic: TopicId(group.params.partitions[0]),
            principal: self.principal,
            from: ID_PAST_END,
            messages_max: 1,
            bytes_max: 1,
            long_poll,
            uncommitted: self.isolation.reads_uncommitted(),
            may_linger: false,
            deadline: Instant::now() + if long_poll { LONG_POLL_WAIT } else { PREFETCH_TIMEOUT },
            traceparent: None,
            ends: Some(group.params.clone()),
            shares_after,
        };
        let request = async move {
            if is_delayed {
                sleep(RETRY_DELAY).await;
            }
            stores.links.read(store.node, &store.peer, params).await
        };
        request.boxed()
    }
}

impl Group {
    /// Returns the result of a request that has finished, and whether that was the check.
    fn take_result(&mut self, context: &mut Context<'_>) -> Option<(bool, SharedReadResult)> {
        for (is_check, slot) in [(true, &mut self.check), (false, &mut self.wait)] {
            if let Some(Poll::Ready(result)) = slot.as_mut().map(|request| request.poll_unpin(context)) {
                *slot = None;
                return Some((is_check, result));
            }
        }
        None
    }

    fn report(&mut self, is_check: bool, response: Option<Arc<SharedResponse>>) -> EndsReport {
        let response = response.filter(|shared| shared.response().ends_digest != 0);
        self.has_failed = response.is_none();
        match response.as_ref().map(|shared| shared.response()) {
            // The other request may have reported newer ends since this one was sent.
            Some(found) if found.ends.is_empty() => {}
            found => self.params.digest = found.map_or(0, |found| found.ends_digest),
        }
        EndsReport { is_check, indexes: self.indexes.clone(), response }
    }

    /// Returns whether the group's store is still the first one to try.
    fn is_first(&self, stores: &StoreClient) -> bool {
        let bucket = TopicId(self.params.partitions[0]).bucket();
        stores.peers.stores(bucket).first().is_none_or(|first| first.node == self.store.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_lists_are_shared() {
        let (lists, ids, indexes) = (PartitionLists::new(), Vec::from_iter(0..500), Vec::from_iter(0..500));
        let (first, second) = (lists.share(&ids, &indexes), lists.share(&ids, &indexes));
        assert!(Arc::ptr_eq(&first.0, &second.0) && Arc::ptr_eq(&first.1, &second.1));
        assert_eq!(*lists.share(&ids[..99], &indexes[..99]).0, ids[..99]);
    }
}
