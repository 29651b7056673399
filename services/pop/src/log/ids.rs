//! The FindIds call.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::v1::{FoundId, IdQuery, IdQueryKind};
use trunkline_cluster::topics::TopicResolver;
use trunkline_rpc::Caller;
use trunkline_types::{MessageId, TopicId};

use super::targets::{Ranges, Target};
use crate::error::PopError;
use crate::shared::calls::access::AccessControl;
use crate::shared::partitions::{CONCURRENCY_MAX, stable_end};
use crate::shared::stores::{Isolation, ReadRange, StoreClient};

/// Maximum wait for a batch that a store in another datacenter has found.
const BATCH_WAIT: Duration = Duration::from_secs(2);

/// A message's ID, and its timestamp in milliseconds since the Unix epoch.
type Dated = (MessageId, u64);

/// The messages of a batch whose header matches a lookup.
struct Candidates {
    ids: Range<MessageId>,
    timestamps: Vec<Dated>,
    /// Whether one of them has the header's timestamp. Otherwise that belongs to a duplicate or an expired message.
    include_highest: bool,
}

/// Serves one call.
pub(super) struct IdFinder<'a> {
    pub(super) topics: &'a TopicResolver,
    pub(super) stores: &'a StoreClient,
    pub(super) access: &'a AccessControl,
    pub(super) caller: &'a Caller,
    pub(super) isolation: Isolation,
    pub(super) deadline: Instant,
}

impl IdFinder<'_> {
    /// Returns the result of each query. `targets` has their partitions.
    pub(super) async fn find_all(
        &self,
        queries: &[IdQuery],
        targets: &[Result<Target, Status>],
    ) -> Vec<Result<FoundId, Status>> {
        let confirmed = queries.iter().any(|query| query.kind() != IdQueryKind::Earliest);
        let existing = Vec::from_iter(targets.iter().flatten());
        let ranges = Ranges::find(self.topics, existing, confirmed, self.deadline).await;
        let mut results = Vec::with_capacity(queries.len());
        for (queries, targets) in queries.chunks(CONCURRENCY_MAX).zip(targets.chunks(CONCURRENCY_MAX)) {
            let mut lookups = Vec::new();
            for (query, target) in queries.iter().zip(targets) {
                lookups.push(self.find(query, target, &ranges));
            }
            results.extend(join_all(lookups).await);
        }
        results
    }

    async fn find(
        &self,
        query: &IdQuery,
        target: &Result<Target, Status>,
        ranges: &Ranges,
    ) -> Result<FoundId, Status> {
        let target = target.as_ref().map_err(Status::clone)?;
        let range = ranges.of(target)?;
        let (stable, next) = (MessageId(stable_end(&range)), MessageId(range.next_id));
        let end = if self.isolation == Isolation::Uncommitted { next } else { stable };
        let ids = MessageId(range.earliest_id)..end;
        let found = match query.kind() {
            IdQueryKind::Earliest => Some((ids.start, 0)),
            IdQueryKind::Next | IdQueryKind::Unspecified => Some((next, 0)),
            IdQueryKind::NextStable => Some((stable, 0)),
            IdQueryKind::Timestamp => self.first_at(target.partition, ids, query.timestamp_ms).await?,
            IdQueryKind::HighestTimestamp => self.highest(target.partition, ids).await?,
        };
        let (id, timestamp_ms) = found.unwrap_or_default();
        Ok(FoundId { error: None, id: id.0, timestamp_ms })
    }

    /// Returns the first of `ids` whose timestamp is at least `at_ms`.
    async fn first_at(
        &self,
        partition: TopicId,
        mut ids: Range<MessageId>,
        at_ms: u64,
    ) -> Result<Option<Dated>, PopError> {
        while let Some(batch) = self.candidates(partition, ids.clone(), Some(at_ms)).await? {
            if let Some(found) = batch.timestamps.into_iter().find(|(_, ms)| *ms >= at_ms) {
                return Ok(Some(found));
            }
            ids.start = batch.ids.end;
        }
        Ok(None)
    }

    /// Returns the first of `ids` that has their highest timestamp.
    async fn highest(&self, partition: TopicId, ids: Range<MessageId>) -> Result<Option<Dated>, PopError> {
        let (mut pending, mut best) = (vec![ids], None);
        while let Some(ids) = pending.pop() {
            let Some(batch) = self.candidates(partition, ids.clone(), None).await? else { continue };
            best = batch.timestamps.into_iter().chain(best).max_by_key(|&(id, ms)| (ms, Reverse(id)));
            if !batch.include_highest {
                pending.extend([ids.start..batch.ids.start, batch.ids.end..ids.end]);
            }
        }
        Ok(best)
    }

    /// Opens the batch that [`StoreClient::find_timestamp`] finds. It counts toward the rate quota as one message.
    async fn candidates(
        &self,
        partition: TopicId,
        ids: Range<MessageId>,
        at_least_ms: Option<u64>,
    ) -> Result<Option<Candidates>, PopError> {
        let Some(from) =
            self.stores.find_timestamp(partition, ids.clone(), at_least_ms, self.deadline).await?
        else {
            return Ok(None);
        };
        let range = ReadRange::one(partition, self.caller.principal_tag(), from, BATCH_WAIT, self.deadline);
        let read = self.stores.read_unopened(ReadRange { isolation: self.isolation, ..range });
        let read = timeout_at(self.deadline, read).await.map_err(|_| PopError::StoresUnreadable)??;
        if read.is_empty(from) {
            return Err(PopError::StoresUnreadable);
        }
        let Some(batch) = read.unopened.first() else {
            return Ok(Some(Candidates {
                ids: from..read.next(from),
                timestamps: Vec::new(),
                include_highest: false,
            }));
        };
        self.access.charge(self.caller, [batch.uncompressed_bytes]);
        let mut timestamps = batch.timestamps()?;
        timestamps.retain(|(id, _)| ids.contains(id));
        let highest_ms = timestamps.iter().map(|(_, ms)| *ms).max();
        let include_highest = batch.from == from && highest_ms >= batch.header_timestamp_ms();
        Ok(Some(Candidates { ids: from..batch.ids.end, timestamps, include_highest }))
    }
}
