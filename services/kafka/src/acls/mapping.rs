//! Converts between grants and Kafka's ACLs.
//!
//! ACLs are not stored. [`list`] derives them from the grants, and [`select`] finds the grants that a request names.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_kafka_wire::messages::{AclFilter, NewAcl};
use trunkline_types::access::{Grantee, IDENTITY_GROUP_MARKER, Permission, PrincipalName, TopicPrefix};
use trunkline_wire::convert::permission;
use trunkline_wire::internal::{self, AccessGrant, GrantRequest};

/// In a filter, this code matches every value of its field.
pub(super) const ANY: i8 = 1;
/// The only host and the only permission type that a grant can express.
pub(super) const ALL_HOSTS: &str = "*";
pub(super) const ALLOW: i8 = 3;

// Resource types.
pub(super) const TOPIC: i8 = 2;
pub(super) const GROUP: i8 = 3;
pub(super) const CLUSTER: i8 = 4;
pub(super) const TRANSACTIONAL_ID: i8 = 5;

// Pattern types. In a filter, `MATCH` selects every pattern that applies to a name.
pub(super) const MATCH: i8 = 2;
pub(super) const LITERAL: i8 = 3;
pub(super) const PREFIXED: i8 = 4;

// Operations.
pub(super) const ALL: i8 = 2;
pub(super) const READ: i8 = 3;
pub(super) const WRITE: i8 = 4;
pub(super) const CREATE: i8 = 5;
pub(super) const DELETE: i8 = 6;
pub(super) const ALTER: i8 = 7;
pub(super) const DESCRIBE: i8 = 8;
pub(super) const DESCRIBE_CONFIGS: i8 = 10;
pub(super) const ALTER_CONFIGS: i8 = 11;
pub(super) const IDEMPOTENT_WRITE: i8 = 12;

/// The literal name that stands for all names.
const WILDCARD: &str = "*";
const CLUSTER_NAME: &str = "kafka-cluster";

/// A permission, its resource type, the operations that grant or revoke it together, and the others that it allows.
type Rule = (Permission, i8, &'static [i8], &'static [i8]);

/// Cluster-wide permissions have no rule, because they allow far more than any ACL on the cluster suggests.
const RULES: [Rule; 5] = [
    (Permission::Consume, TOPIC, &[READ], &[DESCRIBE, DESCRIBE_CONFIGS]),
    (Permission::Push, TOPIC, &[WRITE], &[DESCRIBE, DESCRIBE_CONFIGS]),
    (Permission::Manage, TOPIC, &[CREATE, DELETE, ALTER, ALTER_CONFIGS], &[DESCRIBE, DESCRIBE_CONFIGS]),
    (Permission::Group, GROUP, &[READ], &[DESCRIBE, DELETE]),
    (Permission::Transaction, TRANSACTIONAL_ID, &[WRITE], &[DESCRIBE]),
];

/// A resource pattern and a principal, in Kafka's notation. The scopes of one pattern sort next to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    pub(super) resource_type: i8,
    pub(super) name: String,
    pub(super) pattern_type: i8,
    pub(super) principal: String,
}

/// The permissions in each scope.
pub(super) type Grants = BTreeMap<Scope, BTreeSet<Permission>>;
/// The operations in each scope.
pub(super) type Acls = BTreeMap<Scope, BTreeSet<i8>>;

impl Scope {
    fn cluster(principal: String) -> Self {
        Self { resource_type: CLUSTER, name: CLUSTER_NAME.to_owned(), pattern_type: LITERAL, principal }
    }

    /// Returns the scope of `acl`, or the reason why no grant can have it.
    pub(super) fn of(acl: &NewAcl) -> Result<Self, &'static str> {
        let (resource_type, pattern_type, name) = (acl.resource_type, acl.pattern_type, &acl.resource_name);
        let is_principal = match acl.principal.split_once(':') {
            Some(("User", user)) => user != WILDCARD && PrincipalName::new(user).is_ok(),
            Some(("Group", group)) => Grantee::new(format!("{IDENTITY_GROUP_MARKER}{group}")).is_ok(),
            _ => false,
        };
        let is_name = !name.is_empty() && TopicPrefix::new(name.as_str()).is_ok();
        if acl.permission_type != ALLOW {
            Err("a grant cannot deny: whatever no grant allows is denied, so allow fewer names instead")
        } else if acl.host != ALL_HOSTS {
            Err("the host must be *, because a grant applies to every address")
        } else if !is_principal {
            Err("the principal must be User:NAME or Group:ISSUER:NAME; no grant applies to all users")
        } else if ![TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID].contains(&resource_type) {
            Err("the resource must be a topic, a group, a transactional ID or the cluster")
        } else if !(pattern_type == LITERAL && (is_name || name == WILDCARD)
            || pattern_type == PREFIXED && is_name)
        {
            Err(
                "the pattern must be the literal *, or a literal or prefix that is valid as the name of a topic",
            )
        } else {
            Ok(Self { resource_type, name: name.clone(), pattern_type, principal: acl.principal.clone() })
        }
    }

    /// Returns the request that grants `permissions` in this scope.
    pub(super) fn request(&self, permissions: &BTreeSet<Permission>) -> GrantRequest {
        let principal = match self.principal.split_once(':') {
            Some(("Group", group)) => format!("{IDENTITY_GROUP_MARKER}{group}"),
            other => other.map_or("", |(_, user)| user).to_owned(),
        };
        let is_wildcard = self.name == WILDCARD;
        GrantRequest {
            principal,
            permissions: permissions.iter().map(|one| i32::from(internal::Permission::from(*one))).collect(),
            prefix: if is_wildcard { String::new() } else { self.name.clone() },
            exact: self.pattern_type == LITERAL && !is_wildcard,
        }
    }

    fn matches(&self, filter: &AclFilter) -> bool {
        let is_pattern = match (filter.pattern_type, filter.resource_name.as_deref()) {
            (MATCH, Some(name)) if self.pattern_type == PREFIXED => name.starts_with(&self.name),
            (MATCH, name) => self.name == WILDCARD || name.is_none_or(|name| name == self.name),
            (wanted, name) => {
                [ANY, self.pattern_type].contains(&wanted) && name.is_none_or(|name| name == self.name)
            }
        };
        is_pattern
            && [ANY, self.resource_type].contains(&filter.resource_type)
            && [ANY, ALLOW].contains(&filter.permission_type)
            && filter.principal.as_deref().is_none_or(|principal| principal == self.principal)
            && filter.host.as_deref().is_none_or(|host| host == ALL_HOSTS)
    }

    fn rules(&self) -> impl Iterator<Item = Rule> {
        RULES.into_iter().filter(move |rule| rule.1 == self.resource_type)
    }
}

fn rule_of(permission: Permission) -> Option<Rule> {
    RULES.into_iter().find(|rule| rule.0 == permission)
}

/// Converts the result of `ListGrants`. Skips the permissions that only a later release knows.
pub(super) fn decode(listed: Vec<AccessGrant>) -> Grants {
    let mut grants = Grants::new();
    for grant in listed {
        let Some(permission) = permission(grant.permission) else { continue };
        let principal = match grant.principal.strip_prefix(IDENTITY_GROUP_MARKER) {
            Some(group) => format!("Group:{group}"),
            None => format!("User:{}", grant.principal),
        };
        let scope = match rule_of(permission) {
            Some((_, resource_type, ..)) if grant.prefix.is_empty() => {
                Scope { resource_type, name: WILDCARD.to_owned(), pattern_type: LITERAL, principal }
            }
            Some((_, resource_type, ..)) => {
                let pattern_type = if grant.exact { LITERAL } else { PREFIXED };
                Scope { resource_type, name: grant.prefix, pattern_type, principal }
            }
            None => Scope::cluster(principal),
        };
        grants.entry(scope).or_default().insert(permission);
    }
    grants
}

/// Returns an ACL for each operation that `grants` allow.
pub(super) fn list(grants: &Grants) -> Acls {
    let mut acls = Acls::new();
    for (scope, held) in grants.iter().filter(|(_, held)| !held.is_empty()) {
        let operations = acls.entry(scope.clone()).or_default();
        for permission in held {
            match rule_of(*permission) {
                Some((_, _, needed, implied)) => operations.extend(needed.iter().chain(implied).copied()),
                None => operations.extend([if *permission == Permission::Admin { ALL } else { DESCRIBE }]),
            }
        }
        if scope.resource_type != CLUSTER && scope.rules().all(|rule| held.contains(&rule.0)) {
            operations.insert(ALL);
        }
        if held.contains(&Permission::Push) {
            acls.entry(Scope::cluster(scope.principal.clone())).or_default().insert(IDEMPOTENT_WRITE);
        }
    }
    acls
}

/// Returns the grants to add or to remove for a request that names `acls`.
pub(super) fn select(acls: &Acls) -> Grants {
    let mut grants = Grants::new();
    for (scope, named) in acls {
        for (permission, _, needed, _) in scope.rules() {
            if named.contains(&ALL) || needed.iter().all(|operation| named.contains(operation)) {
                grants.entry(scope.clone()).or_default().insert(permission);
            }
        }
    }
    grants
}

pub(super) fn contains(acls: &Acls, scope: &Scope, operation: i8) -> bool {
    acls.get(scope).is_some_and(|operations| operations.contains(&operation))
}

/// Returns the ACLs that `filter` matches, in order.
pub(super) fn matching<'a>(acls: &'a Acls, filter: &'a AclFilter) -> impl Iterator<Item = (&'a Scope, i8)> {
    acls.iter()
        .filter(move |(scope, _)| scope.matches(filter))
        .flat_map(|(scope, operations)| operations.iter().map(move |operation| (scope, *operation)))
        .filter(move |(_, operation)| [ANY, *operation].contains(&filter.operation))
}

/// Returns whether one of the `requested` ACLs succeeds although no grant results from it.
///
/// Idempotent writes need no permission of their own. `kafka-acls --producer` sends Create with Write, and must neither
/// fail nor let the producer delete the topic.
pub(super) fn is_ignored(requested: &Acls, scope: &Scope, operation: i8) -> bool {
    match (scope.resource_type, operation) {
        (CLUSTER, IDEMPOTENT_WRITE) => true,
        (TOPIC, CREATE) => contains(requested, scope, WRITE),
        _ => false,
    }
}

/// Returns the reason why an operation cannot be granted or revoked by itself.
pub(super) fn inseparable(scope: &Scope, operation: i8) -> &'static str {
    match (scope.resource_type, operation) {
        (CLUSTER, IDEMPOTENT_WRITE) => "IdempotentWrite comes and goes with Write on a topic",
        (CLUSTER, _) => "permissions on the cluster can be changed only with `trunkline acl`",
        (TOPIC, CREATE | DELETE | ALTER | ALTER_CONFIGS) => {
            "Create, Delete, Alter and AlterConfigs are one permission, manage; name all four in one request, or All"
        }
        (TOPIC, _) => {
            "a topic has no separate permission for this operation; Describe and DescribeConfigs come and go with the others"
        }
        (GROUP, _) => "a group has one permission, which includes Describe and Delete; name Read or All",
        _ => "a transactional ID has one permission, which includes Describe; name Write or All",
    }
}
