//! The FindIds call.

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::v1::{FoundId, IdQuery, IdQueryKind};
use trunkline_frontend::topics::TopicResolver;
use trunkline_rpc::Caller;
use trunkline_types::MessageId;

use super::targets::{Ranges, Target};
use crate::calls::access::AccessControl;
use crate::partitions::timestamps::TimestampSearch;
use crate::partitions::{CONCURRENCY_MAX, stable_end};
use crate::stores::{Isolation, StoreClient};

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
        let Self { stores, access, caller, isolation, deadline, .. } = *self;
        let search = TimestampSearch {
            stores,
            payer: Some((access, caller)),
            isolation,
            includes_redriven: false,
            deadline,
        };
        let found = match query.kind() {
            IdQueryKind::Earliest => Some((ids.start, 0)),
            IdQueryKind::EarliestLocal => Some((ids.start.max(MessageId(range.archived_below)), 0)),
            IdQueryKind::LastArchived => Some((MessageId(range.archived_below.saturating_sub(1)), 0)),
            IdQueryKind::Next | IdQueryKind::Unspecified => Some((next, 0)),
            IdQueryKind::NextStable => Some((stable, 0)),
            IdQueryKind::Timestamp => search.first_at(target.partition, ids, query.timestamp_ms).await?,
            IdQueryKind::HighestTimestamp => search.highest(target.partition, ids).await?,
        };
        let (id, timestamp_ms) = found.unwrap_or_default();
        Ok(FoundId { error: None, id: id.0, timestamp_ms })
    }
}
