//! The history of the access policy, and of the calls that principals made under it.

use std::collections::BTreeSet;
use std::time::Duration;

use trunkline_types::access::AccessPolicy;

/// The observations of the principals and of their administrator.
#[derive(Clone, Debug, Default)]
pub struct AccessHistory {
    /// The pushes and pops, in the order in which they started. The payload of a push is its index.
    pub calls: Vec<AccessCall>,
    /// The indexes of the pushes whose messages were read at the end of the run.
    pub delivered: BTreeSet<usize>,
    /// The policy version that each committed change returned. The changes are made one at a time.
    pub versions: Vec<u64>,
    /// The policy at the end of the run, after the grants of every guest were revoked.
    pub final_policy: Option<AccessPolicy>,
    /// The condition that did not become true in time after all nodes had recovered, if any.
    pub unmet: Option<String>,
}

/// A principal of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenant {
    /// Has every permission on the topic during the whole run.
    Member,
    /// Has permissions only on other topics.
    Stranger,
    /// Is granted push and consume once, and later loses them.
    Guest(u64),
}

impl Tenant {
    /// Returns the name of the principal.
    pub fn name(self) -> String {
        match self {
            Self::Member => "member".to_owned(),
            Self::Stranger => "stranger".to_owned(),
            Self::Guest(number) => format!("guest-{number}"),
        }
    }
}

/// One push or pop of a principal.
#[derive(Clone, Copy, Debug)]
pub struct AccessCall {
    /// The caller.
    pub tenant: Tenant,
    /// Name of the RPC method.
    pub method: &'static str,
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// When the call started.
    pub sent: Duration,
    /// The server's decision.
    pub decision: Decision,
}

/// A server's decision about a call, as far as the response shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The call succeeded.
    Allowed,
    /// The call failed with `PERMISSION_DENIED`.
    Denied,
    /// The call is in flight, or failed for another reason.
    Unknown,
}
