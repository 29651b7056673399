//! Decides which saved grants, quotas and revocations a restore adds. It must not undo a revocation of which it can know,
//! or give control of the cluster to a backup job, which can write any grant into a backup.

use trunkline_types::access::{AccessPolicy, Grant, Grantee, Permission, Revocations};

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
        saved.revocations = current.revocations.clone();
        if (AccessPolicy { version: current.version, grants: current.grants.clone(), ..saved }) != current {
            withheld.push("the quotas".to_owned());
        }
        return Ok(PolicyPlan { add: None, withheld });
    }
    let newest = newest_policy(location).await?;
    let mut withheld = newest.map(|newest| remove_revoked(&mut saved, &newest)).unwrap_or_default();
    withheld.extend(remove_grants(&mut saved, |_, grant| !grant.permission.includes(Permission::Operate)));
    Ok(PolicyPlan { add: Some(saved), withheld })
}

/// Gives another cluster the revocations of the newest backup, whichever backup `selection` is. The cluster may trust
/// the same keys and identity providers, so a revoked credential could otherwise read the restored messages.
pub(crate) async fn add_revocations(
    cluster: &impl Cluster,
    location: &Location,
    selection: &Selection,
) -> Result<(), Error> {
    if cluster.cluster_id().await? == selection.backup.cluster_id {
        return Ok(());
    }
    let saved = newest_policy(location).await?.map_or_else(|| selection.policy(), Ok)?.revocations;
    let current = cluster.policy().await?.revocations;
    let revocations: Revocations = saved.entries().filter(|entry| !current.includes(entry)).collect();
    if revocations != Revocations::default() {
        cluster.add_policy(&AccessPolicy { revocations, ..AccessPolicy::default() }).await?;
    }
    Ok(())
}

/// Returns `None` if the newest backup is damaged, which is a reason to restore an older one.
async fn newest_policy(location: &Location) -> Result<Option<AccessPolicy>, Error> {
    match Selection::new(location, None, None, None).await.and_then(|newest| newest.policy()) {
        Err(Error::Damaged(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// Removes the grants that `later` does not have from `saved`, and describes them.
fn remove_revoked(saved: &mut AccessPolicy, later: &AccessPolicy) -> Vec<String> {
    remove_grants(saved, |grantee, grant| later.grants.get(grantee).is_some_and(|kept| kept.contains(grant)))
}

/// Removes the grants for which `is_kept` is false, and describes them.
fn remove_grants(saved: &mut AccessPolicy, is_kept: impl Fn(&Grantee, &Grant) -> bool) -> Vec<String> {
    let mut removed = Vec::new();
    saved.grants.retain(|grantee, grants| {
        grants.retain(|grant| {
            if is_kept(grantee, grant) {
                return true;
            }
            let Grant { permission, prefix, exact } = grant;
            let wildcard = if *exact { "" } else { "*" };
            removed.push(format!("the grant of {permission} on {prefix}{wildcard} to {grantee}"));
            false
        });
        !grants.is_empty()
    });
    removed
}
