//! Reads requests within the listener's limits, and answers those with which a client starts.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use futures::future::poll_immediate;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use trunkline_api::{Status, status};
use trunkline_kafka_wire::frame::{Decoded, RequestHead};
use trunkline_kafka_wire::messages::{
    ApiVersionsRequest, ApiVersionsResponse, FinalizedFeature, SupportedFeature,
};
use trunkline_kafka_wire::{AnyRequest, AnyResponse, ApiKey, ENTRY_BYTES_MAX, ErrorCode};
use trunkline_rpc::budget::counted;
use trunkline_rpc::{ConnectionState, Reservation};
use trunkline_transport::admission::Call;
use trunkline_types::MutexExt as _;
use trunkline_types::limits::{DEADLINE_MAX, REQUEST_ENTRIES_MAX, STRANDED_AFTER};

use super::admit::{is_administrative, reserve};
use super::request::{AdmittedRequest, Memory};
use super::sasl::Sasl;
use super::{IN_FLIGHT_MAX, PendingReply, Reply, Session, socket_error, write_failed};

/// A connection without requests is closed after this long, like with Kafka's `connections.max.idle.ms`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The size of the read buffer, and the memory that a first request gets before its bytes have arrived.
const BUFFER_BYTES: usize = 8 << 10;
/// The factor by which the buffer of a request grows. Each step can copy the buffer.
const GROWTH_FACTOR: usize = 16;
/// Maximum size of a request that needs no credential. No budget counts these. It has room for the largest token.
const STARTUP_BYTES_MAX: usize = trunkline_types::limits::TOKEN_BYTES_MAX + 1_024;

/// The receiving side of a connection. Each of its errors is a reason to close.
pub(super) struct Reader<R> {
    session: Arc<Session>,
    sasl: Sasl,
    input: BufReader<R>,
    /// When the input last stopped being empty. Any request that is read may have waited since then.
    received_at: Instant,
    /// The size of the largest request that has arrived completely.
    largest_bytes: usize,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) fn new(session: Arc<Session>, sasl: Sasl, input: R) -> Self {
        Self {
            session,
            sasl,
            input: BufReader::with_capacity(BUFFER_BYTES, input),
            received_at: Instant::now(),
            largest_bytes: 0,
        }
    }

    /// Sends each request to `started`, and returns the reason to stop.
    pub(super) async fn run(&mut self, started: mpsc::Sender<PendingReply>) -> Status {
        loop {
            let Ok(slot) = started.reserve().await else { return status::cancelled() };
            match self.next().await {
                Ok(reply) => slot.send(reply),
                Err(reason) => return reason,
            }
            if let Some(reason) = self.sasl.rejection() {
                return reason.clone();
            }
        }
    }

    /// Reads until the client closes its side.
    pub(super) async fn discard_input(&mut self) {
        let _ = tokio::io::copy_buf(&mut self.input, &mut tokio::io::sink()).await;
    }

    async fn next(&mut self) -> Result<PendingReply, Status> {
        self.wait_for_request().await?;
        let size = u32::from_be_bytes(self.read_array().await?) as usize;
        if self.sasl.expects_raw_token() {
            let permit = self.acquire(IN_FLIGHT_MAX).await?;
            let token = self.read_startup(size).await?;
            self.sasl.authenticate(&token).await?;
            return Ok(answered(vec![Bytes::from_static(&[0; 4])], permit));
        }
        let size = size
            .checked_sub(RequestHead::BYTES)
            .ok_or_else(|| status::invalid("request", "has no header"))?;
        let head = RequestHead::decode(self.read_array().await?);
        let api = api_of(head)?;
        if matches!(api, ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) {
            let permit = self.acquire(IN_FLIGHT_MAX).await?;
            let body = self.read_startup(size).await?;
            return Ok(answered(self.answer_startup(api, head, body).await?, permit));
        }
        if api == ApiKey::Produce {
            self.session.service.handlers.produce_ready().await;
        }
        let permit = self.acquire(if is_administrative(api) { IN_FLIGHT_MAX } else { 1 }).await?;
        let in_flight = self.sasl.admit(api).await?;
        let (backend, caller) = (&self.session.service.backend, in_flight.caller());
        let read_ahead = match caller.principal_tag() {
            Some(tag) if api == ApiKey::Produce && backend.router.is_rate_limited(caller) => {
                Some(backend.read_ahead.reserve(tag.get(), size).await)
            }
            _ => None,
        };
        let read = self.read_request(in_flight.call(), api, head, size).await;
        let (decoded, memory) =
            read.inspect_err(|error| drop(in_flight.call().finish::<()>(Err(error.clone()))))?;
        let service = &self.session.service;
        if api == ApiKey::Produce && service.handlers.must_close() && service.view.borrow().accepts_writes() {
            return Err(write_failed());
        }
        if api == ApiKey::Produce {
            *self.session.writes_expire_at.locked() = Instant::now() + STRANDED_AFTER;
        }
        // Without the limit, one pause would block changes for good on a connection that is always busy.
        let received_at = self.received_at + self.received_at.elapsed().saturating_sub(DEADLINE_MAX);
        let token = self.sasl.token();
        let request =
            AdmittedRequest { api, head, decoded, in_flight, memory, permit, read_ahead, received_at, token };
        Ok(Box::pin(request.run(self.session.clone())))
    }

    /// Waits for the first byte of a request, and then for the end of the throttle time.
    async fn wait_for_request(&mut self) -> Result<(), Status> {
        let was_empty = poll_immediate(self.input.fill_buf()).await.is_none();
        if was_empty {
            self.session.set_state(ConnectionState::Open);
        }
        loop {
            match timeout(IDLE_TIMEOUT, self.input.fill_buf()).await {
                Ok(Ok([_, ..])) => break,
                Err(_) if !self.session.is_idle() => {}
                Err(_) => {
                    let seconds = IDLE_TIMEOUT.as_secs();
                    return Err(Status::deadline_exceeded(format!(
                        "the client has been idle for {seconds} s"
                    )));
                }
                Ok(_) => return Err(status::cancelled()),
            }
        }
        if was_empty {
            self.received_at = Instant::now();
        }
        self.session.set_state(ConnectionState::Unknown);
        let until = *self.session.throttled_until();
        if until > Instant::now() {
            sleep_until(until).await;
        }
        Ok(())
    }

    /// Waits until `count` further requests may be in flight.
    async fn acquire(&mut self, count: u16) -> Result<OwnedSemaphorePermit, Status> {
        let permits = self.session.permits.clone();
        permits.acquire_many_owned(count.into()).await.map_err(|_| status::cancelled())
    }

    async fn answer_startup(
        &mut self,
        api: ApiKey,
        head: RequestHead,
        body: Bytes,
    ) -> Result<Vec<Bytes>, Status> {
        let started = Instant::now();
        let (version, response) = if api.versions().contains(&head.version) {
            let response = match decode(api, head, body)?.request {
                AnyRequest::SaslHandshake(request) => {
                    AnyResponse::SaslHandshake(self.sasl.handshake(head.version, &request.mechanism))
                }
                AnyRequest::SaslAuthenticate(request) => {
                    AnyResponse::SaslAuthenticate(self.sasl.answer(&request.auth_bytes).await?)
                }
                // The address now belongs to another cluster than in the client's metadata (KIP-1242).
                AnyRequest::ApiVersions(ApiVersionsRequest { cluster_id: Some(expected), .. })
                    if expected != self.session.service.view.borrow().cluster_id =>
                {
                    api_versions(ErrorCode::REBOOTSTRAP_REQUIRED)
                }
                AnyRequest::ApiVersions(request) if is_librdkafka(&request) => {
                    self.session.is_librdkafka.store(true, Ordering::Relaxed);
                    api_versions(ErrorCode::NONE)
                }
                _ => api_versions(ErrorCode::NONE),
            };
            (head.version, response)
        } else {
            // Every client can read version 0, and then retries with a version that we list (KIP-511).
            (0, api_versions(ErrorCode::UNSUPPORTED_VERSION))
        };
        self.session.service.metrics.count_request(api, self.sasl.rejection(), started);
        Ok(response.encode(version, head.correlation_id))
    }

    /// Reads and decodes the `size` bytes that follow the head of an admitted request.
    async fn read_request(
        &mut self,
        call: &Call,
        api: ApiKey,
        head: RequestHead,
        size: usize,
    ) -> Result<(Decoded<AnyRequest>, Memory), Status> {
        call.check_size(size)?;
        let (body, encoded) =
            timeout(DEADLINE_MAX, self.read_counted(call, api, size)).await.map_err(|_| stalled())??;
        // The handler may pass parts of the request on, so these keep the reservation too.
        let encoded = Arc::new(encoded);
        let body = counted(body.into(), encoded.clone());
        let mut decoded = decode(api, head, body.clone())?;
        // Each element has a counterpart in the response.
        let entry_bytes = 2 * ENTRY_BYTES_MAX * decoded.entries;
        let mut entries = call.reserve_request(entry_bytes, false).await.ok();
        if entries.is_none() {
            // The elements must not take memory while they wait for the budget.
            drop(decoded);
            entries = Some(reserve(call, api, entry_bytes).await?);
            decoded = decode(api, head, body)?;
        }
        Ok((decoded, Memory { _encoded: encoded, _entries: entries }))
    }

    /// Reads `size` bytes. The buffer grows when it is full, so that announcing a size reserves little. A client
    /// that has sent about as much before gets the whole buffer at once, so that its records are not copied.
    async fn read_counted(
        &mut self,
        call: &Call,
        api: ApiKey,
        size: usize,
    ) -> Result<(Vec<u8>, Reservation), Status> {
        let (mut body, mut capacity) = (Vec::new(), size.min(BUFFER_BYTES.max(2 * self.largest_bytes)));
        let mut reservation = reserve(call, api, capacity).await?;
        self.extend(&mut body, capacity).await?;
        while capacity < size {
            let growth = size.min(GROWTH_FACTOR * capacity) - capacity;
            reservation.absorb(reserve(call, api, growth).await?);
            capacity += growth;
            self.extend(&mut body, capacity).await?;
        }
        self.largest_bytes = self.largest_bytes.max(size);
        Ok((body, reservation))
    }

    async fn read_startup(&mut self, size: usize) -> Result<Bytes, Status> {
        if size > STARTUP_BYTES_MAX {
            let problem =
                format!("is too large: at most {STARTUP_BYTES_MAX} bytes are allowed for versions and SASL");
            return Err(status::invalid("request", problem));
        }
        let mut body = Vec::new();
        timeout(DEADLINE_MAX, self.extend(&mut body, size)).await.map_err(|_| stalled())??;
        Ok(body.into())
    }

    async fn read_array<const N: usize>(&mut self) -> Result<[u8; N], Status> {
        let mut bytes = [0; N];
        let read = timeout(DEADLINE_MAX, self.input.read_exact(&mut bytes)).await.map_err(|_| stalled())?;
        read.map(|_| bytes).map_err(socket_error)
    }

    /// Reads until `bytes` has `length`.
    async fn extend(&mut self, bytes: &mut Vec<u8>, length: usize) -> Result<(), Status> {
        bytes.reserve_exact(length - bytes.len());
        while bytes.len() < length {
            let missing = length - bytes.len();
            if self.input.read_buf(&mut (&mut *bytes).limit(missing)).await.map_err(socket_error)? == 0 {
                return Err(status::cancelled());
            }
        }
        Ok(())
    }
}

/// Returns the API of a request that can be answered.
fn api_of(head: RequestHead) -> Result<ApiKey, Status> {
    let RequestHead { key, version, .. } = head;
    let api = ApiKey::new(key).filter(|api| *api == ApiKey::ApiVersions || api.versions().contains(&version));
    api.ok_or_else(|| {
        Status::unimplemented(format!(
            "version {version} of API {key} is not supported; the client may use TLS or another protocol"
        ))
    })
}

fn decode(api: ApiKey, head: RequestHead, body: Bytes) -> Result<Decoded<AnyRequest>, Status> {
    AnyRequest::decode(api, head.version, body, REQUEST_ENTRIES_MAX)
        .map_err(|error| status::invalid("request", format!("of the API {} is invalid: {error}", api.name())))
}

fn is_librdkafka(request: &ApiVersionsRequest) -> bool {
    let (name, version) = (&request.client_software_name, &request.client_software_version);
    name.starts_with("confluent-kafka") || name.contains("rdkafka") || version.contains("rdkafka")
}

fn api_versions(error_code: ErrorCode) -> AnyResponse {
    let api_keys = ApiKey::ALL.iter().copied().map(ApiKey::listing).collect();
    // Clients choose the transaction protocol by this feature (KIP-890).
    let name = "transaction.version".to_owned();
    AnyResponse::ApiVersions(ApiVersionsResponse {
        error_code,
        api_keys,
        throttle_time_ms: 0,
        supported_features: vec![SupportedFeature { name: name.clone(), min_version: 1, max_version: 2 }],
        finalized_features_epoch: 1,
        finalized_features: vec![FinalizedFeature { name, max_version_level: 2, min_version_level: 2 }],
    })
}

fn answered(chunks: Vec<Bytes>, permit: OwnedSemaphorePermit) -> PendingReply {
    Box::pin(ready(Reply { chunks: Some(chunks), _permit: permit, _call: None, _memory: None }))
}

fn stalled() -> Status {
    Status::deadline_exceeded(format!("a request stayed incomplete for {} s", DEADLINE_MAX.as_secs()))
}
