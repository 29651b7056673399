//! Authentication, authorization, limits and the audit log of a listener, for any protocol.
//!
//! [`Listener::serve_protocol`](crate::Listener::serve_protocol) performs the TLS handshake, and passes each
//! [`Connection`] to the protocol. The protocol then takes these steps, as `listener/layers/admit.rs` and
//! `listener/dispatch.rs` do for gRPC:
//!
//! 1. It obtains a [`Credential`] from the connection's [`Peer`], for each request or once for the connection.
//! 2. It calls [`InFlight::admit`] before it reads the body of a request.
//! 3. It checks the size of the body with [`Call::check_size`], and counts it with [`Call::reserve_request`].
//! 4. It passes [`InFlight::context`] to the handlers of the public API, within [`InFlight::run`]. They check the
//!    permissions on topics and the quotas.
//! 5. It passes the result through [`Call::finish`], and counts the response with the connection's
//!    [`ResponseMeter`](trunkline_rpc::ResponseMeter) until it is written.

mod audit;
mod call;
mod connections;
mod credential;
mod limits;
mod peer;
mod protection;

pub use audit::AuditLog;
pub use call::{Call, CallHead, InFlight};
pub use connections::Connection;
pub(crate) use connections::Connections;
pub use credential::Credential;
pub use limits::{ClientLimits, ClientOptions};
pub(crate) use peer::{METRICS_PAGE, TLS_REQUIRED};
pub use peer::{Peer, Presented};
pub use protection::{Audience, Protection, Security};
