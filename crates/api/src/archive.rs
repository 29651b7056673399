//! Describes the archive locations of a cluster map in the admin API.

use trunkline_types::ClusterMap;

use crate::admin_v1::{LocationState, LocationSummary};

impl LocationSummary {
    /// Returns the locations of `map`, without errors.
    pub fn all_of(map: &ClusterMap) -> Vec<Self> {
        let summaries = map.archive.iter().map(|(name, location)| {
            let state = match map.any_datacenter(name) {
                None => LocationState::Unused,
                Some(datacenter) if datacenter.lost => LocationState::Lost,
                Some(_) if location.filling => LocationState::Filling,
                Some(_) => LocationState::Complete,
            };
            Self {
                datacenter: name.0.clone(),
                url: location.url.clone(),
                previous_url: location.previous_url.clone().unwrap_or_default(),
                state: state.into(),
                error: String::new(),
            }
        });
        summaries.collect()
    }
}
