//! Keeps clients away from a datacenter that has been removed from the cluster, or whose addition has not taken
//! effect yet. Such a datacenter has no replicas, so its push and pop servers send clients elsewhere.

use std::future::ready;
use std::sync::Arc;

use trunkline_ports::{Handler, NodeContext, Router};
use trunkline_wire::Status;
use trunkline_wire::status::{self, reason};

/// Returns whether this node's datacenter is part of the placement that counts in its cluster map.
pub fn is_in_service(ctx: &NodeContext) -> bool {
    ctx.map.borrow().datacenter(&ctx.identity.datacenter).is_some()
}

/// Waits until [`is_in_service`] returns `expected`.
pub async fn wait_for_service(ctx: &NodeContext, expected: bool) {
    let mut maps = ctx.map.clone();
    let datacenter = &ctx.identity.datacenter;
    let is_closed = maps.wait_for(|map| map.datacenter(datacenter).is_some() == expected).await.is_err();
    if is_closed {
        std::future::pending::<()>().await;
    }
}

/// Makes every method of `router` reject new calls unless [`is_in_service`]. The error is `UNAVAILABLE` with reason
/// `DRAINING` and `stored = "no"`, so clients fail over.
pub fn reject_when_out_of_service(ctx: &NodeContext, router: Router) -> Router {
    router.map(|_, handler| {
        let ctx = ctx.clone();
        match handler {
            Handler::Unary(inner) => Handler::Unary(Arc::new(move |call, request| {
                if is_in_service(&ctx) { inner(call, request) } else { Box::pin(ready(Err(rejection(&ctx)))) }
            })),
            Handler::Streaming(inner) => Handler::Streaming(Arc::new(move |call, requests, responses| {
                if is_in_service(&ctx) {
                    inner(call, requests, responses)
                } else {
                    Box::pin(ready(Err(rejection(&ctx))))
                }
            })),
        }
    })
}

fn rejection(ctx: &NodeContext) -> Status {
    let message = format!(
        "datacenter {} has been removed from the cluster, or is still being added; use another datacenter",
        ctx.identity.datacenter
    );
    status::not_stored(&status::unavailable(reason::DRAINING, message))
}
