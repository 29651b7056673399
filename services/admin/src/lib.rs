//! The admin service: the calls with which an operator inspects and changes a cluster. Every process serves it.
//!
//! It has no state of its own. It queries the nodes, and forwards changes to the voters of group 0.
//!
//! - `admin_service`: the status, resizing, upgrades, archive locations and scrubbing. `fan_out` queries the nodes, and `change` identifies
//!   new ones.
//! - `recovery`: continues a cluster in its surviving datacenters.
//! - `access_service`: grants, quotas and revocations. `stopped` finds the webhooks that a revocation stops.
//! - `state`: the ports of the handlers, and the kinds of declarations.
//! - `map_voters` and `node_query`: calls to the voters of group 0, and to one node.

mod access_service;
mod admin_service;
mod archive;
mod audit;
mod change;
mod fan_out;
mod map_voters;
mod node_query;
mod recovery;
mod state;
mod stopped;

use std::sync::Arc;

use trunkline_api::status::{self, reason};
use trunkline_ports::services::{AccessService, AdminService};
use trunkline_rpc::{Handler, Router};

pub use self::node_query::{NodeInfo, check_identity, is_in_map, query_node};
pub use self::state::{AdminState, DevControls};

/// Returns the handlers of `AdminService` and `AccessService`.
pub fn router(state: AdminState) -> Router {
    let (may_change_cluster, state) = (state.may_change_cluster, Arc::new(state));
    let router = AdminService::into_router(state.clone()).merge(AccessService::into_router(state));
    if may_change_cluster { router } else { router.map(reject_cluster_change) }
}

/// Replaces the handler of a method that needs the certificate of the message-id role. The error is `UNAVAILABLE`, so that
/// the CLI tries its next address.
fn reject_cluster_change(path: &'static str, handler: Handler) -> Handler {
    if !admin_service::CHANGES.contains(&path) && !access_service::CHANGES.contains(&path) {
        return handler;
    }
    Handler::Unary(Arc::new(|_, _| {
        let message = "this process does not run the message-id role, so its certificate may not change the cluster; \
                       pass the admin address of a message-id process to --admin";
        Box::pin(std::future::ready(Err(status::wrong_address(reason::REFUSED, message))))
    }))
}
