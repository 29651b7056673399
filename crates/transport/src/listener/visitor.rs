//! The access of a web site on an admin listener to that listener's authentication and gRPC methods.

use std::sync::Arc;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tokio::time::Instant;
use tower::{ServiceExt as _, service_fn};
use trunkline_api::{Status, status};
use trunkline_rpc::{CallContext, Handler};

use super::connections::{AcceptedConnection, InFlight};
use super::layers;
use super::request::Request;
use crate::routes::Routes;

/// The connection of a browser to an admin listener.
///
/// A site makes calls through it with the token of its user. They pass through the same layers as gRPC calls, and the
/// audit log records the browser's address. A client certificate of the connection is never used.
#[derive(Clone, Debug)]
pub struct Visitor {
    pub(super) connection: Arc<AcceptedConnection>,
    pub(super) routes: Routes,
}

impl Visitor {
    /// Returns whether calls on this connection need a token. If so, the connection uses TLS.
    pub fn needs_token(&self) -> bool {
        self.connection.peer().is_checked()
    }

    /// Verifies `token`, and returns the name of its principal.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, which the audit log records, or `UNAVAILABLE` if the keys of the token's issuer have not been
    /// fetched yet.
    pub fn authenticate(&self, token: &str) -> Result<String, Status> {
        let head = head("/", Some(token))?;
        Ok(self.connection.peer().authenticate_visitor(&head)?.to_string())
    }

    /// Calls the unary method at `path` of this listener with an encoded request, and returns the encoded response.
    ///
    /// # Errors
    /// The same as for a gRPC call with `token` and the default deadline.
    pub async fn call(&self, token: Option<&str>, path: &str, message: Bytes) -> Result<Bytes, Status> {
        let (in_flight, _) = InFlight::start(self.connection.clone(), path);
        let request = Request::new(head(path, token)?, in_flight, true, (self.routes.find(path), message));
        layers::stack(service_fn(call_handler)).oneshot(request).await
    }
}

async fn call_handler(request: Request<(Result<Handler, Status>, Bytes)>) -> Result<Bytes, Status> {
    let Request { in_flight: _in_flight, record, caller, deadline, trace, body: (handler, message), .. } =
        request;
    let Handler::Unary(handler) = handler? else {
        return Err(Status::unimplemented("a site cannot call a streaming method"));
    };
    if let Some(record) = &record {
        record.set_request(&message);
    }
    let deadline = deadline.unwrap_or_else(Instant::now);
    handler(CallContext { deadline, trace, meter: None, caller }, message).await
}

/// Returns the headers of a call. They have no gRPC content type, so a certificate does not authenticate the call.
fn head(path: &str, token: Option<&str>) -> Result<Parts, Status> {
    let mut builder = http::Request::post(path);
    if let Some(token) = token {
        builder = builder.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = builder.body(()).map_err(|_| status::unauthenticated("the token is malformed"))?;
    Ok(request.into_parts().0)
}
