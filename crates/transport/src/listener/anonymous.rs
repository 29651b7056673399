//! The plain HTTP requests that a listener for clients answers without a credential.
//!
//! - `GET /` is a health check, for load balancers and containers.
//! - `POST /token` exchanges an assertion for an access token (RFC 7523). Some of Google's clients do this with their key
//!   file. No server can sign a token, so the access token is the assertion itself, which every server can verify.
//! - `GET` returns each [public document](Routes::with_public_document), such as the OpenAPI document.
//!
//! They answer under any host name and to any origin, because they reveal no secret and change nothing.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::convert::identity;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::body::Body;
use trunkline_api::Code;
use trunkline_auth::TOKEN_PATH;
use trunkline_rpc::ResponseMeter as _;
use trunkline_types::MutexExt as _;

use super::headers::forwarded_for;
use crate::admission::{Connection, Peer};
use crate::routes::Routes;

const GRANT_TYPE: &str = "urn:ietf:params:oauth:grant-type:jwt-bearer";
/// The only error of the token endpoint that clients retry.
const UNAVAILABLE: &str = "temporarily_unavailable";
/// An assertion that is signed with a key file has a few kilobytes.
const BODY_BYTES_MAX: usize = 16 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// The token requests of one listener whose bodies are incomplete. They take at most 16 MiB.
const READERS_MAX: usize = 1_024;

/// Answers the anonymous requests of one listener.
pub(super) struct AnonymousEndpoints {
    healthy: Arc<dyn Fn() -> bool + Send + Sync>,
    routes: Routes,
    readers: Readers,
}

/// The endpoint that answers a request.
pub(super) enum Endpoint {
    Health,
    Token,
    /// A public document, with its current content.
    Document(Cow<'static, str>),
}

/// The HTTP status and the body of a token request that has failed.
type Rejection = (StatusCode, Value);

impl AnonymousEndpoints {
    pub(super) fn new(routes: Routes, healthy: Arc<dyn Fn() -> bool + Send + Sync>) -> Self {
        Self { healthy, routes, readers: Readers::default() }
    }

    /// Returns the endpoint of a request, if it has one. A listener that requires TLS has none in plaintext.
    pub(super) fn find(&self, peer: &Peer, head: &Parts) -> Option<Endpoint> {
        match (head.method.as_str(), head.uri.path()) {
            _ if peer.lacks_tls() => None,
            ("POST", TOKEN_PATH) => Some(Endpoint::Token),
            ("GET" | "HEAD", "/") => Some(Endpoint::Health),
            ("GET" | "HEAD", path) => self.routes.public_document(path).map(Endpoint::Document),
            _ => None,
        }
    }

    pub(super) async fn handle(
        self: Arc<Self>,
        endpoint: Endpoint,
        connection: Arc<Connection>,
        head: Parts,
        body: Incoming,
    ) -> Response<Body> {
        let _activity = connection.start_call();
        let (status, content): (StatusCode, Cow<'static, str>) = match endpoint {
            Endpoint::Document(content) => (StatusCode::OK, content),
            Endpoint::Health if (self.healthy)() => (StatusCode::OK, r#"{"status":"SERVING"}"#.into()),
            Endpoint::Health => (StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"NOT_SERVING"}"#.into()),
            Endpoint::Token => {
                let outcome = self.exchange(connection.peer(), &head, body).await;
                let (status, content) = outcome.map_or_else(identity, |token| (StatusCode::OK, token));
                (status, content.to_string().into())
            }
        };
        let content = match content {
            // A constant takes no memory, however many responses are unread.
            Cow::Borrowed(text) => Bytes::from_static(text.as_bytes()),
            Cow::Owned(text) => connection.count(Bytes::from(text)),
        };
        let mut response = Response::new(Body::new(Full::new(content)));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    /// Returns the response to a valid token request (RFC 6749, section 5.1).
    async fn exchange(&self, peer: &Peer, head: &Parts, body: Incoming) -> Result<Value, Rejection> {
        let displaced = self.readers.register();
        let too_slow = || reject(UNAVAILABLE, "the body has not arrived in time; retry");
        let form = tokio::select! {
            biased;
            form = read_body(body) => form?,
            _ = displaced => return Err(too_slow()),
            () = sleep(BODY_TIMEOUT) => return Err(too_slow()),
        };
        let parameter = |wanted: &str| {
            let found = form_urlencoded::parse(&form).find(|(name, _)| name == wanted);
            let missing =
                || reject("invalid_request", &format!("the form in the body has no parameter {wanted}"));
            found.map(|(_, value)| value.into_owned()).ok_or_else(missing)
        };
        if parameter("grant_type")? != GRANT_TYPE {
            return Err(reject("unsupported_grant_type", &format!("grant_type must be {GRANT_TYPE}")));
        }
        let assertion = parameter("assertion")?;
        match peer.verify_assertion(&assertion, forwarded_for(head)) {
            Ok(time_left) => {
                // Some clients take 0 to mean that the token never expires.
                let seconds = time_left.as_secs().max(1);
                Ok(json!({"access_token": assertion, "token_type": "Bearer", "expires_in": seconds}))
            }
            Err(error) if error.code() == Code::Unavailable => Err(reject(UNAVAILABLE, error.message())),
            Err(error) => Err(reject("invalid_grant", error.message())),
        }
    }
}

/// `error` is an error code of RFC 6749, section 5.2.
fn reject(error: &str, description: &str) -> Rejection {
    let status = if error == UNAVAILABLE { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::BAD_REQUEST };
    (status, json!({"error": error, "error_description": description}))
}

/// Reads a body. It copies the frames, because each can keep a whole read buffer of the connection allocated.
async fn read_body(mut body: Incoming) -> Result<Vec<u8>, Rejection> {
    let mut bytes = Vec::with_capacity(BODY_BYTES_MAX);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| reject("invalid_request", "the body is incomplete"))?;
        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > BODY_BYTES_MAX {
            return Err(reject("invalid_request", &format!("the body exceeds {BODY_BYTES_MAX} bytes")));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

/// The requests whose bodies are being read, oldest first.
///
/// At the limit, a new request displaces the oldest. If it were rejected instead, anyone could block the endpoint with
/// bodies that never end.
#[derive(Default)]
struct Readers(Mutex<VecDeque<oneshot::Sender<()>>>);

impl Readers {
    /// Adds a request until the result is dropped. The result resolves if the request is displaced.
    fn register(&self) -> oneshot::Receiver<()> {
        let (sender, displaced) = oneshot::channel();
        let mut readers = self.0.locked();
        readers.retain(|reader| !reader.is_closed());
        if readers.len() == READERS_MAX {
            readers.pop_front();
        }
        readers.push_back(sender);
        displaced
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn only_incomplete_requests_displace_the_oldest() {
        let readers = Readers::default();
        let mut oldest = readers.register();
        (0..2 * READERS_MAX).for_each(|_| drop(readers.register()));
        let mut stalled: Vec<_> = (1..READERS_MAX).map(|_| readers.register()).collect();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Empty));

        stalled.push(readers.register());
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Closed));
        assert!(stalled.iter_mut().all(|reader| reader.try_recv() == Err(TryRecvError::Empty)));
    }
}
