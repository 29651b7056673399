//! The server side of gRPC's message framing.
//!
//! tonic's codec is not used here because it allocates a request before the server can count it, and keeps buffers of
//! the largest message's size for the life of a stream.

use std::convert::Infallible;
use std::io::Read as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _, try_unfold};
use http::{HeaderMap, HeaderValue, header};
use hyper::body::Frame;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use trunkline_api::{Code, status};
use trunkline_rpc::budget::counted;
use trunkline_rpc::http_api::HttpRequestBody;
use trunkline_rpc::{Reservation, ResponseMeter as _};
use trunkline_types::limits::{DEADLINE_MAX, FRAME_BYTES_MAX};

use crate::admission::{Call, Connection, InFlight};
use crate::bounds::too_large;
use crate::listener::read_ahead;
use crate::listener::request_body::{RequestBody, Responding};

/// Maximum size of the JSON body of a REST request. It leaves room for the largest gRPC message in base64.
const REST_BODY_BYTES_MAX: usize = 14 << 20;
/// A message starts with a compression flag and its length as a big-endian `u32`.
const PREFIX_BYTES: usize = 5;
/// Response messages that are ready are sent together up to this size. A stream's larger messages are not copied.
const BATCH_BYTES: usize = 64 * 1024;
/// The approximate memory of an HTTP/2 stream whose response is queued, apart from the response's content.
const QUEUED_STREAM_BYTES: usize = 1024;
/// The largest request of an anonymous health check.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 256;
const ACCEPT_ENCODING: (&str, &str) = ("grpc-accept-encoding", "identity,gzip");

/// The reservations for one request message: its encoded size, and the memory that decoding adds.
type Reserved = Arc<[Reservation; 2]>;

/// The origin of a request's bytes.
enum Source {
    Body(RequestBody),
    ReadAhead(mpsc::Receiver<Result<Bytes, Status>>),
    Ended,
}

/// Reads the request messages of one call. Their bytes are counted against the request budget before they are allocated.
pub(super) struct RequestReader {
    call: Call,
    path: Box<str>,
    is_gzip: bool,
    is_http2: bool,
    source: Source,
    /// Received bytes that are not yet part of a message.
    unread: Bytes,
    /// The latest message stays counted until the next one is requested, because its decoded copy is still in use.
    latest: Option<Reserved>,
}

impl RequestReader {
    pub(super) fn new(call: Call, head: &http::request::Parts, body: RequestBody) -> Self {
        let is_gzip = ["grpc-encoding", "content-encoding"]
            .iter()
            .any(|name| head.headers.get(*name).is_some_and(|value| value == "gzip"));
        let (path, source) = (head.uri.path().into(), Source::Body(body));
        let is_http2 = head.version == http::Version::HTTP_2;
        Self { call, path, is_gzip, is_http2, source, unread: Bytes::new(), latest: None }
    }

    /// Reads the only message of a unary call. Keep the reservation until the handler has returned.
    pub(super) async fn unary(mut self) -> Result<(Bytes, Option<Reserved>), Status> {
        let message = self.next(false).await?.ok_or_else(|| status::invalid("request", "is missing"))?;
        if self.fill().await? {
            return Err(status::invalid("request", "has more than one message, but the method is unary"));
        }
        Ok((message, self.latest.take()))
    }

    /// Reads and decompresses a body without gRPC's framing. The reservation covers the bytes that were sent.
    async fn whole_body(&mut self) -> Result<(Vec<u8>, Option<Reservation>), Status> {
        let (mut body, mut reservation) = (Vec::new(), None);
        let incomplete = || Status::cancelled("the body is incomplete");
        while let Source::Body(frames) = &mut self.source
            && let Some(frame) = frames.frame().await
        {
            let data = frame.map_err(|_| incomplete())?.into_data().unwrap_or_default();
            let length = body.len() + data.len();
            if length > REST_BODY_BYTES_MAX {
                return Err(status::invalid("body", too_large(REST_BODY_BYTES_MAX)));
            }
            if length > body.capacity() {
                body.reserve(data.len());
                drop(reservation);
                reservation = Some(self.call.reserve_request(body.capacity(), false).await?);
            }
            body.extend_from_slice(&data);
        }
        if self.is_http2 && matches!(&self.source, Source::Body(frames) if !frames.has_end_stream()) {
            return Err(incomplete());
        }
        self.source = Source::Ended;
        if self.is_gzip && !body.is_empty() {
            body = self.decompress(&body, REST_BODY_BYTES_MAX)?;
        }
        Ok((body, reservation))
    }

    /// Returns the messages of a streaming call. Errors do not claim that nothing was stored, because the handler has
    /// seen the earlier messages.
    pub(super) fn stream(mut self) -> BoxStream<'static, Result<Bytes, Status>> {
        self.start_read_ahead();
        let messages = try_unfold(self, |mut reader| async move {
            let message = reader.next(true).await.map_err(|error| status::maybe_stored(&error))?;
            Ok(message.map(|message| (message, reader)))
        });
        messages.fuse().boxed()
    }

    /// Counts the data that a client sends while the handler is not reading, unless that has already started.
    fn start_read_ahead(&mut self) {
        self.source = match std::mem::replace(&mut self.source, Source::Ended) {
            Source::Body(body) if self.call.is_from_client() => {
                Source::ReadAhead(read_ahead::start(&self.call, body))
            }
            source => source,
        };
    }

    async fn next(&mut self, is_stream: bool) -> Result<Option<Bytes>, Status> {
        self.latest = None;
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = Vec::new();
        self.read(&mut prefix, PREFIX_BYTES).await?;
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        self.call.check_size(length)?;
        if self.call.is_anonymous() && (length > ANONYMOUS_REQUEST_BYTES_MAX || prefix[0] != 0) {
            let problem =
                format!("must be uncompressed and have at most {ANONYMOUS_REQUEST_BYTES_MAX} bytes");
            return Err(status::invalid("request", problem));
        }
        let (mut message, mut reservation) = if is_stream && self.unread.len() < length {
            // A stream has no deadline that would free the reservation.
            let stalled = |_| Status::deadline_exceeded("a request message stayed incomplete for 60 s");
            timeout(DEADLINE_MAX, self.read_counted(length, is_stream)).await.map_err(stalled)??
        } else {
            self.read_counted(length, is_stream).await?
        };
        if prefix[0] != 0 {
            message = self.decompress(&message, self.call.limits().message_bytes_max)?;
            drop(reservation);
            // Waiting here would hold the decompressed message without counting it.
            reservation = self.call.reserve_request(message.len(), false).await?;
        }
        if !self.call.is_from_client() {
            // Services limit the messages that they keep from other nodes, so only the transfer is counted here.
            return Ok(Some(message.into()));
        }
        self.count_decoded(message.into(), reservation, is_stream).await.map(Some)
    }

    /// Adds the memory that decoding a client's message needs to its `reservation`, and attaches both to the message.
    async fn count_decoded(
        &mut self,
        message: Bytes,
        reservation: Reservation,
        is_stream: bool,
    ) -> Result<Bytes, Status> {
        let decoded_bytes = (self.call.limits().check_entries)(&self.path, &message)?;
        let reserved = Arc::new([reservation, self.call.reserve_request(decoded_bytes, is_stream).await?]);
        self.latest = Some(reserved.clone());
        Ok(counted(message, reserved))
    }

    fn decompress(&self, compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Status> {
        if !self.is_gzip {
            let problem = "grpc-encoding is not supported: compress requests with gzip, or not at all";
            return Err(status::not_stored(&Status::unimplemented(problem)));
        }
        let mut message = Vec::new();
        let read = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message);
        read.map_err(|error| status::invalid("request", format!("is not valid gzip: {error}")))?;
        if message.len() > bytes_max {
            return Err(status::invalid("request", too_large(bytes_max)));
        }
        message.shrink_to_fit();
        Ok(message)
    }

    /// Reads a message of `length` bytes. A client's message takes at most twice the memory of the part that has
    /// arrived, so that announcing a size reserves nothing. Nodes and administrators get the whole size at once.
    async fn read_counted(
        &mut self,
        length: usize,
        may_wait: bool,
    ) -> Result<(Vec<u8>, Reservation), Status> {
        let mut capacity = if self.call.is_from_client() { length.min(self.unread.len()) } else { length };
        let mut reservation = self.call.reserve_request(capacity, may_wait).await?;
        let mut message = Vec::new();
        self.read(&mut message, capacity).await?;
        while capacity < length {
            self.expect_more().await?;
            let growth = capacity.max(self.unread.len()).min(length - capacity);
            reservation.absorb(self.call.reserve_request(growth, may_wait).await?);
            capacity += growth;
            self.read(&mut message, capacity).await?;
        }
        Ok((message, reservation))
    }

    /// Extends `bytes` to `length`. It copies, because a slice would keep the connection's whole read buffer allocated.
    async fn read(&mut self, bytes: &mut Vec<u8>, length: usize) -> Result<(), Status> {
        bytes.reserve_exact(length - bytes.len());
        while bytes.len() < length {
            self.expect_more().await?;
            let count = self.unread.len().min(length - bytes.len());
            bytes.extend_from_slice(&self.unread.split_to(count));
        }
        Ok(())
    }

    /// Waits for unread bytes in the middle of a message.
    async fn expect_more(&mut self) -> Result<(), Status> {
        if self.fill().await? {
            Ok(())
        } else {
            Err(Status::cancelled("the request ended in the middle of a message"))
        }
    }

    /// Waits for unread bytes. Returns `false` if the caller has ended or reset its side of the call.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            // An empty slice would keep its frame allocated and counted.
            self.unread = Bytes::new();
            let data = match &mut self.source {
                Source::Body(body) => {
                    body.frame().await.and_then(Result::ok).map(|frame| frame.into_data().unwrap_or_default())
                }
                Source::ReadAhead(frames) => frames.recv().await.transpose()?,
                Source::Ended => return Ok(false),
            };
            match data {
                Some(data) => self.unread = data,
                None => self.source = Source::Ended,
            }
        }
        Ok(true)
    }
}

impl HttpRequestBody for RequestReader {
    fn read_all(&mut self) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            let (body, sent) =
                timeout(DEADLINE_MAX, self.whole_body()).await.map_err(|_| stalled_body())??;
            drop(sent);
            let reservation = self.call.reserve_request(body.capacity(), false).await?;
            Ok(counted(body.into(), reservation))
        })
    }

    fn read_part(&mut self, length: usize) -> BoxFuture<'_, Result<Bytes, Status>> {
        self.start_read_ahead();
        Box::pin(async move {
            let (part, reservation) = timeout(DEADLINE_MAX, self.read_counted(length, true))
                .await
                .map_err(|_| stalled_body())??;
            Ok(counted(part.into(), reservation))
        })
    }
}

fn stalled_body() -> Status {
    status::invalid("body", format!("stayed incomplete for {} s", DEADLINE_MAX.as_secs()))
}

/// Appends `message` to `buffer`, uncompressed and with its prefix.
pub(super) fn put_message(buffer: &mut Vec<u8>, message: &[u8]) {
    buffer.reserve(PREFIX_BYTES + message.len());
    put_prefix(buffer, message);
    buffer.put_slice(message);
}

fn put_prefix(buffer: &mut Vec<u8>, message: &[u8]) {
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(message.len()).expect("messages are limited to a few MiB"));
}

/// Returns a response that consists of `error` only.
pub(super) fn error_response(error: Status) -> http::Response<Body> {
    with_headers(status::fit_in_trailers(error).into_http())
}

/// Returns a response that sends `messages`, and ends with their first error or with `OK`.
///
/// `is_counted` means that every message already counts against the response budget, as those of a stream do.
pub(super) fn response(
    in_flight: InFlight,
    responding: Responding,
    messages: BoxStream<'static, Result<Bytes, Status>>,
    is_counted: bool,
) -> http::Response<Body> {
    let messages = Some(messages);
    let body =
        ResponseBody { in_flight, _responding: responding, messages, is_counted, large: None, status: None };
    with_headers(http::Response::new(Body::new(body)))
}

/// Returns the frame that ends a response with `status`.
pub(super) fn trailers(status: Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    if let Err(invalid) = status::fit_in_trailers(status).add_header(&mut trailers) {
        let _ = invalid.add_header(&mut trailers);
    }
    Frame::trailers(trailers)
}

fn with_headers(mut response: http::Response<Body>) -> http::Response<Body> {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(ACCEPT_ENCODING.0, HeaderValue::from_static(ACCEPT_ENCODING.1));
    response
}

/// Counts the headers of `response` against the response budget until h2 has encoded them.
///
/// HTTP/2 flow control does not apply to headers, so h2 queues them, errors included, for a client that does not read its
/// socket. The reservation is attached to one header value, which h2 drops after encoding.
pub(super) fn count_head(response: &mut http::Response<Body>, connection: &Connection) {
    let bytes = QUEUED_STREAM_BYTES + response.headers().values().map(HeaderValue::len).sum::<usize>();
    let Some(reservation) = connection.reserve(bytes) else { return };
    let value = counted(Bytes::from_static(ACCEPT_ENCODING.1.as_bytes()), reservation);
    let mut value = HeaderValue::from_maybe_shared(value).expect("the value is a valid constant");
    // A sensitive value is not kept in the connection's HPACK table.
    value.set_sensitive(true);
    response.headers_mut().insert(ACCEPT_ENCODING.0, value);
}

struct ResponseBody {
    in_flight: InFlight,
    _responding: Responding,
    /// `None` after the last message.
    messages: Option<BoxStream<'static, Result<Bytes, Status>>>,
    /// Whether the messages carry their own reservations, so that they can be sent as they are.
    is_counted: bool,
    /// A message whose prefix ended the previous frame. It is the next frame.
    large: Option<Bytes>,
    /// Set after the last message, until the trailers are sent.
    status: Option<Status>,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(message) = self.large.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        let bytes_max = self.in_flight.call().limits().message_bytes_max.max(FRAME_BYTES_MAX);
        let mut batch = Vec::new();
        while batch.len() < BATCH_BYTES
            && let Some(messages) = &mut self.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            self.status = Some(match next {
                Some(Ok(message)) if message.len() <= bytes_max => {
                    if self.is_counted && message.len() > BATCH_BYTES {
                        put_prefix(&mut batch, &message);
                        self.large = Some(message);
                        break;
                    }
                    put_message(&mut batch, &message);
                    continue;
                }
                Some(Ok(_)) => Status::out_of_range(format!("response {}", too_large(bytes_max))),
                Some(Err(error)) => error,
                None => Status::ok(""),
            });
            self.messages = None;
            if let Some(error) = self.status.as_ref().filter(|status| status.code() != Code::Ok) {
                self.in_flight.call().trace_outcome(Err(error));
            }
        }
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(self.in_flight.call().meter().count(batch.into())))));
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(|status| Ok(trailers(status))))
    }
}
