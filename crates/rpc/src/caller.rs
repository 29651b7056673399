//! The identity and address of the party that makes a call, and the audit records of its actions.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_types::Role;
use trunkline_types::access::{IssuedCredential, Principal};

use crate::spans::CallTrace;

/// The `tracing` target of audit records.
pub const AUDIT_TARGET: &str = "audit";

/// The party that makes a call.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The result of authenticating the caller.
    pub authentication: Authentication,
    /// The token or certificate of a principal.
    pub credential: Option<IssuedCredential>,
    /// The remote address of the connection. `None` for a call within the process.
    pub address: Option<SocketAddr>,
    /// Set if the caller is a node in the same process, so that messages need no encoding.
    pub is_in_process: bool,
    /// The last address in the `x-forwarded-for` header, if the listener is configured to trust it.
    pub forwarded_for: Option<IpAddr>,
    /// Set for a `Pop`. If two calls have the same value, they came from one client connection, and the client has not
    /// cancelled the first. `None` behind a proxy that does not identify its clients' connections.
    pub connection_id: Option<u64>,
    /// Set for a `Pop` with a timeout that has come through a proxy. The proxy does not report that the client has timed out
    /// once it has the whole response.
    pub may_time_out_unnoticed: bool,
    /// Set by a gateway on the calls that only prepare or complete a client's request. Quotas neither delay nor reject
    /// them. Their messages count toward the principal's rates, but their lookups do not.
    pub is_admitted: bool,
    /// Set by a gateway whose calls outlive the client's connection.
    pub connection: Option<watch::Receiver<ConnectionState>>,
    /// Set by a gateway whose writes wait for a rate quota. Becomes `true` shortly before it must cancel them, which ends the wait.
    pub must_flush: Option<watch::Receiver<bool>>,
    /// When the client's request reached this process, if it came through a listener.
    pub received_at: Option<Instant>,
    /// The audit record of the call. `None` unless every call of its method gets one.
    pub record: Option<Arc<dyn AuditRecord>>,
    /// The trace of the call.
    pub trace: CallTrace,
}

/// The state of a client's connection to a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// The gateway has read all that has arrived, and has found no close.
    Open,
    /// The gateway has unread input, behind which the client may have closed the connection.
    Unknown,
    /// The connection is closed or closing. This state is final.
    Closed,
    /// The listener is closing the connection, and the client presumably waits for its last responses. This state is final.
    Draining,
}

impl ConnectionState {
    /// Returns whether the gateway has stopped reading.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Closed | Self::Draining)
    }
}

/// The audit record of a call in progress.
pub trait AuditRecord: fmt::Debug + Send + Sync {
    /// Adds `fields` such as `topic=orders` to the record's resource, unless it has them.
    fn add(&self, fields: &str);
}

/// The identity that a caller has proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Authentication {
    /// No identity is required, and every call is allowed: the listener accepts plaintext, or the caller is in the
    /// same process.
    Disabled,
    /// The caller has proved no identity, and has no permissions.
    Anonymous,
    /// A client with a valid token or certificate.
    Principal(Arc<Principal>),
    /// A node of this cluster, described by the comma-separated roles of its certificate. It has no permissions on topics.
    Node(Arc<str>),
}

impl Caller {
    /// A caller without an address, whose calls are all allowed.
    pub const UNRESTRICTED: Self = Self::new(Authentication::Disabled);

    /// Creates a caller without an address.
    pub const fn new(authentication: Authentication) -> Self {
        Self {
            authentication,
            credential: None,
            address: None,
            is_in_process: false,
            forwarded_for: None,
            connection_id: None,
            may_time_out_unnoticed: false,
            is_admitted: false,
            connection: None,
            must_flush: None,
            received_at: None,
            record: None,
            trace: CallTrace::NONE,
        }
    }

    /// Returns the principal, if the caller is an authenticated client.
    pub fn principal(&self) -> Option<&Arc<Principal>> {
        match &self.authentication {
            Authentication::Principal(principal) => Some(principal),
            _ => None,
        }
    }

    /// Returns the [tag](Principal::tag) of the principal, which owns the caller's share of a [`Budget`](crate::Budget).
    pub fn principal_tag(&self) -> Option<NonZeroU64> {
        self.principal().map(|principal| principal.tag())
    }

    /// Returns the IP address of the client. Behind a trusted proxy, it is the one that the proxy reports.
    pub fn client_ip(&self) -> Option<IpAddr> {
        self.forwarded_for.or(self.address.map(|address| address.ip()))
    }

    /// Returns whether the caller is a node whose certificate does not name `role`.
    pub fn is_node_without(&self, role: Role) -> bool {
        matches!(&self.authentication, Authentication::Node(roles) if roles.split(',').all(|name| name != role.as_str()))
    }

    /// Adds a resource that the request does not name to the audit record of the call, if it has one. Call this before
    /// the change, because the call can be cancelled at any time. See [`target`](crate::declaration::target).
    pub fn add_to_record(&self, fields: impl FnOnce() -> String) {
        if let Some(record) = &self.record {
            record.add(&fields());
        }
    }

    /// Writes an audit record. `action` is a method such as `TopicService/DeleteTopic`, and `resource` describes its
    /// target. Neither may contain a secret or a payload.
    pub fn audit(&self, action: &str, resource: &str, outcome: Result<(), &Status>) {
        tracing::info!(
            target: AUDIT_TARGET,
            principal = self.authentication.to_string(),
            credential = self.credential.map(|credential| tracing::field::display(credential.id)),
            action,
            resource,
            address = self.address.map(tracing::field::display),
            forwarded_for = self.forwarded_for.map(tracing::field::display),
            outcome = ?outcome.map_or_else(Status::code, |()| trunkline_api::Code::Ok),
            error = outcome.err().map(Status::message),
        );
    }
}

impl fmt::Display for Authentication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disabled | Self::Anonymous => f.write_str("(anonymous)"),
            Self::Principal(principal) => write!(f, "{}", principal.name()),
            Self::Node(node) => write!(f, "(node {node})"),
        }
    }
}
