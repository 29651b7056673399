use trunkline_types::{FeatureVersion, SupportedVersions};

use crate::internal;

impl internal::FeatureVersions {
    /// Returns the versions that the node's binary supports.
    pub fn supported(&self) -> SupportedVersions {
        SupportedVersions {
            min: FeatureVersion::from_wire(self.supported_min),
            max: FeatureVersion::from_wire(self.supported_max),
        }
    }
}
