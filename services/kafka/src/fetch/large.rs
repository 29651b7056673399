//! Large messages. Their payload is stored outside their batch, and Kafka's clients need it inside.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use trunkline_api::batch::{BatchError, RecordBatch, header_timestamp_ms};
use trunkline_api::v1::{self, pop_service};
use trunkline_api::{Status, status};
use trunkline_rpc::{CallContext, Reservation};
use trunkline_types::limits::OVERLOAD_RETRY;

use crate::call::Call;

/// The largest payload that is returned. It is the default of `fetch.max.bytes`, and clients reject much larger responses.
const PAYLOAD_BYTES_MAX: usize = 50 << 20;
/// The header that has the size of a payload which is left out, in decimal.
const SIZE_HEADER: &str = "trunkline-large-payload-bytes";
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the batch `records` with the payload of `bytes` that `request` names, or with [`SIZE_HEADER`] if that is too
/// large. Adds the memory for the payload to `held`.
pub(super) async fn complete(
    call: &Call,
    request: v1::FetchRequest,
    records: Bytes,
    bytes: u64,
    held: &mut Vec<Reservation>,
) -> Result<Bytes, Status> {
    let corrupt = |error: BatchError| Status::data_loss(format!("the batch of a large message {error}"));
    let push_time_ms = header_timestamp_ms(&records).unwrap_or(0);
    let mut message = RecordBatch::parse(records).and_then(|batch| batch.open()).map_err(corrupt)?.message(0);
    match usize::try_from(bytes).ok().filter(|bytes| *bytes <= PAYLOAD_BYTES_MAX) {
        Some(bytes) => {
            if let Some(meter) = &call.context.meter {
                if meter.headroom() == 0 {
                    return Err(status::overloaded("too many responses are unread", OVERLOAD_RETRY));
                }
                held.extend(meter.reserve(bytes));
            }
            message.payload = download(call, request, bytes).await?;
        }
        None => {
            message.attributes.insert(SIZE_HEADER.to_owned(), bytes.to_string());
        }
    }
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
