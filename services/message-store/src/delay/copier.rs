//! The part of a scheduler that appends pending messages to their topic, through this store's own coordinator.
//!
//! The ordering group discards a copy that does not have the next release number. The copier therefore appends in
//! order, and starts again at the first pending message after any failure.

use std::convert::Infallible;

use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use tokio::time::{Instant, timeout_at};
use trunkline_api::v1::AckLevel;
use trunkline_api::{Message as _, status};
use trunkline_types::limits::{DEADLINE_MAX, RELEASE_BYTES_PER_SECOND_MAX, RELEASE_MESSAGES_PER_SECOND_MAX};
use trunkline_types::{MessageId, ProducerId, ProducerSeq, checksum};
use trunkline_wire::convert::from_producer_seq;
use trunkline_wire::internal::{
    AppendRecord, AppendResponse, MessageAddress, Record, RecordBody, RestoredRecord, append_result,
};

use crate::append::input::AppendInput;
use crate::blobs::upload::copy_local;
use crate::delay::context::{DelayLog, Progress, body_of};
use crate::delay::error::DelayError;
use crate::error::{RepairError, StoreError};
use crate::stream_queue::StreamRx;

/// The maximum number of messages that a topic appends in one turn.
const BATCH_MESSAGES_MAX: usize = 256;
/// The size in bytes at which a batch ends.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum number of a topic's batches that wait for their IDs.
const BATCHES_IN_FLIGHT_MAX: usize = 16;
/// The maximum number of concurrent reads for one batch. Messages with different delays are far apart in the log.
const CONCURRENT_READS_MAX: usize = 16;

/// The content of the record that gives a delayed message its ID.
struct MessageCopy {
    /// Only the body and its checksum are used.
    record: Record,
    due_ms: u64,
    is_large: bool,
}

impl MessageCopy {
    fn new(record: Record) -> Self {
        let body = body_of(&record);
        if body.restored.is_some() {
            // The copy is a new message of the restored topic.
            return Self::with_body(&RecordBody { restored: None, ..body });
        }
        Self { record, due_ms: body.due_ms, is_large: body.large.is_some() }
    }

    /// Returns the replacement of a message that is declared lost. Readers receive it as an expired range.
    fn placeholder(now_ms: u64) -> Self {
        let restored = RestoredRecord { commit_time_ms: now_ms, lost: true, ..RestoredRecord::default() };
        Self::with_body(&RecordBody { due_ms: now_ms, restored: Some(restored), ..RecordBody::default() })
    }

    fn with_body(body: &RecordBody) -> Self {
        let encoded = body.encode_to_vec();
        let record = Record { checksum: checksum(&encoded), body: encoded.into(), ..Record::default() };
        Self { record, due_ms: body.due_ms, is_large: body.large.is_some() }
    }
}

/// Copies that have been appended and wait for their IDs.
struct AppendedBatch {
    /// The release number of the first copy.
    first: u64,
    /// The due time of each copy.
    due_ms: Vec<u64>,
    results: StreamRx<AppendResponse>,
    deadline: Instant,
}

/// Runs until the scheduler is stopped.
pub(super) async fn run(log: &DelayLog) -> Infallible {
    loop {
        let Err(error) = copy_pending(log).await;
        tracing::debug!(topic = %log.id.base(), %error, "failed to copy delayed messages to their topic");
        log.progress
            .send_modify(|progress| (progress.copy_until, progress.failed_at) = (0, Some(Instant::now())));
    }
}

async fn copy_pending(log: &DelayLog) -> Result<Infallible, DelayError> {
    let (mut progress, mut in_flight, mut next) = (log.progress.subscribe(), FuturesOrdered::new(), 1);
    loop {
        let (first, ids) = uncopied(&progress.borrow_and_update(), next);
        if ids.is_empty() || in_flight.len() >= BATCHES_IN_FLIGHT_MAX {
            tokio::select! {
                biased;
                Some(ordered) = in_flight.next() => ordered?,
                _ = progress.changed() => {}
            }
            continue;
        }
        let turn = log.context.copy_turns.acquire().await.expect("the semaphore is never closed");
        let copies = read_batch(log, &ids).await?;
        next = first + copies.len() as u64;
        if copies[0].is_large {
            drop(turn);
            // Large messages have their own origin log, so they keep their place only if nothing else is in flight.
            while in_flight.next().await.transpose()?.is_some() {}
            copy_large(log, ids[0], first, copies).await?;
        } else {
            log.context.copy_rate.admit(cost(&copies)).await;
            in_flight.push_back(await_ids(log, append(log, first, copies, 0).await?));
        }
    }
}

/// Returns the next messages that this store may copy from the release number `next` on, and the number of the first.
fn uncopied(progress: &Progress, next: u64) -> (u64, Vec<MessageId>) {
    let releases = &progress.releases;
    let first = next.max(releases.copied + 1);
    let numbered = (releases.copied + 1..=progress.copy_until).zip(&releases.pending);
    (
        first,
        numbered
            .skip_while(|(number, _)| *number < first)
            .take(BATCH_MESSAGES_MAX)
            .map(|(_, id)| *id)
            .collect(),
    )
}

/// Returns the copies of the first of `ids`: either one large message, or at least one small one.
async fn read_batch(log: &DelayLog, ids: &[MessageId]) -> Result<Vec<MessageCopy>, StoreError> {
    let (mut copies, mut bytes) = (Vec::new(), 0);
    let runs = Vec::from_iter(ids.chunk_by(|id, next| *id + 1 == *next).map(|run| (run[0], run.len())));
    let mut reads = futures::stream::iter(runs)
        .map(|(from, count)| async move { (from, count, log.read(from, count, BATCH_BYTES_MAX).await) })
        .buffered(CONCURRENT_READS_MAX);
    while let Some((from, count, response)) = reads.next().await {
        let (response, end) = (response?, copies.len() + count);
        if response.lost {
            copies.push(MessageCopy::placeholder(log.context.voters.now_ms(log.id)));
        } else if response.first_id != from.0 || response.records.is_empty() {
            return Err(StoreError::MessageNotFound(from));
        }
        for copy in response.records.into_iter().map(MessageCopy::new) {
            if copy.is_large {
                return Ok(if copies.is_empty() { vec![copy] } else { copies });
            }
            bytes += copy.record.body.len();
            copies.push(copy);
            if bytes >= BATCH_BYTES_MAX {
                return Ok(copies);
            }
        }
        if copies.len() < end {
            break;
        }
    }
    Ok(copies)
}

/// Returns the bytes that `copies` count toward the store's rate limit. Small ones count more than their size, which
/// limits the rate of messages too.
fn cost(copies: &[MessageCopy]) -> u64 {
    let bytes: u64 = copies.iter().map(|copy| copy.record.body.len() as u64).sum();
    bytes.max(copies.len() as u64 * RELEASE_BYTES_PER_SECOND_MAX / RELEASE_MESSAGES_PER_SECOND_MAX)
}

/// Copies the payload of message `id`, appends its record with the release number `number`, and waits for its ID.
async fn copy_large(
    log: &DelayLog,
    id: MessageId,
    number: u64,
    copy: Vec<MessageCopy>,
) -> Result<(), DelayError> {
    let rpc = &log.context.rpc;
    let turn = log.context.large_turns.acquire().await.expect("the semaphore is never closed");
    if !rpc.space.allows_new(0) {
        return Err(StoreError::DiskFull.into());
    }
    let from = MessageAddress { topic_id: log.id.0, message_id: id.0 };
    let appended = match copy_local(rpc, from, log.id.base()).await {
        Ok(guard) => append(log, number, copy, guard.upload.0).await?,
        Err(StoreError::Repair(_, RepairError::Lost)) if rpc.repairer.is_declared_lost(log.id, id).await => {
            append(log, number, vec![MessageCopy::placeholder(log.context.voters.now_ms(log.id))], 0).await?
        }
        Err(error) => return Err(error.into()),
    };
    drop(turn);
    await_ids(log, appended).await
}

/// Queues copies for the coordinator, with the release numbers from `first` on. `upload` is as in [`AppendRecord`].
async fn append(
    log: &DelayLog,
    first: u64,
    copies: Vec<MessageCopy>,
    upload: u64,
) -> Result<AppendedBatch, StoreError> {
    let rpc = &log.context.rpc;
    if !rpc.space.allows_new(0) {
        return Err(StoreError::DiskFull);
    }
    let bytes = copies.iter().map(|copy| copy.record.body.len()).sum();
    let permit = rpc
        .handle
        .try_reserve_append(bytes)
        .ok_or(StoreError::Overloaded("the store's append queue is full"))?;
    let due_ms = copies.iter().map(|copy| copy.due_ms).collect();
    let to_append = |(sequence, MessageCopy { record, .. })| {
        let key = ProducerSeq { producer: ProducerId::RELEASE, sequence };
        let (producer_id, producer_sequence) = from_producer_seq(Some(key));
        let record = Some(Record { topic_id: log.id.base().0, producer_id, producer_sequence, ..record });
        AppendRecord {
            tag: sequence,
            record,
            level: AckLevel::Ordered.into(),
            upload,
            ..AppendRecord::default()
        }
    };
    let records = (first..).zip(copies).map(to_append).collect();
    let ((tx, results), stream) = (rpc.handle.stream_queue(), rpc.handle.next_stream_id());
    rpc.handle.send(AppendInput::Opened { stream, tx }).await?;
    rpc.handle.send(AppendInput::Append { stream, records, permit }).await?;
    Ok(AppendedBatch { first, due_ms, results, deadline: Instant::now() + DEADLINE_MAX })
}

/// Waits until the messages of `batch` have IDs, through its copies or through those of another store.
async fn await_ids(log: &DelayLog, mut batch: AppendedBatch) -> Result<(), DelayError> {
    let last = batch.first + (batch.due_ms.len() as u64 - 1);
    let mut last_id = None;
    while last_id.is_none()
        && let Ok(Some(response)) = timeout_at(batch.deadline, batch.results.next()).await
    {
        let now_ms = log.context.voters.now_ms(log.id);
        for result in response.results {
            match result.kind {
                Some(append_result::Kind::Rejected(error)) => return Err(status::from_message(&error).into()),
                Some(append_result::Kind::Ordered(ordered)) => {
                    if ordered.message_id > 0 {
                        let offset = usize::try_from(result.tag - batch.first).expect("a batch is small");
                        log.context.metrics.record_released(now_ms.saturating_sub(batch.due_ms[offset]));
                    }
                    last_id = last_id.or((result.tag == last).then_some(ordered.message_id));
                }
                _ => {}
            }
        }
    }
    if last_id.is_some_and(|id| id > 0) {
        log.mark_copied(last);
    } else if log.progress.borrow().releases.copied < last {
        log.refresh().await?;
    }
    if log.progress.borrow().releases.copied < last { Err(DelayError::NotOrdered(last)) } else { Ok(()) }
}
