use futures::future::join_all;
use trunkline_testkit::fixture;
use trunkline_types::access::{
    AccessPolicy, CredentialId, IssuedCredential, Permission, PolicyAuthor, PolicyChange, Principal,
    Revocation,
};
use trunkline_wire::internal::map_service::{CHANGE_POLICY, GET_POLICY};
use trunkline_wire::internal::{ChangePolicyRequest, ChangePolicyResponse, GetPolicyRequest};

use super::*;

fn grant(principal: &str, permission: Permission, prefix: &str) -> PolicyChange {
    let (principal, grants) = fixture::policy(&[(principal, permission, prefix)]).grants.pop_first().unwrap();
    PolicyChange::Grant(principal, grants)
}

async fn change(
    cluster: &Cluster,
    datacenter: &str,
    change: PolicyChange,
) -> Result<ChangePolicyResponse, Status> {
    change_as(cluster, datacenter, None, change).await
}

async fn change_as(
    cluster: &Cluster,
    datacenter: &str,
    author: Option<&PolicyAuthor>,
    change: PolicyChange,
) -> Result<ChangePolicyResponse, Status> {
    let change = serde_json::to_vec(&change).unwrap().into();
    let author = author.map(|author| serde_json::to_vec(author).unwrap()).unwrap_or_default().into();
    let request =
        ChangePolicyRequest { cluster: cluster.map.cluster.0, change, author, if_policy_version: None };
    cluster.call(datacenter, CHANGE_POLICY, request).await
}

#[tokio::test(start_paused = true)]
async fn revoked_administrator_cannot_undo_the_revocation() {
    let cluster = Cluster::new().await;
    let author = |name: &str, is_superuser| {
        let credential = IssuedCredential { id: CredentialId::new(name.as_bytes(), 1), issued_at: 0 };
        PolicyAuthor::new(&Principal::new(name.parse().unwrap(), is_superuser), credential)
    };
    let (stolen, make_admin) =
        (Revocation::Credential(CredentialId::new(b"root", 1)), grant("alice", Permission::Admin, ""));
    change(&cluster, "nyc", make_admin.clone()).await.unwrap();
    for (author, revoke, undo) in [
        (
            author("root", true),
            PolicyChange::AddRevocation(stolen.clone()),
            PolicyChange::DeleteRevocation(stolen),
        ),
        (author("alice", false), PolicyChange::RevokeAll("alice".parse().unwrap()), make_admin),
    ] {
        assert!(change_as(&cluster, "nyc", Some(&author), revoke.clone()).await.unwrap().changed);
        let error = change_as(&cluster, "sea", Some(&author), undo).await.unwrap_err();
        assert!(error.message().contains("has been revoked"), "{error}");
        assert!(
            !change_as(&cluster, "mci", Some(&author), revoke).await.unwrap().changed,
            "a retry succeeds"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn conditional_change_needs_the_current_version() {
    let cluster = Cluster::new().await;
    let first = change(&cluster, "nyc", grant("a", Permission::Push, "")).await.unwrap().policy_version;
    let grant_at_first = async |datacenter: &str, principal: &str| {
        let request = ChangePolicyRequest {
            cluster: cluster.map.cluster.0,
            change: serde_json::to_vec(&grant(principal, Permission::Push, "")).unwrap().into(),
            if_policy_version: Some(first),
            ..Default::default()
        };
        cluster.call(datacenter, CHANGE_POLICY, request).await
    };
    assert!(grant_at_first("sea", "b").await.unwrap().changed);
    let error = grant_at_first("mci", "c").await.unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some("POLICY_CHANGED"), "{error}");
    let retry = grant_at_first("nyc", "b").await.unwrap();
    assert_eq!((retry.changed, retry.policy_version), (false, first + 1));
}

#[tokio::test(start_paused = true)]
async fn concurrent_changes_all_take_effect() {
    let cluster = Cluster::new().await;
    let grants = (0..30).map(|number| grant(&format!("p{number}"), Permission::Push, ""));
    let calls =
        grants.zip(DATACENTERS.iter().cycle()).map(|(grant, datacenter)| change(&cluster, datacenter, grant));
    let mut versions: Vec<u64> =
        join_all(calls).await.into_iter().map(|result| result.unwrap().policy_version).collect();
    versions.sort_unstable();
    assert_eq!(versions, (1..=30).collect::<Vec<_>>());
    let response =
        cluster.call("sea", GET_POLICY, GetPolicyRequest { cluster: cluster.map.cluster.0 }).await.unwrap();
    let policy: AccessPolicy = serde_json::from_slice(&response.policy).unwrap();
    assert_eq!((policy.version, policy.grants.len()), (30, 30));
    assert_eq!(cluster.committed_map("sea").version, 1);
}

#[tokio::test(start_paused = true)]
async fn revoke_reports_what_remains() {
    let cluster = Cluster::new().await;
    for prefix in ["a.", "a.b."] {
        change(&cluster, "nyc", grant("alice", Permission::Push, prefix)).await.unwrap();
    }
    let PolicyChange::Grant(alice, grants) = grant("alice", Permission::Push, "a.b.") else { unreachable!() };
    for (datacenter, is_changed) in [("mci", true), ("sea", false)] {
        let response =
            change(&cluster, datacenter, PolicyChange::Revoke(alice.clone(), grants.clone())).await.unwrap();
        let remaining: Vec<_> = response.overlapping.iter().map(|grant| grant.prefix.as_str()).collect();
        assert_eq!((response.changed, response.policy_version, remaining), (is_changed, 3, vec!["a."]));
    }
    let error = change(&cluster, "nyc", grant("alice", Permission::Admin, "a.")).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
}
