//! The access of a web site on an admin listener to that listener's authentication and gRPC methods.

use std::sync::Arc;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tokio::time::Instant;
use tower::{ServiceExt as _, service_fn};
use trunkline_api::{Status, status};
use trunkline_rpc::{Handler, Limits, RawMessage, Route};

use super::headers::presented;
use super::layers::{self, Arrival, Request};
use crate::admission::{CONSOLE_SIGN_IN, Connection, InFlight};
use crate::routes::Routes;

/// The connection of a browser to an admin listener.
///
/// A site makes calls through it with the token of its user. They pass through the same layers as gRPC calls, and the
/// audit log records the browser's address. A client certificate of the connection is never used.
#[derive(Clone, Debug)]
pub struct Visitor {
    pub(super) connection: Arc<Connection>,
    pub(super) routes: Routes,
}

impl Visitor {
    /// Returns whether calls on this connection need a token. If so, the connection uses TLS.
    pub fn needs_token(&self) -> bool {
        self.connection.peer().is_checked()
    }

    /// Verifies `token`, and returns the name of its principal. The audit log can record its first use as a sign-in.
    ///
    /// # Errors
    /// - `UNAUTHENTICATED`, or `PERMISSION_DENIED` for a principal without grants. The audit log records both.
    /// - `UNAVAILABLE` if the keys of the token's issuer or the access policy have not arrived yet.
    /// - `OVERLOADED` if the principal has too many connections.
    pub fn authenticate(&self, token: &str) -> Result<String, Status> {
        let (head, peer) = (head("/", Some(token))?, self.connection.peer());
        let credential = peer.sign_in(CONSOLE_SIGN_IN, presented(&head))?;
        let caller = peer.caller(Some(&credential), None);
        let authorized = peer.authorize(&credential, CONSOLE_SIGN_IN, &[]);
        authorized.inspect_err(|error| peer.record_denial(&caller, CONSOLE_SIGN_IN, error))?;
        peer.record_sign_in(&caller, CONSOLE_SIGN_IN, &credential);
        self.connection.claim(&caller)?;
        Ok(caller.authentication.to_string())
    }

    /// Calls the unary method at `path` of this listener with an encoded request, and returns the encoded response.
    ///
    /// # Errors
    /// The same as for a gRPC call with `token` and the default deadline.
    pub async fn call(&self, token: Option<&str>, path: &str, message: Bytes) -> Result<Bytes, Status> {
        let route = self.routes.find(path);
        let (limits, is_audited) =
            route.as_ref().map_or((Limits::SHORT, false), |route| (route.limits, route.is_audited()));
        let permissions = route.as_ref().map_or(&[][..], |route| route.permissions);
        let connection = self.connection.clone();
        let arrival = Arrival { connection, limits, permissions, is_audited, body: (route, message) };
        layers::stack(service_fn(call_handler)).oneshot(Request::new(head(path, token)?, true, arrival)).await
    }
}

type Destination = Result<Arc<Route>, Status>;

async fn call_handler(request: Request<(InFlight, (Destination, Bytes))>) -> Result<Bytes, Status> {
    let Request { deadline, trace, body: (in_flight, (route, message)), .. } = request;
    let route = route?;
    let Handler::Unary(handler) = &route.handler else {
        return Err(Status::unimplemented("a site cannot call a streaming method"));
    };
    let message = RawMessage::from(message);
    in_flight.call().set_target(|| route.target(&message));
    let response = handler(in_flight.context(deadline.unwrap_or_else(Instant::now), trace), message).await?;
    Ok(response.into_bytes())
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
