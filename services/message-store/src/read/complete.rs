//! Completes the worker's lookup of a read, from the disk or from an object store.
//!
//! A compaction, an upload or a replacement can move the messages after their lookup. A read that has found nothing therefore looks
//! them up again, and continues at their new place.

use tokio::time::Instant;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{ReadRequest, ReadResponse};

use crate::error::StoreError;
use crate::mailbox::input::{FoundMessages, ReadLookup};
use crate::read::archived::Objects;
use crate::read::cold;
use crate::read::compacted::CompactedLog;
use crate::rpc_context::RpcContext;

/// The outcome of reading at the place that one lookup names.
pub(super) enum Attempt {
    Finished(FoundMessages),
    /// Holds the new lookup.
    Moved(ReadLookup),
}

impl RpcContext {
    /// Reads as the `Read` RPC does. Ignores the request's envelope.
    pub(crate) async fn read_local(&self, request: ReadRequest) -> Result<ReadResponse, StoreError> {
        self.check_read(&request)?;
        let lookup = self.look_up(request).await?;
        self.complete_read(&request, lookup).await
    }

    /// Completes the worker's lookup.
    pub(crate) async fn complete_read(
        &self,
        request: &ReadRequest,
        lookup: ReadLookup,
    ) -> Result<ReadResponse, StoreError> {
        Ok(self.find_messages(request, lookup, None).await?.response)
    }

    /// Like [`Self::complete_read`], but waits for an object store only until `archive_deadline`.
    pub(super) async fn find_messages(
        &self,
        request: &ReadRequest,
        mut lookup: ReadLookup,
        archive_deadline: Option<Instant>,
    ) -> Result<FoundMessages, StoreError> {
        loop {
            match self.attempt_read(request, lookup, archive_deadline).await? {
                Attempt::Finished(found) => return Ok(found),
                Attempt::Moved(moved) => lookup = moved,
            }
        }
    }

    pub(super) async fn attempt_read(
        &self,
        request: &ReadRequest,
        lookup: ReadLookup,
        archive_deadline: Option<Instant>,
    ) -> Result<Attempt, StoreError> {
        let (topic, source) = (TopicId(request.topic_id), lookup.source());
        let result = match lookup {
            ReadLookup::Ready(response) => return Ok(Attempt::Finished(response.into())),
            ReadLookup::Compacted { response, compaction } => {
                CompactedLog::new(self, topic, compaction).read(request, response).await.map(Into::into)
            }
            ReadLookup::MaybeAborted(response) => {
                Box::pin(self.read_committed(request, response)).await.map(Into::into)
            }
            ReadLookup::Archived { response, objects } => {
                Box::pin(Objects::new(self, topic, archive_deadline).read(request, response, &objects)).await
            }
            on_disk @ ReadLookup::Cold { .. } => {
                cold::complete_in_own_log(self, request, on_disk).await.map(Into::into)
            }
        };
        let has_ids = |found: &ReadResponse| found.lost || found.aborted > 0 || !found.batches.is_empty();
        if result.as_ref().is_ok_and(|found| has_ids(&found.response)) {
            return result.map(Attempt::Finished);
        }
        let lookup = self.look_up(*request).await?;
        if lookup.source() != source {
            return Ok(Attempt::Moved(lookup));
        }
        let Err(lost @ StoreError::ArchiveLost(_)) = result else { return result.map(Attempt::Finished) };
        let mut response = lookup.into_bounds();
        // Report an expired range before the lost message first.
        if response.first_id == request.from {
            if !self.repairer.is_declared_lost(topic, MessageId(request.from)).await {
                return Err(lost);
            }
            response.lost = true;
        }
        Ok(Attempt::Finished(response.into()))
    }
}
