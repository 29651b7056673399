//! Decides which saved grants and quotas a restore adds. It must not undo a revocation of which it can know.

use trunkline_types::access::{AccessPolicy, Grant};

use crate::cluster::Cluster;
use crate::error::Error;
use crate::location::Location;
use crate::manifest::Backup;
use crate::selection::Selection;

/// The effect of a restore on the access policy.
#[derive(Default)]
pub(crate) struct PolicyPlan {
    /// The grants to add and the quotas to set, or `None` to leave the policy alone.
    pub(crate) add: Option<AccessPolicy>,
    /// Describes the saved grants and quotas that the restore leaves out.
    pub(crate) withheld: Vec<String>,
}

/// Compares `saved`, the policy of `backup`, with the latest policy that descends from it.
///
/// That is the cluster's own, if the backup comes from this cluster or if the restore `is_resumed` after it has added
/// the policy. Nothing is added then. Otherwise it is the policy of the newest backup.
pub(crate) async fn plan(
    cluster: &impl Cluster,
    location: &Location,
    backup: &Backup,
    mut saved: AccessPolicy,
    is_resumed: bool,
) -> Result<PolicyPlan, Error> {
    let current = cluster.policy().await?;
    if cluster.cluster_id().await? == backup.cluster_id || (is_resumed && !current.is_initial()) {
        let mut withheld = remove_revoked(&mut saved, &current);
        if (AccessPolicy { version: current.version, grants: current.grants.clone(), ..saved }) != current {
            withheld.push("the quotas".to_owned());
        }
        return Ok(PolicyPlan { add: None, withheld });
    }
    let withheld = match Selection::new(location, None, None, None).await.and_then(|newest| newest.policy()) {
        Ok(newest) => remove_revoked(&mut saved, &newest),
        // Damage to the newest backup is a reason to restore an older one.
        Err(Error::Damaged(_)) => Vec::new(),
        Err(error) => return Err(error),
    };
    Ok(PolicyPlan { add: Some(saved), withheld })
}

/// Removes the grants that `later` does not have from `saved`, and describes them.
fn remove_revoked(saved: &mut AccessPolicy, later: &AccessPolicy) -> Vec<String> {
    let mut revoked = Vec::new();
    saved.grants.retain(|principal, grants| {
        grants.retain(|grant| {
            let is_kept = later.grants.get(principal).is_some_and(|kept| kept.contains(grant));
            if !is_kept {
                let Grant { permission, prefix } = grant;
                revoked.push(format!("the grant of {permission} on {prefix}* to {principal}"));
            }
            is_kept
        });
        !grants.is_empty()
    });
    revoked
}
