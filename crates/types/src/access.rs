//! Principals, and the access policy: the grants, quotas and revocations that apply to them.
//!
//! The policy is part of the cluster map, so every node has a copy and decides about a call without asking another
//! node.

mod change;
mod revocation;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::ids::{ProducerId, ProducerOwner};
use crate::limits::{NAME_BYTES_MAX, PRODUCERS_PER_PRINCIPAL_DEFAULT};
use crate::names::{InvalidName, TopicName};

pub use change::{InvalidPolicy, LimitChange, PolicyChange};
pub use revocation::{
    CredentialId, InvalidCredentialId, IssuedCredential, Revocation, Revocations, UNIX_SECONDS_MAX,
};

/// The principal of the probes. Without a grant, it has every permission but `admin` on [`PROBE_TOPIC_PREFIX`], and it may list
/// all subscriptions in order to monitor their lag.
pub const PROBE_PRINCIPAL: &str = "system:probe";
/// The principal of Prometheus. It sees the names of all topics and consumers in the metrics, and has no other permission.
pub const METRICS_PRINCIPAL: &str = "system:metrics";
/// The start of the names of all topics that probes use.
pub const PROBE_TOPIC_PREFIX: &str = "trunkline-probe.";

/// The name of an authenticated client: the subject of its token, or the common name of its certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PrincipalName(String);

/// The error of [`PrincipalName::new`]. The message has no subject, so that the caller can put a field name before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("must be 1 to {NAME_BYTES_MAX} printable ASCII characters, without spaces at the ends")]
pub struct InvalidPrincipalName;

impl PrincipalName {
    /// Validates a name.
    ///
    /// # Errors
    /// Fails unless `name` has 1 to 255 printable ASCII characters, and no space at either end.
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidPrincipalName> {
        let name = name.into();
        let is_printable = name.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        let is_valid = is_printable && name.trim() == name && (1..=NAME_BYTES_MAX).contains(&name.len());
        is_valid.then_some(Self(name)).ok_or(InvalidPrincipalName)
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The start of a topic name. The empty prefix matches every topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TopicPrefix(String);

impl TopicPrefix {
    /// Validates a prefix.
    ///
    /// # Errors
    /// Fails unless `prefix` is empty or a valid topic name.
    pub fn new(prefix: impl Into<String>) -> Result<Self, InvalidName> {
        let prefix = prefix.into();
        if prefix.is_empty() {
            Ok(Self(prefix))
        } else {
            TopicName::new(prefix).map(|name| Self(name.into()))
        }
    }

    /// Returns the prefix as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the name `topic` starts with this prefix.
    pub fn matches(&self, topic: &str) -> bool {
        topic.starts_with(&self.0)
    }
}

impl Borrow<str> for TopicPrefix {
    fn borrow(&self) -> &str {
        &self.0
    }
}

macro_rules! string_conversions {
    ($name:ident, $error:ty) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = $error;

            fn try_from(text: String) -> Result<Self, $error> {
                Self::new(text)
            }
        }

        impl std::str::FromStr for $name {
            type Err = $error;

            fn from_str(text: &str) -> Result<Self, $error> {
                Self::new(text)
            }
        }
    };
}

string_conversions!(PrincipalName, InvalidPrincipalName);
string_conversions!(TopicPrefix, InvalidName);

/// An authenticated client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    name: PrincipalName,
    is_superuser: bool,
    /// SHA-256 of the name.
    digest: [u8; 32],
}

impl Principal {
    /// Creates a principal. A superuser is listed in the setting `auth.superusers`, and needs no grants.
    pub fn new(name: PrincipalName, is_superuser: bool) -> Self {
        Self { digest: Sha256::digest(name.as_str()).into(), name, is_superuser }
    }

    /// Returns the name to which grants and quotas refer.
    pub fn name(&self) -> &PrincipalName {
        &self.name
    }

    /// Returns whether the principal has every permission without a grant.
    pub fn is_superuser(&self) -> bool {
        self.is_superuser
    }

    /// Returns a short hash of the name, which binds ack tokens and client IDs to this principal.
    pub fn tag(&self) -> NonZeroU64 {
        let start = self.digest.first_chunk().expect("a digest has 32 bytes");
        NonZeroU64::new(u64::from_be_bytes(*start)).unwrap_or(NonZeroU64::MIN)
    }

    /// Returns the ID under which the cluster deduplicates this principal's pushes with the producer ID `id`.
    ///
    /// Another principal cannot choose an ID with the same result, so it cannot make this principal's messages look
    /// like duplicates. The result is a [generated](ProducerId::is_generated) ID only if `id` is one, and has this
    /// principal as its [owner](ProducerId::owner).
    pub fn scope_producer(&self, id: ProducerId) -> ProducerId {
        let digest = Sha256::new().chain_update(self.digest).chain_update(id.0).finalize();
        let hash = *digest.first_chunk::<8>().expect("a digest has 32 bytes");
        id.scoped(self.producer_owner(), hash)
    }

    fn producer_owner(&self) -> ProducerOwner {
        ProducerOwner(*self.digest.first_chunk::<4>().expect("a digest has 32 bytes"))
    }
}

/// The only topic that the holder of a ticket may read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketScope {
    /// The name of the topic.
    pub topic: String,
    /// The ID of the topic. A later topic with the same name has another one.
    pub topic_id: u64,
}

/// The right to make a group of calls. The first three apply to topics, and none of them implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Permission {
    /// Push messages, and look up their receipts.
    Push,
    /// Create subscriptions, receive and acknowledge their messages, and read without a subscription.
    Consume,
    /// Create, update and delete topics. Seek, update and delete subscriptions.
    Manage,
    /// Make every call, including those that change grants, quotas and nodes.
    Admin,
    /// Join, describe and delete consumer groups, and use their offsets. Its prefix applies to their names, not to topics.
    Group,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Push => "push",
            Self::Consume => "consume",
            Self::Manage => "manage",
            Self::Admin => "admin",
            Self::Group => "group",
        })
    }
}

/// A permission on all topics, or for [`Permission::Group`] all consumer groups, whose names start with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Grant {
    /// The granted permission.
    pub permission: Permission,
    /// The topics to which it applies. Always empty for [`Permission::Admin`].
    pub prefix: TopicPrefix,
}

/// Limits on one principal's traffic. Each push server and each pop server counts separately. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct PrincipalQuota {
    /// Bytes of payloads, keys and attributes per second. At least [`Self::BYTES_PER_SECOND_MIN`]. A message counts as
    /// at least 100 bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<NonZeroU64>,
    /// Messages per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_per_second: Option<NonZeroU64>,
    /// PushStream and Consume calls that are open at the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub streams: Option<u64>,
    /// Producer IDs that each store remembers, summed over its topics. There is always a limit: `None` means
    /// [`PRODUCERS_PER_PRINCIPAL_DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub producers: Option<u64>,
}

impl PrincipalQuota {
    /// The lowest byte rate that can be set.
    pub const BYTES_PER_SECOND_MIN: u64 = 1_024;
}

/// Limits on the topics whose names start with one prefix. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct PrefixQuota {
    /// The number of topics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topics: Option<u64>,
    /// The number of subscriptions of all these topics together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscriptions: Option<u64>,
    /// The highest `retention_age` and `retain_until_acknowledged` of each topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_age: Option<Duration>,
    /// The highest `retention_bytes` of each topic. It also limits the bytes of each topic's waiting delayed messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_bytes: Option<u64>,
    /// The bytes of one copy of the messages of all these topics together, including waiting delayed messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
}

impl PrefixQuota {
    /// Returns whether the size of the topics decides if they accept a message.
    pub fn limits_storage(&self) -> bool {
        self.retention_bytes.is_some() || self.stored_bytes.is_some()
    }
}

/// All grants, quotas and revocations of a cluster. A call that no grant allows is denied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct AccessPolicy {
    /// Increases with each change of the policy. It is independent of the version of the cluster map.
    pub version: u64,
    /// The grants of each principal that has any.
    pub grants: BTreeMap<PrincipalName, BTreeSet<Grant>>,
    /// The quota of principals that have none of their own.
    pub default_quota: PrincipalQuota,
    /// The quotas of individual principals.
    pub principal_quotas: BTreeMap<PrincipalName, PrincipalQuota>,
    /// The quotas of topic prefixes. A topic counts toward the quota of every prefix that it matches.
    pub prefix_quotas: BTreeMap<TopicPrefix, PrefixQuota>,
    /// The credentials that listeners reject, also those of superusers.
    pub revocations: Revocations,
}

impl AccessPolicy {
    /// Returns whether the policy has never been changed.
    pub fn is_initial(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether `principal` has `permission` on the topic named `topic`. For [`Permission::Group`], that is the
    /// name of a consumer group.
    pub fn allows(&self, principal: &Principal, permission: Permission, topic: &str) -> bool {
        self.scopes(principal).any(|(granted, prefix)| {
            granted == Permission::Admin || (granted == permission && topic.starts_with(prefix))
        })
    }

    /// Returns whether `principal` is a cluster administrator.
    pub fn is_admin(&self, principal: &Principal) -> bool {
        self.allows(principal, Permission::Admin, "")
    }

    /// Returns whether `principal` has any permission on any topic.
    pub fn has_permissions(&self, principal: &Principal) -> bool {
        self.scopes(principal).next().is_some()
    }

    /// Returns whether `principal` has one of `permissions` on some topic. An empty list stands for any permission.
    pub fn allows_somewhere(&self, principal: &Principal, permissions: &[Permission]) -> bool {
        self.scopes(principal).any(|(granted, _)| {
            permissions.is_empty() || granted == Permission::Admin || permissions.contains(&granted)
        })
    }

    /// Returns whether `principal` may see every name in the metrics.
    pub fn allows_all_metrics(&self, principal: &Principal) -> bool {
        principal.name.as_str() == METRICS_PRINCIPAL || self.is_admin(principal)
    }

    /// Returns the prefixes of the topics on which `principal` has any permission. They are sorted, and none starts
    /// with another.
    pub fn visible_prefixes(&self, principal: &Principal) -> Vec<&str> {
        let scopes = self.scopes(principal).filter(|(permission, _)| *permission != Permission::Group);
        shortest(scopes.map(|(_, prefix)| prefix))
    }

    /// Returns the prefixes of the consumer groups that `principal` may use. They are sorted, and none starts with another.
    pub fn consumer_group_prefixes(&self, principal: &Principal) -> Vec<&str> {
        let scopes = self
            .scopes(principal)
            .filter(|(permission, _)| matches!(permission, Permission::Group | Permission::Admin));
        shortest(scopes.map(|(_, prefix)| prefix))
    }

    /// Returns the prefixes of the topics whose subscriptions `principal` may list. They are sorted, and none starts with
    /// another.
    pub fn subscription_prefixes(&self, principal: &Principal) -> Vec<&str> {
        if principal.name.as_str() == PROBE_PRINCIPAL {
            return vec![""];
        }
        let scopes = self
            .scopes(principal)
            .filter(|(permission, _)| !matches!(permission, Permission::Push | Permission::Group));
        shortest(scopes.map(|(_, prefix)| prefix))
    }

    /// Returns the quota of `principal`. The default quota does not apply to superusers and probes.
    pub fn quota_of(&self, principal: &Principal) -> PrincipalQuota {
        let is_exempt = principal.is_superuser || principal.name.as_str() == PROBE_PRINCIPAL;
        let default = if is_exempt { PrincipalQuota::default() } else { self.default_quota };
        self.principal_quotas.get(&principal.name).copied().unwrap_or(default)
    }

    /// Returns the name and the limit on producer IDs of each principal that has a grant or a quota of its own. Any other
    /// principal that can push is a superuser or a probe.
    pub fn producer_quotas(&self) -> BTreeMap<ProducerOwner, (PrincipalName, u64)> {
        let entry = |name: &PrincipalName| {
            let principal = Principal::new(name.clone(), false);
            let limit = self.quota_of(&principal).producers.unwrap_or(PRODUCERS_PER_PRINCIPAL_DEFAULT);
            (principal.producer_owner(), (principal.name, limit))
        };
        self.grants.keys().chain(self.principal_quotas.keys()).map(entry).collect()
    }

    /// Returns whether any quota [limits storage](PrefixQuota::limits_storage).
    pub fn limits_storage(&self) -> bool {
        self.prefix_quotas.values().any(PrefixQuota::limits_storage)
    }

    /// Returns the quotas toward which the topic named `topic` counts, shortest prefix first.
    pub fn quotas_of_topic<'a>(
        &'a self,
        topic: &'a str,
    ) -> impl Iterator<Item = (&'a TopicPrefix, &'a PrefixQuota)> {
        // Every push calls this, so its time must not grow with the number of quotas.
        let lengths = if self.prefix_quotas.is_empty() { 0 } else { topic.len() + 1 };
        (0..lengths).filter_map(move |length| self.prefix_quotas.get_key_value(topic.get(..length)?))
    }

    /// Returns the granted and the built-in permissions of `principal`, each with its prefix.
    fn scopes(&self, principal: &Principal) -> impl Iterator<Item = (Permission, &str)> + use<'_> {
        use Permission::{Admin, Consume, Group, Manage, Push};
        let built_in: &[(Permission, &str)] = match principal.name.as_str() {
            _ if principal.is_superuser => &[(Admin, "")],
            PROBE_PRINCIPAL => &[
                (Push, PROBE_TOPIC_PREFIX),
                (Consume, PROBE_TOPIC_PREFIX),
                (Manage, PROBE_TOPIC_PREFIX),
                (Group, PROBE_TOPIC_PREFIX),
            ],
            _ => &[],
        };
        let granted = self.grants.get(&principal.name).into_iter().flatten();
        built_in.iter().copied().chain(granted.map(|grant| (grant.permission, grant.prefix.as_str())))
    }
}

/// Sorts `prefixes`, and removes those that start with another one.
fn shortest<'a>(prefixes: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut prefixes: Vec<&str> = prefixes.collect();
    prefixes.sort_unstable();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(*shorter));
    prefixes
}

#[cfg(test)]
mod tests {
    use super::Permission::{Admin, Consume, Manage, Push};
    use super::*;

    fn principal(name: &str) -> Principal {
        Principal::new(name.parse().unwrap(), false)
    }

    fn policy(grants: &[(&str, Permission, &str)]) -> AccessPolicy {
        let mut policy = AccessPolicy::default();
        for (name, permission, prefix) in grants {
            let grant = Grant { permission: *permission, prefix: prefix.parse().unwrap() };
            policy.grants.entry(name.parse().unwrap()).or_default().insert(grant);
        }
        policy
    }

    #[test]
    fn only_matching_grants_allow() {
        let policy = policy(&[("alice", Push, "orders."), ("bob", Manage, ""), ("root", Admin, "")]);
        for (name, permission, topic, is_allowed) in [
            ("alice", Push, "orders.eu", true),
            ("alice", Push, "orders", false),
            ("alice", Consume, "orders.eu", false),
            ("Alice", Push, "orders.eu", false),
            ("bob", Manage, "any", true),
            ("bob", Push, "any", false),
            ("bob", Admin, "", false),
            ("root", Consume, "any", true),
            (PROBE_PRINCIPAL, Manage, "trunkline-probe.nyc.0", true),
            (PROBE_PRINCIPAL, Consume, "orders.eu", false),
        ] {
            let allowed = policy.allows(&principal(name), permission, topic);
            assert_eq!(allowed, is_allowed, "{name} {permission} {topic}");
        }
        assert!(policy.is_admin(&Principal::new("carol".parse().unwrap(), true)));
    }

    #[test]
    fn permission_on_any_prefix_counts_before_the_topic_is_known() {
        let policy = policy(&[("alice", Push, "orders."), ("root", Admin, "")]);
        for (name, permissions, is_allowed) in [
            ("alice", &[][..], true),
            ("alice", &[Consume, Push][..], true),
            ("alice", &[Consume, Manage][..], false),
            ("root", &[Consume][..], true),
            ("stranger", &[][..], false),
            (METRICS_PRINCIPAL, &[][..], false),
            (PROBE_PRINCIPAL, &[Manage][..], true),
            (PROBE_PRINCIPAL, &[Admin][..], false),
        ] {
            assert_eq!(
                policy.allows_somewhere(&principal(name), permissions),
                is_allowed,
                "{name} {permissions:?}"
            );
        }
    }

    #[test]
    fn visible_prefixes_do_not_overlap() {
        let policy =
            policy(&[("a", Push, "x.y"), ("a", Consume, "x."), ("a", Push, "x.z"), ("a", Push, "b")]);
        assert_eq!(policy.visible_prefixes(&principal("a")), ["b", "x."]);
        assert!(policy.visible_prefixes(&principal("b")).is_empty());
    }

    #[test]
    fn group_permission_reveals_no_topic() {
        let (policy, a) = (policy(&[("a", Permission::Group, "app."), ("a", Consume, "x.")]), principal("a"));
        assert_eq!(policy.visible_prefixes(&a), ["x."]);
        assert_eq!(policy.subscription_prefixes(&a), ["x."]);
        assert_eq!(policy.consumer_group_prefixes(&a), ["app."]);
    }

    #[test]
    fn producer_ids_are_scoped_by_principal() {
        let (alice, bob) = (principal("alice"), principal("bob"));
        for id in [ProducerId([1; 16]), ProducerId([0xff; 16]), ProducerId::of_kafka(7, 1)] {
            assert_eq!(alice.scope_producer(id), principal("alice").scope_producer(id));
            assert_ne!(alice.scope_producer(id), bob.scope_producer(id));
            assert_eq!(alice.scope_producer(id).is_generated(), id.is_generated());
            assert_eq!(alice.scope_producer(id).is_kafka(), id.is_kafka());
            assert_eq!((id.owner(), alice.scope_producer(id).owner()), (None, Some(alice.producer_owner())));
        }
        assert_ne!(alice.producer_owner(), bob.producer_owner());
    }

    #[test]
    fn topic_counts_toward_every_matching_prefix() {
        let mut policy = AccessPolicy::default();
        for prefix in ["", "a", "a.b", "a.bc", "a.a", "b"] {
            policy.prefix_quotas.insert(prefix.parse().unwrap(), PrefixQuota::default());
        }
        let found: Vec<_> = policy.quotas_of_topic("a.b").map(|(prefix, _)| prefix.as_str()).collect();
        assert_eq!(found, ["", "a", "a.b"]);
    }

    #[test]
    fn principal_names_are_printable() {
        for name in ["", " a", "a\n", "é", &"a".repeat(256)] {
            assert!(PrincipalName::new(name).is_err(), "{name:?}");
        }
        assert!(PrincipalName::new("corp:auth0|Jo Doe@example.com").is_ok());
    }
}
