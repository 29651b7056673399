//! Whether an upgrade can be finalized.

use trunkline_types::{FeatureState, FeatureVersion};
use trunkline_wire::internal::{GetStatusResponse, NodeStatus, UpgradeStatus};

use crate::summary::{is_running, reports};

/// Returns the newest feature version that a node's binary supports.
pub(crate) fn supported_version(status: &GetStatusResponse) -> FeatureVersion {
    status.feature_versions.unwrap_or_default().supported().max
}

pub(crate) fn status(nodes: &[NodeStatus], FeatureState { active, required }: FeatureState) -> UpgradeStatus {
    let running = reports(nodes).filter(|(node, _)| is_running(node));
    let target = running.map(|(_, status)| supported_version(status)).fold(required, FeatureVersion::max);
    let obstacles = if target > active { upgrade_obstacles(nodes, target) } else { Vec::new() };
    UpgradeStatus { active: active.0, required: required.0, target: target.0, obstacles }
}

/// Describes each of `nodes` that prevents finalizing the feature version `target`.
pub fn upgrade_obstacles(nodes: &[NodeStatus], target: FeatureVersion) -> Vec<String> {
    let obstacle = |(node, status): (&NodeStatus, &GetStatusResponse)| {
        if !is_running(node) {
            return Some(format!("{} does not respond", node.name));
        }
        let supported = supported_version(status);
        (supported < target).then(|| format!("{} supports at most feature version {supported}", node.name))
    };
    reports(nodes).filter_map(obstacle).collect()
}
