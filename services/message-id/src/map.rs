//! The cluster map: the Raft group that stores it, and the changes that an operator can make to it.
//!
//! A [`replacement`] or a [`growth`] takes several versions of the map. The leader of group 0 polls whether the
//! cluster is ready for the next version, and then commits it. It keeps no state of its own, so a new leader
//! resumes from the committed map.

mod group;
pub(crate) mod growth;
pub(crate) mod lost;
mod membership;
pub(crate) mod policy;
pub(crate) mod replacement;

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_ports::NodeContext;
use trunkline_runtime::Shutdown;
use trunkline_types::Replacement;

use self::group::{CommittedMap, PROPOSAL_DEADLINE};
pub(crate) use self::group::{MapGroup, MapMachine};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Advances node replacements and datacenter additions whenever this node leads group 0. Runs until shutdown.
pub(crate) async fn drive(ctx: NodeContext, group: MapGroup, shutdown: Shutdown) {
    let driving = async {
        let (mut committed_map, mut leadership) = (group.watch(), group.raft().leadership());
        loop {
            let is_changing = |map: &CommittedMap| {
                map.as_ref().is_some_and(|map| map.replacing.is_some() || map.is_growing())
            };
            if committed_map.wait_for(is_changing).await.is_err() {
                return;
            }
            if leadership.wait_for(|leadership| leadership.is_leader).await.is_err() {
                return;
            }
            step(&ctx, &group).await;
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = shutdown.stopped() => {}
        () = driving => {}
    }
}

/// Commits the next version of the map if the cluster is ready for it.
async fn step(ctx: &NodeContext, group: &MapGroup) {
    let Some(map) = group.map() else { return };
    let next = match &map.replacing {
        Some(replacement) if replacement::is_prepared(ctx, &map, replacement).await => {
            map.finish_replacement()
        }
        None if map.is_growing() && growth::is_prepared(ctx, &map).await => map.advance_growth(),
        Some(_) | None => None,
    };
    let Some(next) = next else { return };
    match group.commit(&next, Instant::now() + PROPOSAL_DEADLINE).await {
        Ok(true) => match &map.replacing {
            Some(Replacement { old, new, .. }) => {
                tracing::info!(%old, new = %new.id, version = next.version, "a node was replaced");
            }
            None if next.is_growing() => {
                tracing::info!("the new datacenters have copied all data")
            }
            None => {
                tracing::info!(version = next.version, "the new datacenters now count towards durability")
            }
        },
        Ok(false) => {}
        Err(error) => tracing::debug!(%error, "the map proposal failed or its outcome is unknown"),
    }
}
