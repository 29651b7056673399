//! Implements `AdminService.FinalizeUpgrade`. Checks all nodes, including those that are not in the cluster map, and
//! forwards the request to a voter of group 0.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_api::{Status, status};
use trunkline_runtime::respond_by;
use trunkline_types::FeatureVersion;
use trunkline_wire::internal::{
    FinalizeUpgradeRequest, FinalizeUpgradeResponse, MapFinalizeUpgradeRequest, map_service,
};

use super::change::{cluster_id, forward};
use super::fan_out::query_nodes;
use super::state::{AdminState, rejected};

/// How long the response waits for this process to receive the new map, so that a following `Status` call shows it.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn finalize(
    state: &AdminState,
    FinalizeUpgradeRequest { feature_version }: FinalizeUpgradeRequest,
    deadline: Instant,
) -> Result<FinalizeUpgradeResponse, Status> {
    let (cluster, target) = (cluster_id(state)?, FeatureVersion(feature_version));
    if target < FeatureVersion::FIRST {
        return Err(status::invalid("feature_version", "must be at least 1"));
    }
    let map = state.map.borrow().clone();
    if target > map.features.active {
        let (nodes, _) = query_nodes(state, &map, |_| true, deadline).await;
        let obstacles = trunkline_health::upgrade_obstacles(&nodes, map.features.required, target);
        if let Some(obstacle) = obstacles.first() {
            return Err(rejected(format!(
                "feature version {target} is not finalized: {obstacle}; `trunkline upgrade status` lists all obstacles"
            )));
        }
    }
    let request = MapFinalizeUpgradeRequest { cluster, feature_version };
    let response = forward(state, map_service::FINALIZE_UPGRADE, &request, deadline).await?;
    let (mut maps, until) = (state.map.clone(), respond_by(deadline).min(Instant::now() + MAP_TIMEOUT));
    let _ = timeout_at(until, maps.wait_for(|map| map.features.active >= target)).await;
    Ok(response)
}
