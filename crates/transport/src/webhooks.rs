//! The [`WebhookTransport`] of a real process: the system's resolver, TCP, TLS and HTTP/1.1.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};
use std::{io, iter};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use trunkline_auth::WebhookKeys;
use trunkline_channel::Resolver;
use trunkline_ports::webhooks::{HttpConnection, HttpRequest, HttpResponse, WebhookTransport};
use trunkline_rpc::Process;
use trunkline_rpc::process::TaskGuard;
use trunkline_tls::ClientTls;
use trunkline_tls::rustls::ClientConfig;
use trunkline_tls::rustls::pki_types::ServerName;
use trunkline_tls::tokio_rustls::TlsConnector;

/// The size limit of each of a connection's buffers, and therefore of a response's headers.
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// The body of a response is read only so that the connection can be reused. Beyond these limits, it is closed instead.
const DRAIN_BYTES_MAX: usize = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the addresses of an endpoint are used while its lookups are slow. It is short, because an address can change its owner.
const ADDRESSES_KEPT_FOR: Duration = Duration::from_secs(60);

/// Sends the requests of webhooks over TCP.
#[derive(Debug)]
pub struct TcpWebhooks {
    process: Process,
    keys: Arc<WebhookKeys>,
    tls: Option<ClientTls>,
    /// Separate from the resolver of the nodes, so that tenants cannot use up its threads.
    resolver: Resolver,
}

impl TcpWebhooks {
    /// Creates a transport whose connections run in `process`. `tls` has the CAs of the endpoints. Without it, HTTPS fails.
    pub fn new(process: Process, keys: Arc<WebhookKeys>, tls: Option<ClientTls>) -> Self {
        Self { process, keys, tls, resolver: Resolver::new(ADDRESSES_KEPT_FOR) }
    }
}

impl WebhookTransport for TcpWebhooks {
    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        let resolver = self.resolver.clone();
        Box::pin(async move { Ok(resolver.resolve(&name).await?.iter().map(SocketAddr::ip).collect()) })
    }

    fn connect(
        &self,
        address: SocketAddr,
        tls_host: Option<String>,
    ) -> BoxFuture<'static, io::Result<Box<dyn HttpConnection>>> {
        Box::pin(connect(self.process.clone(), self.tls.clone(), address, tls_host))
    }

    fn token(&self, audience: &str, subject: &str, principal: Option<&str>) -> io::Result<String> {
        self.keys.token(audience, subject, principal).map_err(|error| io::Error::other(error.to_string()))
    }
}

async fn connect(
    process: Process,
    tls: Option<ClientTls>,
    address: SocketAddr,
    tls_host: Option<String>,
) -> io::Result<Box<dyn HttpConnection>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let Some(host) = tls_host else { return handshake(process, socket).await };
    let tls = tls.ok_or_else(|| io::Error::other("the server has no CA certificates; set pop.webhook-ca"))?;
    let mut config = ClientConfig::clone(&tls.connector().config());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let socket = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
    handshake(process, socket).await
}

async fn handshake<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    process: Process,
    socket: S,
) -> io::Result<Box<dyn HttpConnection>> {
    let mut builder = Builder::new();
    builder.max_buf_size(BUFFER_BYTES_MAX).title_case_headers(true);
    let (sender, connection) =
        builder.handshake::<_, RequestBody>(TokioIo::new(socket)).await.map_err(flatten)?;
    let task = process.spawn("webhook-connection", async move {
        // The request in flight reports the error.
        let _ = connection.await;
    });
    Ok(Box::new(Http1Connection { process, sender, _task: task.abort_on_drop() }))
}

#[derive(Debug)]
struct Http1Connection {
    process: Process,
    sender: SendRequest<RequestBody>,
    /// Owns the socket.
    _task: TaskGuard,
}

impl HttpConnection for Http1Connection {
    fn post(self: Box<Self>, request: HttpRequest) -> BoxFuture<'static, io::Result<HttpResponse>> {
        Box::pin(exchange(self, request))
    }
}

async fn exchange(mut connection: Box<Http1Connection>, request: HttpRequest) -> io::Result<HttpResponse> {
    let HttpRequest { target, headers, body } = request;
    let mut request = Request::post(target).body(RequestBody(body)).map_err(io::Error::other)?;
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            request.headers_mut().insert(name, value);
        }
    }
    let sender = &mut connection.sender;
    sender.ready().await.map_err(flatten)?;
    let (head, mut body) = sender.send_request(request).await.map_err(flatten)?.into_parts();
    let drain = async move {
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            bytes += frame.ok()?.data_ref().map_or(0, Bytes::len);
            if bytes > DRAIN_BYTES_MAX {
                return None;
            }
        }
        sender.ready().await.ok()
    };
    let is_reusable = timeout(DRAIN_TIMEOUT, drain).await == Ok(Some(()));
    let retry_after = retry_after(&head.headers, connection.process.wall_clock_ms());
    let connection: Box<dyn HttpConnection> = connection;
    Ok(HttpResponse {
        status: head.status.as_u16(),
        retry_after,
        connection: is_reusable.then_some(connection),
    })
}

/// Parses `Retry-After`, which is a number of seconds or a date. A date counts from the response's own `Date` if there is
/// one, because the endpoint's clock may differ from `now_ms`.
fn retry_after(headers: &HeaderMap, now_ms: u64) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
    }
    let date = headers.get(header::DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let now = date.unwrap_or(UNIX_EPOCH + Duration::from_millis(now_ms));
    Some(httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default())
}

struct RequestBody(BoxStream<'static, io::Result<Bytes>>);

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_next_unpin(cx).map_ok(Frame::data)
    }
}

/// Returns an error whose message includes the causes of `error`, which hyper leaves out.
#[allow(clippy::needless_pass_by_value, reason = "map_err passes the error by value")]
fn flatten(error: hyper::Error) -> io::Error {
    let causes = iter::successors(error.source(), |cause| (*cause).source());
    io::Error::other(causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        let (earlier, later) = ("Thu, 01 Jan 1970 00:00:05 GMT", "Thu, 01 Jan 1970 00:01:00 GMT");
        for (value, date, seconds) in [
            ("25", later, Some(25)),
            ("99999999999999999999999", "", Some(u64::MAX)),
            (later, "", Some(50)),
            (later, earlier, Some(55)),
            (earlier, later, Some(0)),
            ("-1", "", None),
            ("", "", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static(value));
            headers.insert(header::DATE, HeaderValue::from_static(date));
            assert_eq!(retry_after(&headers, 10_000), seconds.map(Duration::from_secs), "{value}");
        }
    }
}
