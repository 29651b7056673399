//! DNS and HTTP endpoints that record the requests of webhooks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use futures::StreamExt as _;
use futures::future::{BoxFuture, ready};
use tokio::time::{Instant, sleep};
use trunkline_api::v1;
use trunkline_ports::webhooks::{
    Framing, Headers, HttpConnection, HttpRequest, HttpResponse, WebhookFramer, WebhookPorts,
    WebhookTransport,
};
use trunkline_types::MutexExt as _;

type Respond = Arc<dyn Fn(&WebhookCall) -> (Duration, u16) + Send + Sync>;

/// A request that an endpoint has received.
#[derive(Clone, Debug)]
pub struct WebhookCall {
    /// The address of the connection.
    pub address: SocketAddr,
    /// The path and the query.
    pub target: String,
    /// The headers. A token is its audience, subject and principal, separated by spaces.
    pub headers: Headers,
    /// The whole body.
    pub body: Vec<u8>,
    /// The time of its arrival.
    pub at: Instant,
    /// The status and the time of the response. `None` while the request is in flight, and if it was cancelled.
    pub response: Option<(u16, Instant)>,
}

impl WebhookCall {
    /// Returns the ID of the message.
    ///
    /// # Panics
    /// If the message is not in partition 0.
    pub fn id(&self) -> u64 {
        self.headers["trunkline-message-id"].parse().expect("an ID is a number")
    }

    /// Returns whether the endpoint has responded with status 200.
    pub fn is_accepted(&self) -> bool {
        matches!(self.response, Some((200, _)))
    }
}

/// The endpoints at all addresses. They respond with status 200 at once, unless [`Self::respond`] changes that. Clones share
/// their state.
#[derive(Clone, Default)]
pub struct FakeWebhooks(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    names: BTreeMap<String, Vec<IpAddr>>,
    respond: Option<Respond>,
    retry_after: Option<Duration>,
    calls: Vec<WebhookCall>,
}

impl fmt::Debug for FakeWebhooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FakeWebhooks")
    }
}

impl FakeWebhooks {
    /// Returns the ports of a pop server that calls these endpoints. Google's formats have no framing.
    pub fn ports(&self) -> WebhookPorts {
        WebhookPorts { transport: Arc::new(self.clone()), pubsub: Arc::new(self.clone()) }
    }

    /// Sets the addresses of a DNS name.
    ///
    /// # Panics
    /// If one of `addresses` is not an IP address.
    pub fn set_addresses(&self, name: &str, addresses: &[&str]) {
        let addresses = addresses.iter().map(|address| address.parse().expect("an IP address")).collect();
        self.0.locked().names.insert(name.to_owned(), addresses);
    }

    /// Sets the function that returns the delay and the status of each response.
    pub fn respond(&self, respond: impl Fn(&WebhookCall) -> (Duration, u16) + Send + Sync + 'static) {
        self.0.locked().respond = Some(Arc::new(respond));
    }

    /// Sets the `Retry-After` of all responses.
    pub fn set_retry_after(&self, delay: Duration) {
        self.0.locked().retry_after = Some(delay);
    }

    /// Returns all requests, in the order of their arrival.
    pub fn calls(&self) -> Vec<WebhookCall> {
        self.0.locked().calls.clone()
    }

    /// Returns the IDs in the requests that got status 200, in the order of their arrival.
    pub fn accepted(&self) -> Vec<u64> {
        self.0.locked().calls.iter().filter(|call| call.is_accepted()).map(WebhookCall::id).collect()
    }

    /// Records a request. Returns its index, and the delay and the status of its response.
    fn receive(&self, call: WebhookCall) -> (usize, Duration, u16) {
        let mut state = self.0.locked();
        let (delay, status) = state.respond.as_ref().map_or((Duration::ZERO, 200), |respond| respond(&call));
        state.calls.push(call);
        (state.calls.len() - 1, delay, status)
    }
}

impl WebhookTransport for FakeWebhooks {
    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        let found = self.0.locked().names.get(&name).cloned();
        Box::pin(ready(found.ok_or_else(|| io::Error::other("there is no such name"))))
    }

    fn connect(
        &self,
        address: SocketAddr,
        _tls_host: Option<String>,
    ) -> BoxFuture<'static, io::Result<Box<dyn HttpConnection>>> {
        let connection: Box<dyn HttpConnection> = Box::new(Connection { endpoints: self.clone(), address });
        Box::pin(ready(Ok(connection)))
    }

    fn token(&self, audience: &str, subject: &str, principal: Option<&str>) -> io::Result<String> {
        Ok(format!("{audience} {subject} {}", principal.unwrap_or("-")))
    }
}

impl WebhookFramer for FakeWebhooks {
    fn frame(&self, _: v1::WebhookFormat, _: &str, _: &v1::ReceivedMessage, _: Option<u32>) -> Framing {
        Framing::default()
    }
}

#[derive(Debug)]
struct Connection {
    endpoints: FakeWebhooks,
    address: SocketAddr,
}

impl HttpConnection for Connection {
    fn post(self: Box<Self>, request: HttpRequest) -> BoxFuture<'static, io::Result<HttpResponse>> {
        Box::pin(serve(*self, request))
    }
}

async fn serve(connection: Connection, request: HttpRequest) -> io::Result<HttpResponse> {
    let HttpRequest { target, headers, body: mut chunks } = request;
    let mut body = Vec::new();
    while let Some(chunk) = chunks.next().await {
        body.extend_from_slice(&chunk?);
    }
    let call = WebhookCall {
        address: connection.address,
        target,
        headers,
        body,
        at: Instant::now(),
        response: None,
    };
    let (index, delay, status) = connection.endpoints.receive(call);
    sleep(delay).await;
    connection.endpoints.0.locked().calls[index].response = Some((status, Instant::now()));
    let retry_after = connection.endpoints.0.locked().retry_after;
    Ok(HttpResponse { status, retry_after, connection: Some(Box::new(connection)) })
}
