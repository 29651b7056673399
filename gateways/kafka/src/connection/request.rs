//! Runs the handler of one request, and records its outcome.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};
use trunkline_api::{Code, Status, status};
use trunkline_kafka_wire::frame::{Decoded, RequestHead};
use trunkline_kafka_wire::{AnyRequest, AnyResponse, ApiKey, ErrorCode};
use trunkline_rpc::{Backpressure, CallClass, Reservation};
use trunkline_transport::admission::InFlight;

use super::admit::limits;
use super::{GRACE, Reply, Session, write_failed};
use crate::call::forwarding::Token;
use crate::call::{Call, Outcome};

/// The deadline of the native calls that do not wait. It is below the request timeout of clients, which is 30 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest time for which one response stops its connection from reading.
const THROTTLE_MAX: Duration = Duration::from_secs(30);
/// A listing up to this size is sent even if other responses, such as those of fetches, have used up the client's budget.
const SMALL_RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The reservations of a request in the listener's budget.
pub(super) struct Memory {
    pub(super) _encoded: Arc<Reservation>,
    pub(super) _entries: Option<Reservation>,
}

/// A request that is ready for its handler.
pub(super) struct AdmittedRequest {
    pub(super) api: ApiKey,
    pub(super) head: RequestHead,
    pub(super) decoded: Decoded<AnyRequest>,
    pub(super) in_flight: InFlight,
    pub(super) memory: Memory,
    pub(super) permit: OwnedSemaphorePermit,
    /// See [`Call::with_read_ahead`].
    pub(super) read_ahead: Option<OwnedSemaphorePermit>,
    pub(super) received_at: Instant,
    pub(super) token: Option<Token>,
}

impl AdmittedRequest {
    /// Runs the handler. The first poll must reach it, because handlers rely on starting in request order.
    pub(super) async fn run(self, session: Arc<Session>) -> Reply {
        let Self { api, head, decoded, in_flight, memory, permit, read_ahead, received_at, token } = self;
        let (service, started) = (&session.service, Instant::now());
        let view = service.view.borrow().clone();
        let mut context = in_flight.context(started + CALL_TIMEOUT, None);
        context.caller.connection =
            (!outlives_connection(&decoded.request)).then(|| session.state.subscribe());
        context.caller.must_flush = (api == ApiKey::Produce).then(|| session.must_flush.subscribe());
        context.caller.received_at = Some(received_at);
        let mut call = Call::new(service.backend.clone(), view, context, head.version, decoded.client_id)
            .with_read_ahead(read_ahead);
        call.is_librdkafka = session.is_librdkafka.load(Ordering::Relaxed);
        call.token = token;
        let is_silent = matches!(&decoded.request, AnyRequest::Produce(request) if request.acks == 0);

        let response = in_flight.run(handle(&session, api, &call, decoded.request)).await;

        let Outcome { error, throttle, is_response_counted } = call.finish();
        // The next `Produce` waits in its handler, where it notices if the client gives up.
        if !throttle.is_zero() && api != ApiKey::Produce {
            let mut until = session.throttled_until();
            *until = (Instant::now() + throttle.min(THROTTLE_MAX)).max(*until);
        }
        let error = error.or_else(|| response.as_ref().err().cloned());
        service.metrics.count_request(api, error.as_ref(), started);
        let outcome = error.map_or(Ok(()), |error| Err(for_audit(error, response.as_ref().ok())));
        let _ = in_flight.call().finish(outcome);

        let meter = in_flight.call().meter();
        let chunks = response.and_then(|response| {
            if is_silent {
                return check_silent(&response).map(|()| Vec::new());
            }
            let chunks = response.encode(head.version, head.correlation_id);
            if limits(api).backpressure == Backpressure::Discard
                && !is_response_counted
                && chunks.iter().map(Bytes::len).sum::<usize>() > SMALL_RESPONSE_BYTES_MAX
                && meter.headroom() == 0
            {
                return Err(Status::resource_exhausted("too many responses of this client are unread"));
            }
            Ok(chunks)
        });
        let chunks = chunks.inspect_err(|reason| session.stop(reason)).ok();
        // KafkaJS asks for the leader only on this connection, so a broker that is not the leader keeps it open until
        // it could store a `Produce`.
        if service.handlers.must_close() && service.view.borrow().is_leader {
            session.stop(&write_failed());
        }
        let bytes = chunks.iter().flatten().map(Bytes::len).sum();
        let _memory = if is_response_counted { None } else { meter.reserve(bytes) };
        drop(memory);
        Reply { chunks, _permit: permit, _call: Some(in_flight), _memory }
    }
}

/// Returns whether a client may close its connection after `request` without having given up. A late leave with member IDs
/// removes no later member, because those are never reused.
fn outlives_connection(request: &AnyRequest) -> bool {
    match request {
        AnyRequest::LeaveGroup(leave) => leave.members.iter().all(|member| !member.member_id.is_empty()),
        AnyRequest::ConsumerGroupHeartbeat(heartbeat) => heartbeat.member_epoch < 0,
        AnyRequest::ShareGroupHeartbeat(heartbeat) => heartbeat.member_epoch < 0,
        other => matches!(other, AnyRequest::Metadata(_) | AnyRequest::ShareAcknowledge(_)),
    }
}

/// Runs a handler. One that waits for records or members is cancelled soon after the connection has stopped reading.
async fn handle(
    session: &Session,
    api: ApiKey,
    call: &Call,
    request: AnyRequest,
) -> Result<AnyResponse, Status> {
    let handler = session.service.handlers.handle(call, request);
    if limits(api).class != CallClass::Poll {
        return handler.await;
    }
    let cancelled = async {
        session.stopped().await;
        sleep(GRACE).await;
        Err(status::cancelled())
    };
    // Unlike `tokio::select!`, this never yields before it has polled the handler.
    select(handler, pin!(cancelled)).await.factor_first().0
}

/// Fails if a write with `acks=0` has. Only a closed connection makes its producer fetch new metadata.
fn check_silent(response: &AnyResponse) -> Result<(), Status> {
    let AnyResponse::Produce(response) = response else { return Ok(()) };
    let mut codes =
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|result| result.error_code);
    match codes.find(|code| *code != ErrorCode::NONE) {
        Some(code) => Err(Status::aborted(format!("a write with acks=0 has failed with {code:?}"))),
        None => Ok(()),
    }
}

/// Returns the form of `error` for the audit log. The log limits the rate of rejections, so a request that has changed some
/// of its resources must not look like one.
fn for_audit(error: Status, response: Option<&AnyResponse>) -> Status {
    match error.code() {
        _ if !response.is_some_and(may_have_changed) => error,
        Code::InvalidArgument | Code::Unimplemented => Status::aborted("a part of the request is invalid"),
        _ => status::maybe_stored(&error),
    }
}

/// Returns whether a part of an administrative request has succeeded, or has an unknown outcome.
fn may_have_changed(response: &AnyResponse) -> bool {
    let is_possible = |code: ErrorCode| {
        matches!(code, ErrorCode::NONE | ErrorCode::REQUEST_TIMED_OUT | ErrorCode::NOT_COORDINATOR)
    };
    match response {
        AnyResponse::CreateTopics(all) => all.results.iter().any(|one| is_possible(one.error_code)),
        AnyResponse::DeleteTopics(all) => all.results.iter().any(|one| is_possible(one.error_code)),
        AnyResponse::CreatePartitions(all) => all.results.iter().any(|one| is_possible(one.error_code)),
        AnyResponse::CreateAcls(all) => all.results.iter().any(|one| is_possible(one.error_code)),
        AnyResponse::DeleteAcls(all) => {
            all.results.iter().flat_map(|filter| &filter.acls).any(|one| is_possible(one.error_code))
        }
        AnyResponse::DeleteGroups(all) => all.results.iter().any(|one| is_possible(one.error_code)),
        AnyResponse::AlterConfigs(all) | AnyResponse::IncrementalAlterConfigs(all) => {
            all.results.iter().any(|one| is_possible(one.error_code))
        }
        AnyResponse::DeleteRecords(all) => {
            all.topics.iter().flat_map(|topic| &topic.partitions).any(|one| is_possible(one.error_code))
        }
        AnyResponse::OffsetDelete(all) => {
            all.topics.iter().flat_map(|topic| &topic.partitions).any(|one| is_possible(one.error_code))
        }
        AnyResponse::AlterShareGroupOffsets(all) => {
            all.topics.iter().flat_map(|topic| &topic.partitions).any(|one| is_possible(one.error_code))
        }
        AnyResponse::DeleteShareGroupOffsets(all) => all.topics.iter().any(|one| is_possible(one.error_code)),
        AnyResponse::WriteTxnMarkers(all) => {
            let topics = all.markers.iter().flat_map(|marker| &marker.topics);
            topics.flat_map(|topic| &topic.partitions).any(|one| is_possible(one.error_code))
        }
        _ => false,
    }
}
