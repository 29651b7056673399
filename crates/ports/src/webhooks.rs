//! HTTP requests to the endpoints of webhooks.
//!
//! Name resolution and connecting are separate steps, so that the caller can check the very address that it connects to.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use trunkline_api::v1;

/// The headers of a request, by their names in lower case.
pub type Headers = BTreeMap<String, String>;

/// The dependencies of a pop server that sends webhooks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WebhookPorts {
    /// Reaches the endpoints.
    pub transport: Arc<dyn WebhookTransport>,
    /// Implements the formats of Google Cloud Pub/Sub.
    pub pubsub: Arc<dyn WebhookFramer>,
}

/// Resolves names, opens connections and signs tokens. It has no timeouts, and never uses a proxy.
pub trait WebhookTransport: Debug + Send + Sync {
    /// Returns the addresses of a DNS name, in the order in which to try them. Dropping the future may not stop the lookup.
    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>;

    /// Connects to `address`. With `tls_host`, the connection uses TLS, and the certificate must name that host.
    fn connect(
        &self,
        address: SocketAddr,
        tls_host: Option<String>,
    ) -> BoxFuture<'static, io::Result<Box<dyn HttpConnection>>>;

    /// Returns a JSON Web Token with these `aud`, `sub` and `principal` claims.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    fn token(&self, audience: &str, subject: &str, principal: Option<&str>) -> io::Result<String>;
}

/// An HTTP connection without a request in flight. Dropping it closes it.
pub trait HttpConnection: Debug + Send {
    /// Sends a POST request. Does not follow redirects. Dropping the future closes the connection.
    fn post(self: Box<Self>, request: HttpRequest) -> BoxFuture<'static, io::Result<HttpResponse>>;
}

/// A POST request. `Debug` omits its content, which has secrets.
pub struct HttpRequest {
    /// The path and the query.
    pub target: String,
    /// All headers, including `host` and `content-length`. Those that HTTP does not allow are left out.
    pub headers: Headers,
    /// The body. An error aborts the request.
    pub body: BoxStream<'static, io::Result<Bytes>>,
}

impl Debug for HttpRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpRequest").finish_non_exhaustive()
    }
}

/// The response to a request. Its other headers and its body are discarded, so that no tenant can read a page through a webhook.
#[derive(Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The delay that a valid `Retry-After` header asks for. It can be arbitrarily long.
    pub retry_after: Option<Duration>,
    /// The connection, if it can take another request.
    pub connection: Option<Box<dyn HttpConnection>>,
}

/// Gives a message the form that another API specifies for its webhooks.
pub trait WebhookFramer: Debug + Send + Sync {
    /// Returns the framing of a message for the subscription of `consumer`. `attempt` is the number of the delivery, if the
    /// subscription has a dead-letter policy.
    fn frame(
        &self,
        format: v1::WebhookFormat,
        consumer: &str,
        received: &v1::ReceivedMessage,
        attempt: Option<u32>,
    ) -> Framing;
}

/// The parts of a request that surround a message's payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Framing {
    /// The headers that describe the message.
    pub headers: Headers,
    /// If set, the body is the first text, the payload in base64, and the second text. Otherwise it is the payload.
    pub base64_between: Option<(String, String)>,
}
