//! The topics and subscriptions that the caller may see. A listing omits the others without an error.

use std::time::Duration;

use trunkline_api::admin_v1::DescribeCallerResponse;
use trunkline_types::access::{NamePattern, Principal};

/// How long a lookup may take that a command can do without.
pub(super) const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The names that the listings of a caller can contain.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) topics: Vec<NamePattern>,
    /// The topics whose subscriptions are visible.
    pub(super) subscriptions: Vec<NamePattern>,
}

impl View {
    pub(super) fn everything() -> Self {
        Self { topics: vec![NamePattern::default()], subscriptions: vec![NamePattern::default()] }
    }
}

/// Returns `None` for a call without authentication.
pub(super) fn principal_of(caller: &DescribeCallerResponse) -> Option<Principal> {
    let identity_groups = caller.identity_groups.iter().filter_map(|name| name.parse().ok()).collect();
    let principal = Principal::new(caller.principal.parse().ok()?, caller.superuser);
    Some(principal.with_identity_groups(identity_groups))
}

/// Returns whether `patterns` match every name that starts with `prefix`.
pub(super) fn covers(patterns: &[NamePattern], prefix: &str) -> bool {
    patterns.iter().any(|pattern| !pattern.exact && pattern.matches(prefix))
}
