//! The security settings of a listener.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use trunkline_auth::TokenVerifier;
use trunkline_rpc::Traces;
use trunkline_tls::NodeTls;
use trunkline_types::access::{IssuedCredential, PrincipalName};
use trunkline_types::{ClusterMap, Role};

use super::audit::AuditLog;

/// The audit log and the access control of a listener. The default has neither.
#[derive(Clone, Debug, Default)]
pub struct Protection {
    /// Receives the records of administrative calls and denials.
    pub audit: Option<AuditLog>,
    /// Without it, the listener accepts only plaintext, and allows every call.
    pub security: Option<Arc<Security>>,
    /// The DNS names by which callers that need no credential may request pages and make REST calls. IP addresses and
    /// `localhost` are always allowed.
    pub hosts: Arc<[String]>,
    /// The origins of the web pages that may make HTTP calls to a listener for clients, such as `https://shop.example`.
    /// `*` stands for any origin, but only for callers that need a credential.
    pub origins: Arc<[String]>,
    /// The certificate of the process's pop node, which signs tickets.
    pub ticket_signer: Option<NodeTls>,
    /// Records the spans of calls, including those that the listener rejects. Only a listener for clients needs it.
    pub traces: Traces,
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
    /// Whether the client addresses that a proxy reports to a listener for principals are used.
    pub trusts_forwarded_for: bool,
    /// Counts the open plaintext connections that have made a call other than a health check.
    pub plaintext_connections: Gauge,
}

/// The callers that may use a listener.
#[derive(Clone, Debug)]
pub enum Audience {
    /// Other nodes, as far as [`roles::may_call`](crate::roles::may_call) allows. The value is the role of the
    /// listener's own node.
    Nodes(Role),
    /// The principals that have a method's permission on some topic. The services check the topics.
    Principals(Policies),
    /// The principals to which the policy in this cluster map gives a method's cluster-wide permission. The default is admin.
    Administrators(watch::Receiver<Arc<ClusterMap>>),
}

impl Audience {
    /// Returns whether the listener's access policy revokes a credential of `principal`.
    pub(super) fn is_revoked(&self, principal: &PrincipalName, credential: &IssuedCredential) -> bool {
        let rejects = |map: &ClusterMap| map.policy.revocations.rejects(principal, credential);
        match self {
            // No principal may call these listeners.
            Self::Nodes(_) => false,
            Self::Principals(policies) => policies.newest().is_some_and(|map| rejects(&map)),
            Self::Administrators(map) => rejects(&map.borrow()),
        }
    }
}

/// The cluster maps of the nodes behind a listener for clients, whose newest access policy the listener applies. Clones
/// share the maps.
///
/// A node must be added before its methods are served. Until the first one is, every principal passes the listener.
#[derive(Clone, Debug, Default)]
pub struct Policies(Arc<RwLock<MapsByRole>>);

type MapsByRole = BTreeMap<Role, watch::Receiver<Arc<ClusterMap>>>;

impl Policies {
    /// Makes the listener watch the cluster map of its node with `role`. Replaces an earlier node with that role.
    pub fn add_node(&self, role: Role, map: watch::Receiver<Arc<ClusterMap>>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(role, map);
    }

    pub(super) fn newest(&self) -> Option<Arc<ClusterMap>> {
        let maps = self.0.read().unwrap_or_else(PoisonError::into_inner);
        maps.values().map(|map| map.borrow().clone()).max_by_key(|map| map.policy.version)
    }
}
