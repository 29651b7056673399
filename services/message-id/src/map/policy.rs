//! Reads and changes the access policy.

use tokio::time::Instant;
use trunkline_types::access::{InvalidPolicy, PolicyChange};
use trunkline_wire::internal::{
    AccessGrant, ChangePolicyRequest, ChangePolicyResponse, GetPolicyRequest, GetPolicyResponse,
};

use super::group::{MapGroup, check_cluster};
use crate::error::{InvalidField, MapError};

/// Handles `ChangePolicy`.
pub(crate) async fn change(
    group: &MapGroup,
    request: &ChangePolicyRequest,
    deadline: Instant,
) -> Result<ChangePolicyResponse, MapError> {
    let change: PolicyChange = serde_json::from_slice(&request.change)
        .map_err(|error| InvalidField::new("change", error.to_string()))?;
    change.validate()?;
    check_cluster(&*group.wait_for_map(deadline).await?, request.cluster)?;
    let (policy, changed) = group.change_policy(&change, deadline).await?;
    if changed {
        tracing::info!(version = policy.version, "changed the access policy");
    }
    let overlapping = match &change {
        PolicyChange::Revoke(grantee, revoked) => policy
            .overlapping_grants(grantee, revoked)
            .map(|grant| AccessGrant::new(grantee, grant))
            .collect(),
        _ => Vec::new(),
    };
    Ok(ChangePolicyResponse { policy_version: policy.version, changed, overlapping })
}

/// Handles `GetPolicy`.
pub(crate) async fn get(
    group: &MapGroup,
    request: GetPolicyRequest,
    deadline: Instant,
) -> Result<GetPolicyResponse, MapError> {
    let map = group.confirmed_map(deadline).await?;
    check_cluster(&map, request.cluster)?;
    Ok(GetPolicyResponse {
        policy: serde_json::to_vec(&map.policy).expect("a policy always serializes").into(),
    })
}

impl From<InvalidPolicy> for MapError {
    fn from(invalid: InvalidPolicy) -> Self {
        match invalid {
            InvalidPolicy::Value(field, rule) => InvalidField::new(field, rule).into(),
            InvalidPolicy::Full(..) => Self::NotAllowed(invalid.to_string()),
        }
    }
}
