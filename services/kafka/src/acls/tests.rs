use trunkline_rpc::Router;
use trunkline_types::access::Permission::{Admin, Consume, Group, Manage, Push, Transaction};
use trunkline_wire::internal::AccessGrant;

use super::mapping::{
    ALL, ALTER, ALTER_CONFIGS, CLUSTER, CREATE, DELETE, GROUP, IDEMPOTENT_WRITE, LITERAL, MATCH, PREFIXED,
    READ, TOPIC, TRANSACTIONAL_ID, WRITE, decode, list, select,
};
use super::*;

fn acl(resource_type: i8, name: &str, pattern_type: i8) -> NewAcl {
    let (resource_name, principal, host) = (name.to_owned(), "User:a".to_owned(), ALL_HOSTS.to_owned());
    NewAcl {
        resource_type,
        resource_name,
        pattern_type,
        principal,
        host,
        operation: READ,
        permission_type: ALLOW,
    }
}

fn scope(resource_type: i8, name: &str) -> Scope {
    Scope::of(&acl(resource_type, name, LITERAL)).unwrap()
}

fn filter(operation: i8) -> AclFilter {
    AclFilter {
        resource_type: ANY,
        pattern_type: ANY,
        operation,
        permission_type: ANY,
        ..AclFilter::default()
    }
}

#[test]
fn operations_select_permissions_and_are_then_listed() {
    for (resource_type, operations, expected) in [
        (TOPIC, vec![READ, DESCRIBE], vec![Consume]),
        (TOPIC, vec![ALL], vec![Push, Consume, Manage]),
        (TOPIC, vec![CREATE, DELETE, ALTER, ALTER_CONFIGS], vec![Manage]),
        (TOPIC, vec![CREATE, DELETE, ALTER, DESCRIBE], vec![]),
        (GROUP, vec![READ], vec![Group]),
        (GROUP, vec![DESCRIBE, DELETE], vec![]),
        (TRANSACTIONAL_ID, vec![ALL], vec![Transaction]),
        (CLUSTER, vec![ALL, ALTER], vec![]),
    ] {
        let scope = scope(resource_type, "x");
        let grants = select(&Acls::from([(scope.clone(), operations.iter().copied().collect())]));
        assert_eq!(Vec::from_iter(grants.values().flatten().copied()), expected, "{operations:?}");
        for operation in operations {
            assert_eq!(contains(&list(&grants), &scope, operation), !expected.is_empty());
        }
    }
}

#[test]
fn scope_survives_the_conversion_to_a_grant() {
    for (new, expected) in [
        (acl(TOPIC, "x", LITERAL), ("a", "x", true)),
        (acl(TOPIC, "x", PREFIXED), ("a", "x", false)),
        (
            NewAcl { principal: "Group:corp:ops".to_owned(), ..acl(TOPIC, "*", LITERAL) },
            ("group:corp:ops", "", false),
        ),
    ] {
        let scope = Scope::of(&new).unwrap();
        let GrantRequest { principal, permissions, prefix, exact } = scope.request(&[Push].into());
        assert_eq!((principal.as_str(), prefix.as_str(), exact), expected);
        let grants = decode(vec![AccessGrant { principal, permission: permissions[0], prefix, exact }]);
        assert_eq!(grants, Grants::from([(scope, [Push].into())]));
    }
}

#[test]
fn acls_that_no_grant_expresses_are_rejected() {
    let valid = || acl(TOPIC, "x", LITERAL);
    let principals = ["User:*", "User:", "a", "User:group:corp:ops", "Group:ops"];
    let others = [
        NewAcl { permission_type: 2, ..valid() },
        NewAcl { host: "10.0.0.1".to_owned(), ..valid() },
        acl(6, "x", LITERAL),
        acl(TOPIC, "x", MATCH),
        acl(TOPIC, "", PREFIXED),
        acl(TOPIC, "*", PREFIXED),
    ];
    for new in
        principals.map(|name| NewAcl { principal: name.to_owned(), ..valid() }).into_iter().chain(others)
    {
        assert!(Scope::of(&new).is_err(), "{new:?}");
    }
}

#[test]
fn filter_selects_patterns() {
    let patterns = [("*", LITERAL), ("a", LITERAL), ("a", PREFIXED), ("ab", LITERAL)];
    let acls =
        Acls::from(patterns.map(|(name, kind)| (Scope::of(&acl(TOPIC, name, kind)).unwrap(), [READ].into())));
    for (pattern_type, name, expected) in [
        (MATCH, Some("ab"), vec![0, 2, 3]),
        (ANY, Some("a"), vec![1, 2]),
        (LITERAL, Some("a"), vec![1]),
        (PREFIXED, None, vec![2]),
    ] {
        let filter = AclFilter { pattern_type, resource_name: name.map(str::to_owned), ..filter(ANY) };
        let found = Vec::from_iter(
            matching(&acls, &filter).map(|(scope, _)| (scope.name.as_str(), scope.pattern_type)),
        );
        assert_eq!(found, Vec::from_iter(expected.into_iter().map(|index: usize| patterns[index])));
    }
}

#[tokio::test]
async fn deletion_reports_what_remains_and_what_else_is_gone() {
    let call = Call::for_test(Router::new(), 3);
    let (topic, cluster) = (scope(TOPIC, "x"), scope(CLUSTER, "kafka-cluster"));
    for (held, operation, is_deleted, expected) in [
        ((&topic, vec![Consume]), READ, true, vec![READ]),
        ((&topic, vec![Consume]), DESCRIBE, false, vec![DESCRIBE]),
        ((&topic, vec![Push]), IDEMPOTENT_WRITE, false, vec![IDEMPOTENT_WRITE]),
        ((&topic, vec![Manage]), DELETE, false, vec![DELETE]),
        ((&topic, vec![Push, Consume, Manage]), WRITE, true, vec![WRITE, ALL]),
        ((&cluster, vec![Admin]), ANY, false, vec![ALL]),
    ] {
        let mut grants = Grants::from([(held.0.clone(), held.1.into_iter().collect())]);
        let (before, filters) = (list(&grants), [filter(operation)]);
        let matched: Acls =
            matching(&before, &filters[0]).map(|(scope, one)| (scope.clone(), [one].into())).collect();
        for (scope, revoked) in select(&matched) {
            grants.entry(scope).or_default().retain(|one| !revoked.contains(one));
        }
        let changed = Changed { acls: list(&grants), failures: BTreeMap::new() };
        let results = report_deletion(&call, &filters, &before, matched, &changed);
        let listed = Vec::from_iter(results[0].acls.iter().map(|one| one.operation));
        assert_eq!((results[0].error_code == ErrorCode::NONE, listed), (is_deleted, expected));
    }
}
