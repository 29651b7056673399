//! Mutants that modify individual frames of appends, replication and report forwarding.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trunkline_api::v1::{AckLevel, PushResponse, push_service};
use trunkline_api::{Status, status};
use trunkline_testkit::tamper::{Tamper, TamperStream, edit, edits_responses};
use trunkline_types::NodeId;
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::internal::{
    AppendRequest, AppendResponse, AppendResult, CopyIndexRequest, ListLogEndsResponse, RaftFrames,
    ReplicateResponse, append_result, raft_service, replication_service, store_service,
};

/// Makes a source replica serve only the logs that it wrote itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServesOwnLogsOnly(pub(super) NodeId);

impl Tamper for ServesOwnLogsOnly {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        let new_stream =
            |node| Box::new(OwnLogs { node, aliases: AliasDecoder::default() }) as Box<dyn TamperStream>;
        (path == replication_service::REPLICATE.path()).then(|| new_stream(self.0.0))
    }
}

struct OwnLogs {
    node: u64,
    aliases: AliasDecoder,
}

impl TamperStream for OwnLogs {
    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |response: &mut ReplicateResponse| {
            self.aliases.decode(response).expect("a store sends only aliases that it has defined");
            response.ends.retain(|end| end.log.is_some_and(|log| log.node == self.node));
            response.records.retain(|records| records.log.is_some_and(|log| log.node == self.node));
        })
    }
}

/// Voters do not send each other the progress that they have recorded, so a rollback goes unnoticed.
#[derive(Clone, Copy, Debug)]
pub(super) struct DropsPeerProgress;

impl Tamper for DropsPeerProgress {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == raft_service::EXCHANGE.path()).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for DropsPeerProgress {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |frames: &mut RaftFrames| frames.receiver_progress = None)
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        self.request(frame)
    }
}

/// Makes the source of an index copy send all history.
#[derive(Clone, Copy, Debug)]
pub(super) struct IgnoresIndexCursors;

impl Tamper for IgnoresIndexCursors {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == replication_service::COPY_INDEX.path()).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for IgnoresIndexCursors {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut CopyIndexRequest| request.cursors = None)
    }
}

/// Delays a primary's append responses by the given duration.
#[derive(Clone, Copy, Debug)]
pub(super) struct RespondsLate(pub(super) Duration);

impl Tamper for RespondsLate {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == store_service::APPEND.path()).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for RespondsLate {
    fn response_delay(&self) -> Duration {
        self.0
    }
}

/// Makes a primary acknowledge a LOCAL push only after the record is ordered.
#[derive(Clone, Debug, Default)]
pub(super) struct LocalWaitsForOrder;

impl Tamper for LocalWaitsForOrder {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        let new_stream = || Box::new(WithholdsStored::default()) as Box<dyn TamperStream>;
        (path == store_service::APPEND.path()).then(new_stream)
    }
}

#[derive(Debug, Default)]
struct WithholdsStored {
    /// The "stored" results, by their first tag, that are withheld until that record is ordered.
    stored: BTreeMap<u64, AppendResult>,
}

impl TamperStream for WithholdsStored {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut AppendRequest| {
            for batch in &mut request.batches {
                if batch.level == i32::from(AckLevel::Local) {
                    batch.level = AckLevel::Ordered.into();
                }
            }
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |response: &mut AppendResponse| {
            let mut results = Vec::new();
            for result in std::mem::take(&mut response.results) {
                match &result.kind {
                    Some(append_result::Kind::Stored(_)) => {
                        self.stored.insert(result.tag, result);
                    }
                    Some(append_result::Kind::Ordered(_)) => {
                        let tags = result.tag..result.tag + u64::from(result.count);
                        results.extend(tags.filter_map(|tag| self.stored.remove(&tag)));
                        results.push(result);
                    }
                    _ => results.push(result),
                }
            }
            response.results = results;
        })
    }
}

/// Reports every failed push as definitely not stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReportsFailuresAsNotStored;

impl Tamper for ReportsFailuresAsNotStored {
    fn response(
        &self,
        path: &'static str,
        _request: &Bytes,
        body: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        if path != push_service::PUSH.path() {
            return body;
        }
        let body = body.map_err(|error| status::not_stored(&error))?;
        Ok(edit(body, |response: &mut PushResponse| {
            for result in &mut response.results {
                if let Some(error) = &mut result.error {
                    *error = status::to_message(&status::not_stored(&status::from_message(error)));
                }
            }
        }))
    }
}

/// Applies `change` to each list of a store's unordered records.
pub(super) fn edits_log_ends(change: fn(&mut ListLogEndsResponse)) -> Arc<dyn Tamper> {
    edits_responses(replication_service::LIST_LOG_ENDS.path(), change)
}
