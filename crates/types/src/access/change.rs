//! Changes of the access policy, and the limits that a policy must satisfy.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    AccessPolicy, Grant, Grantee, IssuedCredential, KafkaAcl, PrefixQuota, Principal, PrincipalName,
    PrincipalQuota, Revocation, TopicPrefix, UNIX_SECONDS_MAX,
};
use crate::limits::{
    GRANTS_MAX, PEER_NUMBER_MAX, POLICY_BYTES_MAX, PRODUCERS_PER_PRINCIPAL_MAX, QUOTAS_MAX,
    RETENTION_AGE_MAX, RETENTION_AGE_MIN, RETENTION_BYTES_MAX, RETENTION_BYTES_MIN, REVOCATIONS_MAX,
};

/// The change of one limit of a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LimitChange<T> {
    /// Leaves the limit as it is.
    #[default]
    Keep,
    /// Removes the limit.
    Unlimited,
    /// Sets the limit.
    Set(T),
}

impl<T: Copy> LimitChange<T> {
    fn is_keep(&self) -> bool {
        matches!(self, Self::Keep)
    }

    fn applied_to(self, limit: Option<T>) -> Option<T> {
        match self {
            Self::Keep => limit,
            Self::Unlimited => None,
            Self::Set(value) => Some(value),
        }
    }
}

/// An idempotent change of an [`AccessPolicy`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum PolicyChange {
    /// Gives the grantee these grants.
    Grant(Grantee, BTreeSet<Grant>),
    /// Removes exactly these grants. Grants on longer or shorter prefixes remain.
    Revoke(Grantee, BTreeSet<Grant>),
    /// Removes all grants of the grantee.
    RevokeAll(Grantee),
    /// Changes a principal's quota. Its first quota starts as a copy of the default quota, so that the limits that
    /// the change does not mention stay in effect.
    SetPrincipalQuota {
        /// `None` for the default quota.
        principal: Option<PrincipalName>,
        /// See [`PrincipalQuota::bytes_per_second`].
        bytes_per_second: LimitChange<NonZeroU64>,
        /// See [`PrincipalQuota::messages_per_second`].
        messages_per_second: LimitChange<NonZeroU64>,
        /// See [`PrincipalQuota::streams`].
        streams: LimitChange<u64>,
        /// See [`PrincipalQuota::producers`]. `Unlimited` restores the default.
        producers: LimitChange<u64>,
        /// See [`PrincipalQuota::transactional_ids`]. `Unlimited` restores the default.
        #[serde(default, skip_serializing_if = "LimitChange::is_keep")]
        transactional_ids: LimitChange<u64>,
        /// See [`PrincipalQuota::transaction_timeout`]. `Unlimited` restores the default.
        #[serde(default, skip_serializing_if = "LimitChange::is_keep")]
        transaction_timeout: LimitChange<Duration>,
    },
    /// Deletes a principal's quota, so that the default quota applies. `None` clears the default quota.
    DeletePrincipalQuota(Option<PrincipalName>),
    /// Changes the quota of a prefix. A quota that is left without a limit is deleted.
    SetPrefixQuota {
        /// The topics to which the quota applies.
        prefix: TopicPrefix,
        /// See [`PrefixQuota::topics`].
        topics: LimitChange<u64>,
        /// See [`PrefixQuota::subscriptions`].
        subscriptions: LimitChange<u64>,
        /// See [`PrefixQuota::retention_age`].
        retention_age: LimitChange<Duration>,
        /// See [`PrefixQuota::retention_bytes`].
        retention_bytes: LimitChange<u64>,
        /// See [`PrefixQuota::stored_bytes`].
        stored_bytes: LimitChange<u64>,
    },
    /// Deletes the quota of a prefix.
    DeletePrefixQuota(TopicPrefix),
    /// Revokes credentials.
    AddRevocation(Revocation),
    /// See [`Revocations::keep`](super::Revocations::keep).
    KeepRevocation(super::CredentialId),
    /// Deletes a revocation, whatever its time. Its credentials are valid again.
    DeleteRevocation(Revocation),
    /// Like `Grant`, and also adds these ACLs. The grants can be empty. Needs feature version 2.
    CreateAcls(Grantee, BTreeSet<Grant>, BTreeSet<KafkaAcl>),
    /// Like `Revoke`, and also removes these ACLs. The grants can be empty. Needs feature version 2.
    DeleteAcls(Grantee, BTreeSet<Grant>, BTreeSet<KafkaAcl>),
}

/// The principal that requests a [`PolicyChange`], and the credential that it has presented.
///
/// The listener that admits the request may have an outdated policy. The voter therefore checks the author again, against
/// the version that it changes. Otherwise a revoked administrator could undo the revocation.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct PolicyAuthor {
    name: PrincipalName,
    is_superuser: bool,
    identity_groups: BTreeSet<Grantee>,
    credential: IssuedCredential,
}

impl PolicyAuthor {
    /// Creates the author of a change that `principal` requests with `credential`.
    pub fn new(principal: &Principal, credential: IssuedCredential) -> Self {
        Self {
            name: principal.name().clone(),
            is_superuser: principal.is_superuser(),
            identity_groups: principal.identity_groups().clone(),
            credential,
        }
    }

    /// Returns whether `policy` makes the author an administrator, and does not revoke its credential.
    pub fn may_change(&self, policy: &AccessPolicy) -> bool {
        let principal = Principal::new(self.name.clone(), self.is_superuser)
            .with_identity_groups(self.identity_groups.clone());
        policy.is_admin(&principal) && !policy.revocations.rejects(&self.name, &self.credential)
    }
}

/// The reason why a policy, or a change of it, is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidPolicy {
    /// The value of a field (first) violates a rule (second).
    #[error("{0} {1}")]
    Value(&'static str, &'static str),
    /// The policy exceeds a maximum number (first) of these items (second).
    #[error("the access policy may have at most {0} {1}; remove grants or quotas that are no longer needed")]
    Full(usize, &'static str),
    /// The policy has more than [`REVOCATIONS_MAX`] revocations.
    #[error(
        "the access policy may have at most {REVOCATIONS_MAX} revocations; see `trunkline revocations delete`"
    )]
    TooManyRevocations,
}

impl PolicyChange {
    /// Checks the values in this change, independently of any policy.
    ///
    /// # Errors
    /// Returns an [`InvalidPolicy`] for the first problem found.
    pub fn validate(&self) -> Result<(), InvalidPolicy> {
        if let Self::Grant(_, grants) | Self::Revoke(_, grants) = self {
            require(!grants.is_empty(), "permissions", "must not be empty")?;
            grants.iter().try_for_each(validate_grant)?;
        }
        let mut policy = AccessPolicy::default();
        policy.apply(self);
        policy.validate()
    }
}

impl AccessPolicy {
    /// Applies `change`. If it has an effect, increases the version and returns `true`. Does not check any limit.
    pub fn apply(&mut self, change: &PolicyChange) -> bool {
        let is_changed = match change {
            PolicyChange::Grant(grantee, grants) => {
                edit_set(&mut self.grants, grantee, |held| held.extend(grants.iter().cloned()))
            }
            PolicyChange::Revoke(grantee, grants) => self.revoke(grantee, grants, &BTreeSet::new()),
            PolicyChange::RevokeAll(grantee) => {
                let had_acls = self.kafka_acls.remove(grantee).is_some();
                self.grants.remove(grantee).is_some() || had_acls
            }
            PolicyChange::CreateAcls(grantee, grants, acls) => {
                let has_new_acls =
                    edit_set(&mut self.kafka_acls, grantee, |held| held.extend(acls.iter().cloned()));
                edit_set(&mut self.grants, grantee, |held| held.extend(grants.iter().cloned()))
                    || has_new_acls
            }
            PolicyChange::DeleteAcls(grantee, grants, acls) => self.revoke(grantee, grants, acls),
            PolicyChange::SetPrincipalQuota {
                principal,
                bytes_per_second,
                messages_per_second,
                streams,
                producers,
                transactional_ids,
                transaction_timeout,
            } => {
                let own = principal.as_ref().and_then(|principal| self.principal_quotas.get(principal));
                let old = own.copied().unwrap_or(self.default_quota);
                let new = PrincipalQuota {
                    bytes_per_second: bytes_per_second.applied_to(old.bytes_per_second),
                    messages_per_second: messages_per_second.applied_to(old.messages_per_second),
                    streams: streams.applied_to(old.streams),
                    producers: producers.applied_to(old.producers),
                    transactional_ids: transactional_ids.applied_to(old.transactional_ids),
                    transaction_timeout: transaction_timeout.applied_to(old.transaction_timeout),
                };
                match principal {
                    Some(principal) => self.principal_quotas.insert(principal.clone(), new) != Some(new),
                    None => std::mem::replace(&mut self.default_quota, new) != new,
                }
            }
            PolicyChange::DeletePrincipalQuota(Some(principal)) => {
                self.principal_quotas.remove(principal).is_some()
            }
            PolicyChange::DeletePrincipalQuota(None) => {
                std::mem::take(&mut self.default_quota) != PrincipalQuota::default()
            }
            PolicyChange::SetPrefixQuota {
                prefix,
                topics,
                subscriptions,
                retention_age,
                retention_bytes,
                stored_bytes,
            } => {
                let old = self.prefix_quotas.remove(prefix).unwrap_or_default();
                let new = PrefixQuota {
                    topics: topics.applied_to(old.topics),
                    subscriptions: subscriptions.applied_to(old.subscriptions),
                    retention_age: retention_age.applied_to(old.retention_age),
                    retention_bytes: retention_bytes.applied_to(old.retention_bytes),
                    stored_bytes: stored_bytes.applied_to(old.stored_bytes),
                };
                if new != PrefixQuota::default() {
                    self.prefix_quotas.insert(prefix.clone(), new);
                }
                new != old
            }
            PolicyChange::DeletePrefixQuota(prefix) => self.prefix_quotas.remove(prefix).is_some(),
            PolicyChange::AddRevocation(revocation) => self.revocations.add(revocation),
            PolicyChange::KeepRevocation(id) => self.revocations.keep(*id),
            PolicyChange::DeleteRevocation(revocation) => self.revocations.remove(revocation),
        };
        self.version += u64::from(is_changed);
        is_changed
    }

    /// Removes `grants` and `acls`, and the ACLs whose name then has no grant. Returns whether that has changed anything.
    fn revoke(&mut self, grantee: &Grantee, grants: &BTreeSet<Grant>, acls: &BTreeSet<KafkaAcl>) -> bool {
        let is_revoked =
            edit_set(&mut self.grants, grantee, |held| held.retain(|grant| !grants.contains(grant)));
        let remaining = self.grants.get(grantee).into_iter().flatten();
        let names = BTreeSet::from_iter(remaining.map(|grant| (grant.prefix.as_str(), grant.exact)));
        let is_kept = |acl: &KafkaAcl| {
            let has_grant = names.contains(&(acl.prefix.as_str(), acl.exact));
            !acls.contains(acl) && (has_grant || acl.resource_type == KafkaAcl::CLUSTER)
        };
        edit_set(&mut self.kafka_acls, grantee, |held| held.retain(is_kept)) || is_revoked
    }

    /// Returns the grants of `grantee` that give one of the `revoked` permissions on some topics of its prefix.
    pub fn overlapping_grants<'a>(
        &'a self,
        grantee: &Grantee,
        revoked: &'a BTreeSet<Grant>,
    ) -> impl Iterator<Item = &'a Grant> + use<'a> {
        let overlaps = |held: &Grant, revoked: &Grant| {
            held.permission.includes(revoked.permission)
                && (held.matches(revoked.prefix.as_str()) || revoked.matches(held.prefix.as_str()))
        };
        let held = self.grants.get(grantee).into_iter().flatten();
        held.filter(move |held| revoked.iter().any(|revoked| overlaps(held, revoked)))
    }

    /// Checks the size of the policy and the values of its entries.
    ///
    /// # Errors
    /// Returns an [`InvalidPolicy`] for the first problem found.
    pub fn validate(&self) -> Result<(), InvalidPolicy> {
        require(self.version <= PEER_NUMBER_MAX, "version", "must be at most 2^48")?;
        self.grants.values().flatten().try_for_each(validate_grant)?;
        for quota in self.principal_quotas.values().chain([&self.default_quota]) {
            let is_valid =
                quota.bytes_per_second.is_none_or(|rate| rate.get() >= PrincipalQuota::BYTES_PER_SECOND_MIN);
            require(is_valid, "bytes_per_second", "must be at least 1024")?;
            let is_valid = quota.producers.is_none_or(|count| count <= PRODUCERS_PER_PRINCIPAL_MAX);
            require(is_valid, "producers", "must be at most 1500000")?;
            require(quota.transactional_ids_max() <= 100_000, "transactional_ids", "must be at most 100000")?;
            let timeouts = Duration::from_secs(1)..=PrincipalQuota::TRANSACTION_TIMEOUT_HIGHEST;
            let is_valid = timeouts.contains(&quota.transaction_timeout_max());
            require(is_valid, "transaction_timeout", "must be from 1 s to 1 h")?;
        }
        for quota in self.prefix_quotas.values() {
            let (ages, sizes) =
                (RETENTION_AGE_MIN..=RETENTION_AGE_MAX, RETENTION_BYTES_MIN..=RETENTION_BYTES_MAX);
            let is_valid = quota.retention_age.is_none_or(|age| ages.contains(&age));
            require(is_valid, "retention_age", "must be from 1 s to 3650 days")?;
            for (field, bytes) in
                [("retention_bytes", quota.retention_bytes), ("stored_bytes", quota.stored_bytes)]
            {
                require(
                    bytes.is_none_or(|bytes| sizes.contains(&bytes)),
                    field,
                    "must be from 1 MiB to 1 PiB",
                )?;
            }
        }
        let is_valid = self.revocations.entries().all(|entry| entry.until() <= Some(UNIX_SECONDS_MAX));
        require(is_valid, "until_seconds", "must be before the year 10000")?;
        if self.revocations.count() > REVOCATIONS_MAX {
            return Err(InvalidPolicy::TooManyRevocations);
        }
        let sizes = [
            (self.grants.values().map(BTreeSet::len).sum(), GRANTS_MAX, "grants"),
            (self.principal_quotas.len() + self.prefix_quotas.len(), QUOTAS_MAX, "quotas"),
            (serde_json::to_vec(self).map_or(usize::MAX, |json| json.len()), POLICY_BYTES_MAX, "bytes"),
        ];
        let exceeded = sizes.into_iter().find(|(size, max, _)| size > max);
        exceeded.map_or(Ok(()), |(_, max, items)| Err(InvalidPolicy::Full(max, items)))
    }
}

/// Calls `edit`, which must either add or remove entries of `grantee`, and returns whether it did.
fn edit_set<T>(
    sets: &mut BTreeMap<Grantee, BTreeSet<T>>,
    grantee: &Grantee,
    edit: impl FnOnce(&mut BTreeSet<T>),
) -> bool {
    let mut set = sets.remove(grantee).unwrap_or_default();
    let count_before = set.len();
    edit(&mut set);
    let is_changed = set.len() != count_before;
    if !set.is_empty() {
        sets.insert(grantee.clone(), set);
    }
    is_changed
}

fn validate_grant(grant: &Grant) -> Result<(), InvalidPolicy> {
    let is_empty = grant.prefix.as_str().is_empty();
    let rule = "must be empty for admin, monitor, backup and operate, which apply to the whole cluster";
    require(is_empty || !grant.permission.is_cluster_wide(), "prefix", rule)?;
    require(!is_empty || !grant.exact, "prefix", "must not be empty in an exact grant")
}

fn require(is_valid: bool, field: &'static str, rule: &'static str) -> Result<(), InvalidPolicy> {
    if is_valid { Ok(()) } else { Err(InvalidPolicy::Value(field, rule)) }
}

#[cfg(test)]
mod tests {
    use super::LimitChange::{Keep, Set, Unlimited};
    use super::*;
    use crate::access::Permission::{self, Admin, Backup, Consume, Push};

    #[test]
    fn acls_end_with_the_last_grant_on_their_name() {
        let (grantee, prefix): (Grantee, TopicPrefix) = ("a".parse().unwrap(), "t".parse().unwrap());
        let grant = |permission| Grant { permission, prefix: prefix.clone(), exact: true };
        let acls = BTreeSet::from([KafkaAcl {
            resource_type: 2,
            prefix: prefix.clone(),
            exact: true,
            operation: 2,
        }]);
        let mut policy = AccessPolicy::default();
        assert!(!serde_json::to_string(&policy).unwrap().contains("kafka"));
        let create = PolicyChange::CreateAcls(grantee.clone(), [grant(Push), grant(Consume)].into(), acls);
        assert!(policy.apply(&create) && !policy.apply(&create));
        for (permission, count) in [(Push, 1), (Consume, 0)] {
            assert!(policy.apply(&PolicyChange::Revoke(grantee.clone(), [grant(permission)].into())));
            assert_eq!(policy.kafka_acls.len(), count);
        }
    }

    fn alice() -> PrincipalName {
        "alice".parse().unwrap()
    }

    fn grantee() -> Grantee {
        "alice".parse().unwrap()
    }

    /// A prefix that starts with `=` stands for an exact name.
    fn grants(grants: &[(Permission, &str)]) -> BTreeSet<Grant> {
        grants
            .iter()
            .map(|&(permission, prefix)| Grant {
                permission,
                prefix: prefix.trim_start_matches('=').parse().unwrap(),
                exact: prefix.starts_with('='),
            })
            .collect()
    }

    fn rate(bytes: u64) -> LimitChange<NonZeroU64> {
        Set(NonZeroU64::new(bytes).unwrap())
    }

    fn traffic(
        principal: Option<PrincipalName>,
        bytes_per_second: LimitChange<NonZeroU64>,
        streams: LimitChange<u64>,
    ) -> PolicyChange {
        PolicyChange::SetPrincipalQuota {
            principal,
            bytes_per_second,
            messages_per_second: Keep,
            streams,
            producers: Keep,
            transactional_ids: Keep,
            transaction_timeout: Keep,
        }
    }

    fn retention(retention_age: LimitChange<Duration>, retention_bytes: LimitChange<u64>) -> PolicyChange {
        let prefix = "a.".parse().unwrap();
        PolicyChange::SetPrefixQuota {
            prefix,
            topics: Keep,
            subscriptions: Keep,
            retention_age,
            retention_bytes,
            stored_bytes: Keep,
        }
    }

    #[test]
    fn changes_are_idempotent_and_reversible() {
        let changes = [
            PolicyChange::Grant(grantee(), grants(&[(Push, "a."), (Push, "=a."), (Consume, "a.")])),
            PolicyChange::Revoke(grantee(), grants(&[(Push, "a."), (Push, "never-granted")])),
            PolicyChange::RevokeAll(grantee()),
            traffic(None, rate(2_048), Keep),
            traffic(Some(alice()), Keep, Keep),
            PolicyChange::DeletePrincipalQuota(Some(alice())),
            PolicyChange::DeletePrincipalQuota(None),
            retention(Keep, Set(1 << 30)),
            retention(Keep, Unlimited),
            retention(Set(Duration::from_secs(60)), Keep),
            PolicyChange::DeletePrefixQuota("a.".parse().unwrap()),
            PolicyChange::AddRevocation(Revocation::Principal(alice(), 7)),
            PolicyChange::DeleteRevocation(Revocation::Principal(alice(), 0)),
        ];
        let mut policy = AccessPolicy::default();
        for change in &changes {
            assert_eq!(change.validate(), Ok(()));
            let decoded = serde_json::from_slice(&serde_json::to_vec(change).unwrap()).unwrap();
            assert_eq!((policy.apply(change), policy.apply(&decoded)), (true, false), "{change:?}");
        }
        assert_eq!(policy, AccessPolicy { version: changes.len() as u64, ..AccessPolicy::default() });
    }

    #[test]
    fn first_quota_keeps_the_default_limits() {
        let mut policy = AccessPolicy::default();
        policy.apply(&traffic(None, rate(2_048), Set(1)));
        policy.apply(&traffic(Some(alice()), Keep, Set(5)));
        assert_eq!(
            policy.principal_quotas[&alice()],
            PrincipalQuota { streams: Some(5), ..policy.default_quota }
        );
        policy.apply(&traffic(Some(alice()), Unlimited, Unlimited));
        assert_eq!(policy.principal_quotas[&alice()], PrincipalQuota::default());
    }

    #[test]
    fn overlapping_grants_are_broader_or_narrower() {
        let overlapping = [(Push, "a"), (Push, "a.b.c"), (Push, "=a.b"), (Admin, "")];
        let mut policy = AccessPolicy::default();
        policy.apply(&PolicyChange::Grant(grantee(), grants(&overlapping)));
        policy
            .apply(&PolicyChange::Grant(grantee(), grants(&[(Push, "a.c"), (Push, "=a"), (Consume, "a.b")])));
        let revoked = grants(&[(Push, "a.b")]);
        let found: BTreeSet<_> = policy.overlapping_grants(&grantee(), &revoked).cloned().collect();
        assert_eq!(found, grants(&overlapping));
    }

    #[test]
    fn invalid_changes_name_the_field() {
        for (change, field) in [
            (PolicyChange::Grant(grantee(), grants(&[])), "permissions"),
            (PolicyChange::Grant(grantee(), grants(&[(Admin, "a.")])), "prefix"),
            (PolicyChange::Revoke(grantee(), grants(&[(Admin, "a.")])), "prefix"),
            (PolicyChange::Grant(grantee(), grants(&[(Backup, "=a")])), "prefix"),
            (PolicyChange::Grant(grantee(), grants(&[(Push, "=")])), "prefix"),
            (traffic(None, rate(1_023), Keep), "bytes_per_second"),
            (traffic(Some(alice()), rate(1_023), Keep), "bytes_per_second"),
            (retention(Set(Duration::from_millis(999)), Keep), "retention_age"),
            (retention(Keep, Set(RETENTION_BYTES_MAX + 1)), "retention_bytes"),
            (PolicyChange::AddRevocation(Revocation::Expired(u64::MAX)), "until_seconds"),
        ] {
            assert!(
                matches!(change.validate(), Err(InvalidPolicy::Value(found, _)) if found == field),
                "{change:?}"
            );
        }
    }

    #[test]
    fn policy_size_is_limited() {
        let with_grants = |count: usize, name_bytes: usize| {
            let entry = |number| {
                (format!("{number:0name_bytes$}").parse().unwrap(), grants(&[(Consume, "orders.eu.")]))
            };
            AccessPolicy { grants: (0..count).map(entry).collect(), ..AccessPolicy::default() }
        };
        assert_eq!(with_grants(GRANTS_MAX, 64).validate(), Ok(()));
        assert_eq!(with_grants(GRANTS_MAX + 1, 8).validate(), Err(InvalidPolicy::Full(GRANTS_MAX, "grants")));
        assert_eq!(
            with_grants(GRANTS_MAX, 255).validate(),
            Err(InvalidPolicy::Full(POLICY_BYTES_MAX, "bytes"))
        );
        let entry = |number: usize| (number.to_string().parse().unwrap(), PrincipalQuota::default());
        let policy = AccessPolicy {
            principal_quotas: (0..=QUOTAS_MAX).map(entry).collect(),
            ..AccessPolicy::default()
        };
        assert_eq!(policy.validate(), Err(InvalidPolicy::Full(QUOTAS_MAX, "quotas")));
        let entry = |number: usize| Revocation::Principal(number.to_string().parse().unwrap(), 1);
        let policy = AccessPolicy {
            revocations: (0..=REVOCATIONS_MAX).map(entry).collect(),
            ..AccessPolicy::default()
        };
        assert_eq!(policy.validate(), Err(InvalidPolicy::TooManyRevocations));
    }
}
