//! Fetch. Stored batches already have Kafka's format, so only their base offset and leader epoch are replaced.
//!
//! The gateway lists no aborted transactions, because the stores leave out their records for a `read_committed` client.

pub(crate) mod offsets;
pub(crate) mod sessions;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use tokio::time::{Instant, timeout_at};
use trunkline_api::batch::{
    BatchError, RecordBatch, Summary, control_batch, empty_batch, header_timestamp_ms,
};
use trunkline_api::v1::{self, log_service, pop_service};
use trunkline_api::{Status, status};
use trunkline_kafka_wire::messages::{FetchPartition, FetchRequest, FetchResponse, FetchResult};
use trunkline_kafka_wire::{ApiKey, ErrorCode, Records, Topic};
use trunkline_rpc::{CallContext, Reservation};
use trunkline_types::limits::{DEADLINE_DEFAULT, LOG_PARTITIONS_MAX, NAME_BYTES_MAX, OVERLOAD_RETRY};

use crate::call::{Call, millis};
use crate::error::Operation;
use crate::topics::LOOKUP_TIMEOUT;
use crate::topics::ids::set_names;

pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The first version whose clients read Zstandard (KIP-110).
const ZSTD_VERSION: i16 = 10;
pub(crate) const READ_COMMITTED: i8 = 1;
/// The size of a batch's base offset, length and leader epoch, which its CRC does not cover.
const PREFIX_BYTES: usize = 16;

/// A topic's name, and one of its entries in the request.
type Entry<'a> = (&'a str, &'a FetchPartition);

/// Serves a `request` that names all its partitions. It stops waiting for new records when `hurry` resolves.
async fn fetch(call: &Call, mut request: FetchRequest, hurry: impl Future) -> FetchResponse {
    let mut rejected = Vec::new();
    if ApiKey::Fetch.has_topic_ids(call.version) {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        rejected = set_names(call, &mut request.topics, |one| one.index, Operation::Read, deadline).await;
    }
    if !rejected.is_empty() {
        request.max_wait_ms = 0;
    }
    drop_repeats(&mut request.topics, |partition| partition.index);
    let mut entries = Vec::new();
    for topic in &request.topics {
        entries.extend(topic.partitions.iter().map(|partition| (topic.name.as_str(), partition)));
    }
    let mut reader =
        Reader { call, request: &request, bytes: 0, has_large: false, results: Vec::new(), held: Vec::new() };
    let (parts, mut hurry) = (entries.len().div_ceil(LOG_PARTITIONS_MAX), pin!(hurry));
    for (index, part) in entries.chunks(LOG_PARTITIONS_MAX).enumerate() {
        // Only the last call of a request waits.
        let wait =
            if index + 1 == parts { millis(request.max_wait_ms).min(WAIT_MAX) } else { Duration::ZERO };
        let code = match reader.read(part, wait, hurry.as_mut()).await {
            Ok(()) => continue,
            // The quota has been charged for the earlier parts, so they must be returned.
            Err(error) if index > 0 && status::throttle_delay(&error).is_some() => ErrorCode::NONE,
            // As in Kafka, a client that has exceeded its quota gets no partitions.
            Err(error) if status::throttle_delay(&error).is_some() => {
                return FetchResponse {
                    throttle_time_ms: call.throttle_time_ms(),
                    ..FetchResponse::default()
                };
            }
            Err(error) => call.fail(&error, Operation::Read).code,
        };
        reader.results.extend(part.iter().map(|_| failed(code)));
    }
    let mut results = reader.results.into_iter();
    let answer = |topic: &Topic<FetchPartition>| {
        let partitions = topic.partitions.iter().zip(&mut results);
        let partitions =
            partitions.map(|(partition, result)| FetchResult { index: partition.index, ..result });
        Topic { name: topic.name.clone(), id: topic.id, partitions: partitions.collect() }
    };
    let mut topics = Vec::from_iter(request.topics.iter().map(answer));
    for (topic, code) in rejected {
        topics.push(topic.map(|_, index| FetchResult { index, ..failed(code) }));
    }
    FetchResponse { throttle_time_ms: call.throttle_time_ms(), topics, ..FetchResponse::default() }
}

/// Keeps only the first entry for each partition, and the topics that still have one.
pub(crate) fn drop_repeats<P>(topics: &mut Vec<Topic<P>>, index: fn(&P) -> i32) {
    let mut seen = BTreeSet::new();
    for Topic { name, partitions, .. } in topics.iter_mut() {
        let name = bounded(name);
        partitions.retain(|partition| seen.insert((name, index(partition))));
    }
    topics.retain(|topic| !topic.partitions.is_empty());
}

/// Replaces a name that is too long for a topic with another that cannot exist, because it is copied and compared for
/// each partition.
pub(crate) fn bounded(topic: &str) -> &str {
    if topic.len() <= NAME_BYTES_MAX { topic } else { "" }
}

/// Returns a partition as `LogService` names it. A negative index becomes a number that cannot exist either.
pub(crate) fn native_partition(topic: &str, index: i32) -> (String, u32) {
    (bounded(topic).to_owned(), index.try_into().unwrap_or(u32::MAX))
}

/// Returns the offset of the message `id`.
pub(crate) fn offset_of(id: u64) -> i64 {
    id.cast_signed() - 1
}

/// The error of every request for a leader or a coordinator in a datacenter that is not the client's leader.
pub(crate) fn not_leader() -> Status {
    status::unavailable(status::reason::REFUSED, "another datacenter is the leader for this client")
}

fn size(bytes: i32) -> u64 {
    u64::try_from(bytes).unwrap_or(0)
}

fn partition_read((name, entry): Entry<'_>) -> v1::PartitionRead {
    let (topic, partition) = native_partition(name, entry.index);
    // A negative offset is out of range.
    let from = u64::try_from(entry.fetch_offset).map_or(u64::MAX, |offset| offset + 1);
    v1::PartitionRead { topic, partition, from, max_bytes: size(entry.max_bytes) }
}

fn failed(error_code: ErrorCode) -> FetchResult {
    FetchResult { error_code, ..FetchResult::default() }
}

/// Collects the results of one request, in its order.
struct Reader<'a> {
    call: &'a Call,
    request: &'a FetchRequest,
    /// The size of the batches so far.
    bytes: u64,
    /// A response has at most one large message.
    has_large: bool,
    results: Vec<FetchResult>,
    /// Counts the results until the connection counts the response.
    held: Vec<Reservation>,
}

impl Reader<'_> {
    /// Adds a result for each of `entries`, or none. Waits for records for `wait`, or until `hurry` resolves.
    async fn read(
        &mut self,
        entries: &[Entry<'_>],
        wait: Duration,
        hurry: impl Future,
    ) -> Result<(), Status> {
        let (call, request) = (self.call, self.request);
        if !call.view.is_leader {
            return Err(not_leader());
        }
        let bytes = self.bytes;
        let read = |wait: Duration| {
            let read = v1::ReadBatchesRequest {
                partitions: entries.iter().copied().map(partition_read).collect(),
                max_bytes: size(request.max_bytes).saturating_sub(bytes),
                min_bytes: size(request.min_bytes).saturating_sub(bytes),
                wait: wait.try_into().ok(),
                uncommitted: request.isolation_level != READ_COMMITTED,
                bounds_only: false,
            };
            call.native_within(wait + DEADLINE_DEFAULT, log_service::READ_BATCHES, read)
        };
        let waited = tokio::select! {
            biased;
            response = read(wait) => Some(response?),
            _ = hurry, if !wait.is_zero() => None,
        };
        // The first call may have been reading and not waiting. The second one is never cancelled, so the client makes progress.
        let response = match waited {
            Some(response) => response,
            None => read(Duration::ZERO).await?,
        };
        self.held.extend(call.context.reserve_response(&response));
        call.throttle(response.throttle.and_then(|delay| Duration::try_from(delay).ok()).unwrap_or_default());
        for (entry, read) in entries.iter().zip(response.results) {
            let result = self.convert(*entry, read).await.unwrap_or_else(failed);
            self.results.push(result);
        }
        Ok(())
    }

    async fn convert(
        &mut self,
        (topic, entry): Entry<'_>,
        read: v1::PartitionBatches,
    ) -> Result<FetchResult, ErrorCode> {
        let call = self.call;
        if let Some(error) = &read.error {
            return Err(call.fail(&status::from_message(error), Operation::Read).code);
        }
        let mut chunks = Vec::with_capacity(2 * read.batches.len());
        let from = entry.fetch_offset.cast_unsigned().saturating_add(1);
        // The client must get past aborted or lost offsets. Only a marker moves librdkafka's position, but kafka-go, which does
        // not use `read_committed` by default, would deliver it.
        if read.batches.is_empty() && read.next > from {
            let (id, gap) = if self.request.isolation_level == READ_COMMITTED {
                (read.next - 1, control_batch())
            } else {
                let delta: i32 = (read.next - from - 1).try_into().unwrap_or(i32::MAX);
                (read.next - 1 - u64::from(delta.unsigned_abs()), empty_batch(delta))
            };
            chunks.extend(with_base_offset(offset_of(id), &gap));
        }
        for batch in read.batches {
            let (id, mut records) = (batch.first_id, batch.records);
            if let Some(large) = batch.large {
                if !chunks.is_empty() || std::mem::replace(&mut self.has_large, true) {
                    break;
                }
                let (topic, partition) = native_partition(topic, entry.index);
                let request = v1::FetchRequest {
                    topic,
                    partition: Some(partition),
                    message_id: id,
                    uncommitted: self.request.isolation_level != READ_COMMITTED,
                    ..Default::default()
                };
                let completed = with_large_payload(call, request, records, large.bytes, &mut self.held).await;
                records = completed.map_err(|error| call.fail(&error, Operation::Read).code)?;
            } else if call.version < ZSTD_VERSION && is_zstd(&records) {
                if chunks.is_empty() {
                    return Err(ErrorCode::UNSUPPORTED_COMPRESSION_TYPE);
                }
                break;
            }
            self.bytes += records.len() as u64;
            chunks.extend(with_base_offset(offset_of(id), &records));
        }
        Ok(FetchResult {
            high_watermark: offset_of(read.watermark + 1),
            last_stable_offset: offset_of(read.stable_watermark + 1),
            log_start_offset: offset_of(read.earliest),
            aborted_transactions: (self.request.isolation_level == READ_COMMITTED).then(Vec::new),
            records: Records(chunks),
            ..FetchResult::default()
        })
    }
}

fn is_zstd(records: &[u8]) -> bool {
    Summary::of(records).is_some_and(|header| header.compression == Some(v1::Compression::Zstd))
}

/// Returns the chunks of the batch `records`, with the base offset `offset`. Only its first [`PREFIX_BYTES`] are copied.
pub(crate) fn with_base_offset(offset: i64, records: &Bytes) -> [Bytes; 2] {
    let mut prefix = Vec::with_capacity(PREFIX_BYTES);
    prefix.put_i64(offset);
    prefix.put_slice(&records[8..12]);
    prefix.put_i32(-1);
    [prefix.into(), records.slice(PREFIX_BYTES..)]
}

const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the batch `records` with the payload of `bytes` that `request` names. Adds the memory for the payload to `held`.
///
/// A large payload is stored outside its batch, and Kafka's clients need it inside.
pub(crate) async fn with_large_payload(
    call: &Call,
    request: v1::FetchRequest,
    records: Bytes,
    bytes: u64,
    held: &mut Vec<Reservation>,
) -> Result<Bytes, Status> {
    let corrupt = |error: BatchError| Status::data_loss(format!("the batch of a large message {error}"));
    let push_time_ms = header_timestamp_ms(&records).unwrap_or(0);
    let mut message = RecordBatch::parse(records).and_then(|batch| batch.open()).map_err(corrupt)?.message(0);
    let bytes =
        usize::try_from(bytes).map_err(|_| Status::internal("a payload exceeds the address space"))?;
    if let Some(meter) = &call.context.meter {
        if meter.headroom() == 0 {
            return Err(status::overloaded("too many responses are unread", OVERLOAD_RETRY));
        }
        held.extend(meter.reserve(bytes));
    }
    message.payload = download(call, request, bytes).await?;
    Ok(RecordBatch::encode([&message], push_time_ms).into_bytes())
}

async fn download(call: &Call, request: v1::FetchRequest, bytes: usize) -> Result<Bytes, Status> {
    let mut context = CallContext { deadline: Instant::now() + DOWNLOAD_TIMEOUT, ..call.context.clone() };
    // The payload counts toward the rate quota, which throttles the next request instead of this one.
    context.caller.is_admitted = true;
    let (requests, mut responses) =
        call.backend.router.open(pop_service::FETCH, &context, &call.backend.process);
    // If this fails, the receiver reports the reason.
    let _ = requests.send(request).await;
    let mut payload = Vec::with_capacity(bytes);
    while let Some(response) =
        timeout_at(context.deadline, responses.next()).await.map_err(|_| status::deadline_exceeded())??
    {
        payload.extend_from_slice(&response.data);
    }
    if payload.len() != bytes {
        return Err(Status::unavailable("the download of a large message has ended early"));
    }
    Ok(payload.into())
}
