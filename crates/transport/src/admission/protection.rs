//! The security settings of a listener.

use std::sync::Arc;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use trunkline_auth::TokenVerifier;
use trunkline_tls::NodeTls;
use trunkline_types::{ClusterMap, Role};

use super::audit::AuditLog;

/// The audit log and the access control of a listener. The default has neither.
#[derive(Clone, Debug, Default)]
pub struct Protection {
    /// Receives the records of administrative calls and denials.
    pub audit: Option<AuditLog>,
    /// Without it, the listener accepts only plaintext, and allows every call.
    pub security: Option<Arc<Security>>,
}

/// The settings with which a listener accepts TLS, and authenticates and authorizes its callers.
#[derive(Clone, Debug)]
pub struct Security {
    /// The listener's certificates, and the CAs that verify the certificates of callers.
    pub tls: NodeTls,
    /// Verifies bearer tokens.
    pub tokens: TokenVerifier,
    /// The callers that may use the listener.
    pub audience: Audience,
    /// Whether plaintext callers may make every call, as during a migration to TLS. Otherwise they may make only
    /// health checks.
    pub allows_plaintext: bool,
    /// Whether the page `/metrics` needs no credential.
    pub anonymous_metrics: bool,
    /// Counts the open plaintext connections that have made a call other than a health check.
    pub plaintext_connections: Gauge,
}

/// The callers that may use a listener.
#[derive(Clone, Debug)]
pub enum Audience {
    /// Other nodes, as far as [`roles::may_call`](crate::roles::may_call) allows. The value is the role of the
    /// listener's own node.
    Nodes(Role),
    /// All principals. The services check their permissions on topics.
    Principals,
    /// The principals that the policy in this cluster map makes administrators.
    Administrators(watch::Receiver<Arc<ClusterMap>>),
}
