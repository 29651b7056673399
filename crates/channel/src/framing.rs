//! gRPC's framing of the messages that a client sends and receives.
//!
//! tonic's codec is not used, because it copies each message into a contiguous buffer in both directions.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming};
use tonic::{Code, Status};
use trunkline_rpc::RawMessage;
use trunkline_rpc::raw_message::{MessageWriter, SHARED_BYTES_MIN};
use trunkline_types::limits::FRAME_BYTES_MAX;

use crate::error::unreachable;

/// A message starts with a compression flag and its length as a big-endian `u32`.
pub const PREFIX_BYTES: usize = 5;
/// Messages that are ready are passed to HTTP/2 together, until they have this size.
pub const BATCH_BYTES: usize = 64 * 1024;

/// Appends `message` to `batch`, uncompressed and with its prefix.
pub fn put_message(batch: &mut MessageWriter, message: RawMessage) {
    let bytes = message.len();
    batch.reserve(PREFIX_BYTES + if bytes < SHARED_BYTES_MIN { bytes } else { 0 });
    batch.put_u8(0);
    // The receiver rejects a message of this size.
    batch.put_u32(u32::try_from(bytes).unwrap_or(u32::MAX));
    batch.append(message);
}

/// The request messages of a call that are not sent yet.
#[derive(Default)]
pub(crate) enum RequestBody {
    Unary(RawMessage),
    Stream(BoxStream<'static, RawMessage>),
    #[default]
    Ended,
}

impl Body for RequestBody {
    type Data = RawMessage;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<RawMessage>, Infallible>>> {
        let (body, mut batch) = (self.get_mut(), MessageWriter::default());
        match std::mem::take(body) {
            Self::Unary(message) => put_message(&mut batch, message),
            Self::Stream(mut messages) => {
                let mut is_open = true;
                while is_open && batch.written() < BATCH_BYTES {
                    match messages.poll_next_unpin(context) {
                        Poll::Ready(Some(message)) => put_message(&mut batch, message),
                        Poll::Ready(None) => is_open = false,
                        Poll::Pending => break,
                    }
                }
                if is_open {
                    *body = Self::Stream(messages);
                }
            }
            Self::Ended => {}
        }
        if batch.written() > 0 {
            Poll::Ready(Some(Ok(Frame::data(batch.finish()))))
        } else if body.is_end_stream() {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Ended)
    }
}

/// Reads the response messages of one call.
#[derive(Debug)]
pub(crate) struct ResponseReader {
    /// `None` after the status `OK`.
    body: Option<Incoming>,
    /// Received bytes that are not yet part of a message.
    unread: Bytes,
    address: Arc<str>,
}

impl ResponseReader {
    /// Starts to read the `response` of the server at `address`. Fails if its headers contain an error.
    pub(crate) fn new(response: http::Response<Incoming>, address: Arc<str>) -> Result<Self, Status> {
        let body = match Status::from_header_map(response.headers()) {
            Some(status) if status.code() == Code::Ok => None,
            Some(error) => return Err(error),
            None if response.status() == StatusCode::OK => Some(response.into_body()),
            None => return Err(http_error(&address, response.status())),
        };
        Ok(Self { body, unread: Bytes::new(), address })
    }

    /// Returns the only message of a unary call, once the call has succeeded.
    pub(crate) async fn unary(&mut self) -> Result<RawMessage, Status> {
        let message = self.next().await?.ok_or_else(|| self.malformed("has no message"))?;
        if self.fill().await? {
            return Err(self.malformed("has several messages"));
        }
        Ok(message)
    }

    /// Returns the messages of a stream, and then its error if it has one.
    pub(crate) fn stream(self) -> BoxStream<'static, Result<RawMessage, Status>> {
        let messages = try_unfold(self, |mut reader| async move {
            let message = reader.next().await?;
            Ok::<_, Status>(message.map(|message| (message, reader)))
        });
        messages.boxed()
    }

    async fn next(&mut self) -> Result<Option<RawMessage>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.read(PREFIX_BYTES).await?;
        if prefix.get_u8() != 0 {
            return Err(self.malformed("is compressed, or is not gRPC"));
        }
        let length = prefix.get_u32() as usize;
        if length > FRAME_BYTES_MAX {
            let message = format!("response is too large: at most {FRAME_BYTES_MAX} bytes are allowed");
            return Err(Status::out_of_range(message));
        }
        self.read(length).await.map(Some)
    }

    async fn read(&mut self, length: usize) -> Result<RawMessage, Status> {
        let mut message = RawMessage::default();
        while message.len() < length {
            if !self.fill().await? {
                return Err(self.malformed("ends in the middle of a message"));
            }
            let count = self.unread.len().min(length - message.len());
            message.push_received(self.unread.split_to(count));
        }
        Ok(message)
    }

    /// Waits for unread bytes. Returns `false` if the call has ended with `OK`.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(body) = &mut self.body else { return Ok(false) };
            let frame = body.frame().await.transpose().map_err(|error| unreachable(&self.address, error))?;
            let status = match frame.map(Frame::into_data) {
                Some(Ok(data)) => {
                    self.unread = data;
                    continue;
                }
                Some(Err(frame)) => frame.trailers_ref().and_then(Status::from_header_map),
                None => None,
            };
            match status {
                Some(status) if status.code() == Code::Ok => self.body = None,
                Some(error) => return Err(error),
                None => {
                    let address = &self.address;
                    return Err(Status::unknown(format!("the response of {address} has no grpc-status")));
                }
            }
        }
        Ok(true)
    }

    fn malformed(&self, problem: &str) -> Status {
        Status::internal(format!("the response of {} {problem}", self.address))
    }
}

/// Converts the HTTP status of a response that is not gRPC, such as a proxy's error page, as gRPC specifies.
fn http_error(address: &str, status: StatusCode) -> Status {
    let code = match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    Status::new(code, format!("{address} responded with HTTP status {status}"))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};
    use http_body_util::StreamBody;
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::duplex;
    use trunkline_cluster::OsProcess;
    use trunkline_rpc::TrafficClass;

    use super::*;
    use crate::connection::Connection;
    use crate::executor::ProcessExecutor;

    /// Calls a server that responds with `data` in frames of one byte, and then with `grpc_status` if there is one.
    async fn call(
        http_status: u16,
        data: &'static [u8],
        grpc_status: Option<&'static str>,
    ) -> Result<Bytes, Status> {
        let (process, (near, far)) = (OsProcess::new(|_| ()).process(), duplex(1 << 16));
        let respond = move |_: http::Request<Incoming>| {
            let mut frames = Vec::from_iter(data.chunks(1).map(|byte| Frame::data(Bytes::from_static(byte))));
            if let Some(status) = grpc_status {
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", HeaderValue::from_static(status));
                frames.push(Frame::trailers(trailers));
            }
            let body = StreamBody::new(futures::stream::iter(frames).map(Ok::<_, Infallible>));
            std::future::ready(http::Response::builder().status(http_status).body(body))
        };
        let server = http2::Builder::new(ProcessExecutor(process.clone()));
        let served = server.serve_connection(TokioIo::new(far), service_fn(respond));
        process.spawn("server", async move { drop(served.await) });
        let connection =
            Connection::over(Box::new(near), "peer".into(), None, &process, TrafficClass::Calls).await?;
        let request = http::Request::post("http://peer/").body(RequestBody::Ended).unwrap();
        let mut response = connection.clone().send(request).await?;
        Ok(response.unary().await?.into_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_complete_response_with_a_status_succeeds() {
        let message: &[u8] = b"\0\0\0\0\x02ok";
        assert_eq!(call(200, message, Some("0")).await.unwrap(), "ok");
        for (http_status, data, grpc_status, code) in [
            (200, message, Some("5"), Code::NotFound),
            (200, message, None, Code::Unknown),
            (200, &message[..6], Some("0"), Code::Internal),
            (200, &message[..3], Some("14"), Code::Unavailable),
            (200, &b""[..], Some("0"), Code::Internal),
            (200, &b"\x01\0\0\0\0"[..], Some("0"), Code::Internal),
            (200, &b"\0\xff\0\0\0"[..], Some("0"), Code::OutOfRange),
            (503, &b"<html>no server is available"[..], None, Code::Unavailable),
        ] {
            assert_eq!(call(http_status, data, grpc_status).await.unwrap_err().code(), code, "{data:?}");
        }
    }
}
