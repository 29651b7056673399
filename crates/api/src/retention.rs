//! The retention that a topic's options select.

use std::time::Duration;

use trunkline_types::limits::RETENTION_AGE_DEFAULT;

use crate::convert::duration::to_std;
use crate::v1::TopicOptions;

impl TopicOptions {
    /// Returns the age at which messages expire, which may be the default. Returns `None` if they are retained forever.
    pub fn expiry_age(&self) -> Option<Duration> {
        (!self.retain_forever).then(|| self.retention_age.and_then(to_std).unwrap_or(RETENTION_AGE_DEFAULT))
    }
}
