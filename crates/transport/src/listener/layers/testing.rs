//! Requests for the tests of the layers.

use std::future::ready;
use std::sync::Arc;

use tower::{Service, service_fn};
use trunkline_api::Status;
use trunkline_runtime::OsProcess;

use crate::listener::connections::{AcceptedConnection, Connections, InFlight};
use crate::listener::limits::{ClientLimits, ClientOptions};
use crate::listener::peer::Peer;
use crate::listener::request::Request;

/// Returns a connection to a new listener, which is for clients if `options` is set.
pub(super) async fn connection(options: Option<ClientOptions>) -> Arc<AcceptedConnection> {
    let connections = Connections::new(OsProcess::new(|_| ()).process(), options.map(ClientLimits::new));
    let connection = connections.admit(None).await.expect("connections are unlimited").connection.clone();
    connection.set_peer(Peer::default());
    connection
}

/// Returns a unary request.
pub(super) fn request(
    connection: &Arc<AcceptedConnection>,
    path: &str,
    headers: &[(&str, &str)],
) -> Request<()> {
    let head =
        headers.iter().fold(http::Request::post(path), |head, (name, value)| head.header(*name, *value));
    let (in_flight, _) = InFlight::start(connection.clone(), path);
    Request::new(head.body(()).expect("the head is valid").into_parts().0, in_flight, true, ())
}

/// Returns a service that responds with its request, so that a test sees what a layer has passed on.
pub(super) fn echo() -> impl Service<Request<()>, Response = Request<()>, Error = Status> {
    service_fn(|request| ready(Ok(request)))
}
