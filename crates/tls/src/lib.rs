//! TLS for clients and nodes: certificates that reload, and the identity that a certificate states.
//!
//! - [`NodeTls`] holds the certificates of a server process, and [`ClientTls`] those of a client. Both follow changes
//!   of their files through [`Reloading`].
//! - [`PeerCertificate`] is the identity in a certificate: a node with its cluster and roles, or a client.
//! - [`accept`] and [`Connector::connect`] perform the handshake. [`explain_accept`] and [`explain`] describe their
//!   errors.
//!
//! rustls verifies all certificates. Sessions are never resumed, so every connection is checked against the current
//! CAs.

mod client;
mod explain;
mod identity;
mod node;
mod pem;
mod reloading;
mod stream;
#[cfg(test)]
mod tests;

pub use client::{ClientTls, Connector};
pub use explain::{explain, explain_accept, format_time};
pub use identity::{
    Identity, NodeIdentity, NodeRole, PeerCertificate, check_cluster_name, is_reserved_name,
    node_server_name, role_name,
};
pub use node::{NodeFiles, NodeSignature, NodeTls, ServerKind};
pub use pem::{KeyPairFiles, provider};
pub use reloading::{File, FileError, RELOAD_INTERVAL, Reloading};
pub use stream::{ReadAhead, accept};
pub use {rustls, tokio_rustls};
