//! Decides which saved grants, quotas and revocations a restore proposes to add.
//!
//! A backup job can write any policy into a backup. A forged grant would give it access, and a forged revocation would lock
//! out administrators or nodes. A restore therefore adds only a policy that its caller has reviewed.

use std::mem::take;

use trunkline_types::access::{
    AccessPolicy, Grant, Grantee, Permission, PrincipalQuota, Revocation, UNIX_SECONDS_MAX,
};

use crate::cluster::Cluster;
use crate::error::Error;
use crate::location::Location;
use crate::selection::Selection;

/// The parts of a saved access policy that a cluster lacks.
#[derive(Clone, Debug, Default)]
pub struct PolicyPlan {
    /// The value for [`RestoreOptions::policy`](crate::RestoreOptions::policy).
    pub add: AccessPolicy,
    /// Describes each entry of `add`.
    pub added: Vec<String>,
    /// Describes each entry that is left out.
    pub withheld: Vec<String>,
}

/// Compares the policy of `backup`, by default the newest one, with that of `cluster`. Changes nothing.
///
/// The revocations are those of the newest backup. Grants of admin and operate are always withheld. Without `force`, so are
/// the grants that the newest backup lacks, and everything if the backup comes from `cluster`, whose own policy is newer.
///
/// # Errors
/// [`Error::NoBackup`], [`Error::BackupNotFound`], [`Error::Damaged`], [`Error::Cluster`] and [`Error::Store`].
pub async fn plan_policy(
    cluster: &impl Cluster,
    location: &Location,
    backup: Option<u64>,
    force: bool,
) -> Result<PolicyPlan, Error> {
    let selection = Selection::new(location, backup, None, None).await?;
    let (mut add, current) = (selection.policy()?, cluster.policy().await?);
    let newest = newest_policy(location).await?.unwrap_or_else(|| add.clone());
    add.revocations =
        newest.revocations.entries().filter(|entry| !current.revocations.includes(entry)).collect();
    remove_grants(&mut add, |grantee, grant| has_grant(&current, grantee, grant));
    if add.default_quota == current.default_quota {
        add.default_quota = PrincipalQuota::default();
    }
    add.principal_quotas.retain(|name, quota| current.principal_quotas.get(name).copied() != Some(*quota));
    add.prefix_quotas.retain(|prefix, quota| current.prefix_quotas.get(prefix).copied() != Some(*quota));

    let mut withheld = remove_grants(&mut add, |grantee, grant| {
        grant.permission.includes(Permission::Operate) || !(force || has_grant(&newest, grantee, grant))
    });
    if !force && cluster.cluster_id().await? == selection.backup.cluster_id {
        withheld.extend(describe(&take(&mut add)));
    }
    Ok(PolicyPlan { added: describe(&add), add, withheld })
}

/// Returns `None` if the newest backup is damaged, which is a reason to restore an older one.
async fn newest_policy(location: &Location) -> Result<Option<AccessPolicy>, Error> {
    match Selection::new(location, None, None, None).await.and_then(|newest| newest.policy()) {
        Err(Error::Damaged(_)) => Ok(None),
        result => result.map(Some),
    }
}

fn has_grant(policy: &AccessPolicy, grantee: &Grantee, grant: &Grant) -> bool {
    policy.grants.get(grantee).is_some_and(|grants| grants.contains(grant))
}

/// Removes the grants for which `is_removed` is true, and describes them.
fn remove_grants(policy: &mut AccessPolicy, is_removed: impl Fn(&Grantee, &Grant) -> bool) -> Vec<String> {
    let mut removed = Vec::new();
    policy.grants.retain(|grantee, grants| {
        let found = grants.iter().filter(|grant| is_removed(grantee, grant));
        removed.extend(found.map(|grant| describe_grant(grantee, grant)));
        grants.retain(|grant| !is_removed(grantee, grant));
        !grants.is_empty()
    });
    removed
}

fn describe_grant(grantee: &Grantee, Grant { permission, prefix, exact }: &Grant) -> String {
    let wildcard = if *exact { "" } else { "*" };
    format!("the grant of {permission} on {prefix}{wildcard} to {grantee}")
}

/// Returns a phrase for each entry of `policy`.
fn describe(policy: &AccessPolicy) -> Vec<String> {
    // Without `..`, a new part of the policy cannot escape the review.
    let AccessPolicy {
        version: _,
        grants,
        default_quota,
        principal_quotas,
        prefix_quotas,
        revocations,
        kafka_acls: _,
    } = policy;
    let mut entries = Vec::new();
    if *default_quota != PrincipalQuota::default() {
        entries.push(format!("the default quota {}", json(default_quota)));
    }
    for (principal, quota) in principal_quotas {
        entries.push(format!("the quota {} of {principal}", json(quota)));
    }
    for (prefix, quota) in prefix_quotas {
        entries.push(format!("the quota {} on {prefix}*", json(quota)));
    }
    for (grantee, held) in grants {
        entries.extend(held.iter().map(|grant| describe_grant(grantee, grant)));
    }
    let time = |seconds: u64| prost_types::Timestamp {
        seconds: seconds.min(UNIX_SECONDS_MAX).cast_signed(),
        nanos: 0,
    };
    entries.extend(revocations.entries().map(|revocation| match revocation {
        Revocation::Credential(id) => format!("the revocation of the credential {id}"),
        Revocation::Principal(principal, until) => {
            format!("the revocation of the credentials of {principal} that were issued until {}", time(until))
        }
        Revocation::Expired(until) => {
            format!("the revocation of the credentials that expired until {}", time(until))
        }
    }));
    entries
}

fn json(quota: &impl serde::Serialize) -> String {
    serde_json::to_string(quota).expect("a quota is plain data")
}
