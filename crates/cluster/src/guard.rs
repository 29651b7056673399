//! The checks that precede every call of a public method, whichever protocol the client uses.

use std::sync::Arc;

use tokio::sync::watch;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_rpc::{Caller, Guard};
use trunkline_types::access::Permission;
use trunkline_types::{ClusterMap, DatacenterName, TopicName};

use crate::access::Authorizer;

/// The [`Guard`] of a push or pop server.
#[derive(Debug)]
pub struct ClientGuard {
    map: watch::Receiver<Arc<ClusterMap>>,
    datacenter: DatacenterName,
    authorizer: Authorizer,
}

impl ClientGuard {
    /// Creates the guard of a server in `datacenter`. It follows the placement and the policy in `map`.
    pub fn new(map: watch::Receiver<Arc<ClusterMap>>, datacenter: DatacenterName) -> Arc<Self> {
        Arc::new(Self { authorizer: Authorizer::new(map.clone()), map, datacenter })
    }
}

impl Guard for ClientGuard {
    /// Rejects calls in a datacenter that is not [in service](crate::datacenter). The error has reason `DRAINING` and
    /// `stored = "no"`, so clients fail over.
    fn check_available(&self) -> Result<(), Status> {
        if self.map.borrow().datacenter(&self.datacenter).is_some() {
            return Ok(());
        }
        let message = format!(
            "datacenter {} has been removed from the cluster, or is still being added; use another datacenter",
            self.datacenter
        );
        Err(status::not_stored(&status::unavailable(reason::DRAINING, message)))
    }

    fn check_admin(&self, caller: &Caller) -> Result<(), Status> {
        self.authorizer.check_admin(caller)
    }

    fn check_topic(&self, caller: &Caller, permission: Permission, topic: &TopicName) -> Result<(), Status> {
        Ok(self.authorizer.check(caller, permission, topic)?)
    }
}
