//! The server side of gRPC's message framing.
//!
//! tonic's codec is not used here because it allocates a request before the server can count it, and keeps buffers of
//! the largest message's size for the life of a stream.

use std::io::Read as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _, try_unfold};
use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use trunkline_api::{Code, status};
use trunkline_channel::http2::{BATCH_BYTES, PREFIX_BYTES, put_message};
use trunkline_rpc::budget::counted;
use trunkline_rpc::http_api::HttpRequestBody;
use trunkline_rpc::raw_message::{MessageWriter, SHARED_BYTES_MIN};
use trunkline_rpc::{RawMessage, Reservation, ResponseMeter as _};
use trunkline_types::limits::{DEADLINE_MAX, FRAME_BYTES_MAX};

use crate::admission::{Call, Connection, InFlight};
use crate::bounds::too_large;
use crate::listener::read_ahead;
use crate::listener::request_body::{RequestBody, Responding};

/// Maximum size of the JSON body of a REST request. It leaves room for the largest gRPC message in base64.
const REST_BODY_BYTES_MAX: usize = 14 << 20;
/// A client's message gets a buffer of its announced size once this fraction of it has arrived: one in 16.
const ANNOUNCED_FACTOR_MAX: usize = 16;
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
    is_from_node: bool,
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
        let is_from_node = body.is_from_node();
        let (path, source) = (head.uri.path().into(), Source::Body(body));
        let is_http2 = head.version == http::Version::HTTP_2;
        Self { call, path, is_gzip, is_http2, is_from_node, source, unread: Bytes::new(), latest: None }
    }

    /// Reads the only message of a unary call. Keep the reservation until the handler has returned.
    pub(super) async fn unary(mut self) -> Result<(RawMessage, Option<Reserved>), Status> {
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
    pub(super) fn stream(mut self) -> BoxStream<'static, Result<RawMessage, Status>> {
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

    async fn next(&mut self, is_stream: bool) -> Result<Option<RawMessage>, Status> {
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
        let is_compressed = prefix[0] != 0;
        let may_stall = is_stream && self.unread.len() < length;
        let message = self.read_message(length, is_compressed, is_stream);
        if !may_stall {
            return message.await.map(Some);
        }
        // A stream has no deadline that would free the reservation.
        let stalled = |_| Status::deadline_exceeded("a request message stayed incomplete for 60 s");
        timeout(DEADLINE_MAX, message).await.map_err(stalled)?.map(Some)
    }

    /// Reads the message that follows a prefix.
    async fn read_message(
        &mut self,
        length: usize,
        is_compressed: bool,
        is_stream: bool,
    ) -> Result<RawMessage, Status> {
        // Services limit the messages that they keep from nodes and administrators, so only their transfer is counted here.
        if self.is_from_node && !is_compressed {
            let _reservation = self.call.reserve_request(length, is_stream).await?;
            return self.read_frames(length).await;
        }
        let (mut message, mut reservation) = self.read_counted(length, is_stream).await?;
        if is_compressed {
            message = self.decompress(&message, self.call.limits().message_bytes_max)?;
            drop(reservation);
            // Waiting here would hold the decompressed message without counting it.
            reservation = self.call.reserve_request(message.len(), false).await?;
        }
        if !self.call.is_from_client() {
            return Ok(message.into());
        }
        self.count_decoded(message.into(), reservation, is_stream).await.map(RawMessage::from)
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

    /// Reads a node's message of `length` bytes without copying it. Decoding then gives each payload a buffer of its own.
    async fn read_frames(&mut self, length: usize) -> Result<RawMessage, Status> {
        let mut message = RawMessage::default();
        while message.len() < length {
            self.expect_more().await?;
            let count = self.unread.len().min(length - message.len());
            message.push_received(self.unread.split_to(count));
        }
        Ok(message)
    }

    /// Reads a message of `length` bytes into one buffer.
    async fn read_counted(
        &mut self,
        length: usize,
        may_wait: bool,
    ) -> Result<(Vec<u8>, Reservation), Status> {
        let mut capacity = self.next_capacity(0, length);
        let mut reservation = self.call.reserve_request(capacity, may_wait).await?;
        let mut message = Vec::new();
        self.read(&mut message, capacity).await?;
        while capacity < length {
            self.expect_more().await?;
            let growth = self.next_capacity(capacity, length) - capacity;
            reservation.absorb(self.call.reserve_request(growth, may_wait).await?);
            capacity += growth;
            self.read(&mut message, capacity).await?;
        }
        Ok((message, reservation))
    }

    /// Returns the next size of the buffer for a message of `length` bytes, of which `filled` have been read.
    ///
    /// A client's buffer follows the part that has arrived, so that announcing a size reserves nothing. It takes its final size
    /// early, because growing copies it.
    fn next_capacity(&self, filled: usize, length: usize) -> usize {
        let arrived = filled + self.unread.len();
        if !self.call.is_from_client() || arrived * ANNOUNCED_FACTOR_MAX >= length {
            return length;
        }
        arrived.max(2 * filled)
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

/// Returns a response that consists of `error` only.
pub(super) fn error_response(error: Status) -> http::Response<ResponseBody> {
    with_headers(from_plain(status::fit_in_trailers(error).into_http()))
}

/// Returns a response that sends `messages`, and ends with their first error or with `OK`.
pub(super) fn response(
    in_flight: InFlight,
    responding: Responding,
    messages: BoxStream<'static, Result<RawMessage, Status>>,
) -> http::Response<ResponseBody> {
    let body = Messages { in_flight, _responding: responding, messages: Some(messages), status: None };
    with_headers(http::Response::new(ResponseBody(Content::Messages(Box::new(body)))))
}

/// Wraps a response whose body consists of contiguous bytes.
pub(super) fn from_plain(response: http::Response<Body>) -> http::Response<ResponseBody> {
    response.map(|body| ResponseBody(Content::Plain(body)))
}

/// The reverse of [`from_plain`]. It copies the messages of a gRPC response.
pub(super) fn into_plain(response: http::Response<ResponseBody>) -> http::Response<Body> {
    response.map(|body| match body.0 {
        Content::Plain(body) => body,
        messages @ Content::Messages(_) => {
            Body::new(ResponseBody(messages).map_frame(|frame| frame.map_data(RawMessage::into_bytes)))
        }
    })
}

/// Returns the frame that ends a response with `status`.
pub(super) fn trailers<T>(status: Status) -> Frame<T> {
    let mut trailers = HeaderMap::new();
    if let Err(invalid) = status::fit_in_trailers(status).add_header(&mut trailers) {
        let _ = invalid.add_header(&mut trailers);
    }
    Frame::trailers(trailers)
}

fn with_headers(mut response: http::Response<ResponseBody>) -> http::Response<ResponseBody> {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(ACCEPT_ENCODING.0, HeaderValue::from_static(ACCEPT_ENCODING.1));
    response
}

/// Counts the headers of `response` against the response budget until h2 has encoded them.
///
/// HTTP/2 flow control does not apply to headers, so h2 queues them, errors included, for a client that does not read its
/// socket. The reservation is attached to one header value, which h2 drops after encoding.
pub(super) fn count_head(response: &mut http::Response<ResponseBody>, connection: &Connection) {
    let bytes = QUEUED_STREAM_BYTES + response.headers().values().map(HeaderValue::len).sum::<usize>();
    let Some(reservation) = connection.reserve(bytes) else { return };
    let value = counted(Bytes::from_static(ACCEPT_ENCODING.1.as_bytes()), reservation);
    let mut value = HeaderValue::from_maybe_shared(value).expect("the value is a valid constant");
    // A sensitive value is not kept in the connection's HPACK table.
    value.set_sensitive(true);
    response.headers_mut().insert(ACCEPT_ENCODING.0, value);
}

/// The body of any response of a listener.
pub(super) struct ResponseBody(Content);

enum Content {
    Plain(Body),
    Messages(Box<Messages>),
}

impl hyper::body::Body for ResponseBody {
    type Data = RawMessage;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<RawMessage>, Status>>> {
        match &mut self.get_mut().0 {
            Content::Plain(body) => {
                Pin::new(body).poll_frame(context).map_ok(|frame| frame.map_data(RawMessage::from))
            }
            Content::Messages(messages) => messages.poll_next_frame(context).map(|frame| frame.map(Ok)),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.0, Content::Plain(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Content::Plain(body) => body.size_hint(),
            Content::Messages(_) => SizeHint::default(),
        }
    }
}

/// The messages and the status of a gRPC response.
struct Messages {
    in_flight: InFlight,
    _responding: Responding,
    /// `None` after the last message.
    messages: Option<BoxStream<'static, Result<RawMessage, Status>>>,
    /// Set after the last message, until the trailers are sent.
    status: Option<Status>,
}

impl Messages {
    /// Returns the messages that are ready. They count against the response budget until they are written.
    fn poll_next_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<RawMessage>>> {
        let call = self.in_flight.call();
        let bytes_max = call.limits().message_bytes_max.max(FRAME_BYTES_MAX);
        let (mut batch, mut copied_bytes) = (MessageWriter::default(), 0);
        while batch.written() < BATCH_BYTES
            && let Some(messages) = &mut self.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            let status = match next {
                Some(Ok(mut message)) if message.len() <= bytes_max => {
                    copied_bytes += PREFIX_BYTES;
                    if message.len() < SHARED_BYTES_MIN {
                        copied_bytes += message.len();
                    } else if !message.is_counted() {
                        message = call.meter().count_message(message);
                    }
                    put_message(&mut batch, message);
                    continue;
                }
                Some(Ok(_)) => Status::out_of_range(format!("response {}", too_large(bytes_max))),
                Some(Err(error)) => error,
                None => Status::ok(""),
            };
            if status.code() != Code::Ok {
                call.trace_outcome(Err(&status));
            }
            (self.messages, self.status) = (None, Some(status));
        }
        if batch.written() > 0 {
            let data = match call.meter().reserve(copied_bytes) {
                Some(reservation) => batch.finish().holding(reservation),
                None => batch.finish(),
            };
            return Poll::Ready(Some(Frame::data(data)));
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(trailers))
    }
}
