//! Fetches the records that a store is missing from closed origin logs.
//!
//! Replication streams carry only open logs, so a store that was away when a log closed must request that log by its ID.
//! An order event tells it where the log ends. The bucket's current or previous replicas have all records up to there.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::{Instant, timeout};
use trunkline_api::Message as _;
use trunkline_cluster::stream::Outbound;
use trunkline_ordering::store::LogNo;
use trunkline_ports::{NodeContext, Pacer, ScanLimit, Storage};
use trunkline_rpc::process::failure_timeout;
use trunkline_rpc::{Backoff, CallOptions, Peer, Receiver, Responder, TrafficClass};
use trunkline_types::limits::CONNECT_TIMEOUT;
use trunkline_types::{LogId, NodeId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::replication_service::COPY_LOG;
use trunkline_wire::internal::{CopyLogRequest, CopyLogResponse};

use crate::convert;
use crate::disk::log_batch::LogBatch;
use crate::disk::rows;
use crate::error::{StoreError, TransferError};
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{CatchUpInput, CopiedRecords, ReplicationInput};
use crate::read::cold;
use crate::recovery::catchup::index_serve::pages;
use crate::rpc_context::{RpcContext, Workers, first_request};
use crate::state::StoreState;

/// Maximum number of logs that a store copies concurrently.
const LOGS_COPIED_AT_ONCE: usize = 8;
/// Timeout for a store to skip the expired records of an origin log that it is copying from another replica.
///
/// The skip may have to wait, because the records before the expired ones must first receive their large payloads,
/// which are transferred separately. After the timeout, this attempt to copy the log fails.
const COPIED_PAYLOADS_WAIT_MAX: Duration = Duration::from_secs(10);
/// The size limit of one disk read. It is large, because each read of a hard disk costs a seek.
const READ_LIMIT: ScanLimit = ScanLimit { rows: 16_384, bytes: 2 << 20 };
/// The size limit of one message, which shares its connection with new records. A larger batch is sent alone.
const FRAME_BYTES: usize = 256 << 10;
/// The delay after a round in which no source returned any records.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The bytes per second that this store still copies while it is congested.
const CONGESTED_RATE: u64 = 1 << 20;
/// The backoff between checks for pending payloads.
const PAYLOAD_POLL: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(250));

/// A closed log of which this store lacks the sequences `next..end`.
#[derive(Debug)]
pub(super) struct IncompleteLog {
    log: LogNo,
    name: LogId,
    next: Sequence,
    end: Sequence,
    /// The addresses of the stores to copy from, in the order in which they are tried.
    sources: Vec<Arc<str>>,
}

impl IncompleteLog {
    pub(super) fn new(store: &StoreState, log: LogNo) -> Self {
        let state = store.catalog.log(log);
        let sources = store.topology().source_addresses(state.log_id.bucket);
        Self {
            log,
            name: state.log_id,
            next: state.accepted_end(),
            end: state.closed.unwrap_or(Sequence::FIRST),
            sources,
        }
    }
}

/// Copies as much of these logs as the sources have, a few logs at a time. The next task retries the rest.
pub(super) async fn fetch_all(
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    incomplete: Vec<IncompleteLog>,
) {
    let pacer = Pacer::bulk(&ctx.load, CONGESTED_RATE, Duration::from_secs(1));
    let fetcher = LogFetcher { ctx, handle, storage, pacer };
    let fetched = futures::stream::iter(incomplete.into_iter().map(|log| fetcher.fetch_log(log)));
    let copied: u64 =
        fetched.buffer_unordered(LOGS_COPIED_AT_ONCE).fold(0, |total, count| ready(total + count)).await;
    if copied == 0 {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

struct LogFetcher {
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    /// Delays only the start of a copy, because a stream that is not read would hold up others on its connection.
    pacer: Pacer,
}

impl LogFetcher {
    /// Copies one log, trying each source until it is complete. Returns the number of sequences gained.
    async fn fetch_log(&self, mut log: IncompleteLog) -> u64 {
        self.pacer.admit(0).await;
        let begin = log.next;
        for source in log.sources.clone() {
            if let Err(error) = self.fetch_from(&mut log, source.clone()).await {
                tracing::debug!(log = %log.name, %source, %error, "failed to copy a closed log from this source");
            }
            if log.next >= log.end {
                break;
            }
        }
        log.next - begin
    }

    async fn fetch_from(&self, log: &mut IncompleteLog, source: Arc<str>) -> Result<(), TransferError> {
        let peer = Peer::new(source, TrafficClass::Replication);
        let opening = self.ctx.network.open(&peer, COPY_LOG, CallOptions::default());
        let (sender, mut receiver) = timeout(CONNECT_TIMEOUT, opening).await??;
        let envelope = Some(self.ctx.envelope());
        let request = CopyLogRequest { envelope, log: Some(log.name.into()), from: log.next.0 };
        sender.send(&request).await?;
        while log.next < log.end {
            // The source may wait for its replay rate limit, which all copies and cold reads share.
            let frame = timeout(failure_timeout() * 5, receiver.next()).await??;
            let Some(frame) = frame else {
                return Err(TransferError::Incomplete("the source's log is also incomplete"));
            };
            if frame == CopyLogResponse::default() {
                continue; // A heartbeat of a source that is waiting for the rate limit of a change.
            }
            let bytes = frame.encoded_len();
            self.pacer.charge(bytes as u64);
            let permit = self.handle.reserve_replication(bytes).await?;
            let copied = validate(log, frame)?;
            self.skip_trimmed(log, copied.from).await?;
            if let Some(end) = copied.batches.last().map(LogBatch::end) {
                log.next = log.next.max(end);
                self.handle.send(CatchUpInput::CopiedRecords { copied, permit }).await?;
            }
        }
        Ok(())
    }

    /// Skips to `until`, because the source has trimmed the records before it. Fails unless this store's own
    /// index confirms the trim.
    async fn skip_trimmed(&self, log: &mut IncompleteLog, until: Sequence) -> Result<(), TransferError> {
        let (deadline, mut backoff) = (Instant::now() + COPIED_PAYLOADS_WAIT_MAX, PAYLOAD_POLL);
        while log.next < until {
            let orders = rows::orders(&*self.storage, log.log, log.next).await?;
            let (log_no, before) = (log.log, log.next);
            let result = self
                .handle
                .request(|reply| ReplicationInput::SkipTrimmed { log: log_no, until, orders, reply })
                .await?;
            // Wait instead of failing, because another source would be blocked in the same way.
            if result.awaits_payloads && Instant::now() < deadline {
                backoff.wait(&self.ctx.process).await;
                continue;
            }
            log.next = result.accepted;
            if result.awaits_payloads || log.next < before {
                return Err(TransferError::Incomplete("earlier records are still waiting for payloads"));
            }
            if log.next == before {
                return Err(TransferError::Incomplete("the local index does not confirm the trim"));
            }
        }
        Ok(())
    }
}

/// Checks that the batches advance the log, belong to its bucket and match their checksums.
fn validate(log: &IncompleteLog, frame: CopyLogResponse) -> Result<CopiedRecords, Malformed> {
    let from = convert::sequence(frame.from, "from")?;
    let batches = LogBatch::series(from, frame.batches);
    let end = batches.last().map_or(from, LogBatch::end);
    if end <= log.next || end > log.end {
        return Err(Malformed("from"));
    }
    let is_valid = |batch: &LogBatch| {
        TopicId(batch.stored.topic_id).bucket() == log.name.bucket && batch.stored.verify().is_ok()
    };
    if !batches.iter().all(is_valid) {
        return Err(Malformed("batch"));
    }
    Ok(CopiedRecords { log: log.name, from, batches })
}

/// Handles a `COPY_LOG` call: streams the durable records of a log, whether it is closed or not.
pub(crate) async fn serve(
    workers: &Workers,
    mut requests: Receiver<CopyLogRequest>,
    responses: Responder<CopyLogResponse>,
) -> Result<(), StoreError> {
    let request = first_request(&mut requests).await?;
    let rpc = workers.of_log(request.log);
    let caller = NodeId(rpc.ctx.check_sender(request.envelope.as_ref())?.node);
    let (log, mut from) = (convert::log_id(request.log)?, Sequence(number(request.from, "from")?));
    let Some(location) = cold::locate(rpc, log).await? else { return Ok(()) };
    let mut outbound = Outbound::from(responses);
    // The sequence that follows the last record sent.
    let mut sent_end = from;
    while from < location.durable {
        let batches =
            rows::replay_log(&*rpc.storage, location.log, from..location.durable, READ_LIMIT).await?;
        if batches.is_empty() {
            from = trimmed_end(rpc, location.log, from).await?;
        }
        // One read spans many trimmed ranges if the log's topics differ in their retention.
        for series in batches.chunk_by(are_adjacent) {
            while from < series[0].first {
                from = trimmed_end(rpc, location.log, from).await?;
            }
            // Trimmed records can be on disk until they are purged.
            let series = &series[series.partition_point(|batch| batch.end() <= from)..];
            // The trimmed range can end inside the first batch.
            from = series.first().map_or(from, |batch| batch.first);
            let is_limited = rpc.copy_limit.applies_to(caller, log.bucket);
            let frame_bytes =
                if is_limited { FRAME_BYTES.min(rpc.copy_limit.burst_bytes()) } else { FRAME_BYTES };
            let stored = Vec::from_iter(series.iter().map(|batch| batch.stored.clone()));
            for batches in pages(stored, frame_bytes) {
                sent_end = from + batches.iter().map(|batch| u64::from(batch.count)).sum::<u64>();
                let frame = CopyLogResponse { from: from.0, batches };
                while !rpc.copy_limit.acquire(caller, log.bucket, frame.encoded_len()).await {
                    outbound.send(&CopyLogResponse::default()).await?;
                }
                outbound.send(&frame).await?;
                from = sent_end;
            }
        }
    }
    // No later record can imply a trimmed range at the end, so send an empty message.
    if sent_end < from && from == location.durable {
        outbound.send(&CopyLogResponse { from: from.0, batches: Vec::new() }).await?;
    }
    Ok(())
}

fn are_adjacent(batch: &LogBatch, next: &LogBatch) -> bool {
    batch.end() == next.first
}

/// Returns the end of the trimmed range that starts at the unreadable record `from`. If the record is
/// corrupt instead of trimmed, starts a repair and fails.
async fn trimmed_end(rpc: &RpcContext, log: LogNo, from: Sequence) -> Result<Sequence, StoreError> {
    let orders = rows::orders(&*rpc.storage, log, from).await?;
    let next = rpc.handle.request(|reply| CatchUpInput::TrimmedUntil { from, orders, reply }).await?;
    if next == from {
        rpc.repairer.in_background(log, from);
        return Err(StoreError::RecordUnreadable);
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Bucket, Incarnation, Lane, NodeId, Ordinal};
    use trunkline_wire::internal::StoredBatch;

    use super::*;
    use crate::disk::log_batch::test_batch;

    #[test]
    fn validate_requires_intact_consecutive_records() {
        let (incarnation, ordinal) = (Incarnation { counter: 1, random: 1 }, Ordinal(1));
        let name = LogId { bucket: Bucket(3), node: NodeId(1), incarnation, lane: Lane(0), ordinal };
        let log =
            IncompleteLog { log: LogNo(1), name, next: Sequence(4), end: Sequence(6), sources: Vec::new() };
        let batch = |bucket, count| test_batch(TopicId::new(1, Bucket(bucket)), 1, count, 4).stored;
        let record = |bucket| batch(bucket, 1);
        let frame = |from, batches| CopyLogResponse { from, batches };
        let damaged = StoredBatch { checksum: 1, ..record(3) };
        for (name, from, records, is_accepted) in [
            ("the next record", 4, vec![record(3)], true),
            ("to its end", 4, vec![record(3), record(3)], true),
            ("after a trimmed range", 5, vec![record(3)], true),
            ("everything is trimmed", 6, vec![], true),
            ("partly skipped", 2, vec![batch(3, 4)], true),
            ("known already", 3, vec![record(3)], false),
            ("beyond its end", 4, vec![record(3); 3], false),
            ("nothing", 4, vec![], false),
            ("of another bucket", 4, vec![record(3), record(2)], false),
            ("a corrupt one", 4, vec![damaged], false),
        ] {
            assert_eq!(validate(&log, frame(from, records)).is_ok(), is_accepted, "{name}");
        }
    }
}
