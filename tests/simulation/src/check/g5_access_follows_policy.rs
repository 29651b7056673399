//! G5: servers follow the access policy under every fault.
//!
//! - A principal without a grant is never served, and the message of a denied push is never delivered.
//! - A principal with a lasting grant is never denied, even in a datacenter that is cut off.
//! - No committed change of the policy is lost, for example to a concurrent node replacement.
//! - After all nodes have recovered, every datacenter applies a grant and a revoke, and no revoked stream is open.

use super::Findings;
use crate::oracle::{AccessCall, AccessHistory, Decision, RunRecord, Tenant};

pub(super) fn check(record: &RunRecord) -> Findings {
    let AccessHistory { calls, delivered, versions, final_policy, unmet } = &record.access;
    let finding = |(index, call): (usize, &AccessCall)| {
        let is_delivered = delivered.contains(&index);
        let problem = match (call.tenant, call.decision) {
            (Tenant::Stranger, Decision::Allowed) => "was allowed without a grant",
            (Tenant::Member, Decision::Denied) => "was denied despite its grant",
            (Tenant::Stranger, _) | (_, Decision::Denied) if is_delivered => {
                "had no permission, but was delivered"
            }
            _ => return None,
        };
        let (tenant, datacenter) = (call.tenant.name(), &record.deployment.names[call.datacenter]);
        Some(format!(
            "a {} of {tenant} in {datacenter} at {} ms {problem}",
            call.method,
            call.sent.as_millis()
        ))
    };
    let mut findings: Findings = calls.iter().enumerate().filter_map(finding).collect();
    if let Some((number, version)) = (1_u64..).zip(versions).find(|(number, version)| number != *version) {
        findings.push(format!("change {number} of the policy resulted in version {version}"));
    }
    if let Some(policy) = final_policy {
        let principals: Vec<&str> = policy.grants.keys().map(|name| name.as_str()).collect();
        if policy.version != versions.len() as u64
            || principals != [Tenant::Member.name(), Tenant::Stranger.name()]
        {
            let (changes, version) = (versions.len(), policy.version);
            findings.push(format!(
                "after {changes} changes, the policy has version {version} and grants of {principals:?}"
            ));
        }
    }
    findings
        .extend(unmet.iter().map(|condition| format!("after recovery, timed out waiting until {condition}")));
    findings
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::fixture::policy;
    use trunkline_types::access::{AccessPolicy, Permission};

    use super::super::fixtures::{ms, record};
    use super::*;

    fn findings(access: AccessHistory) -> usize {
        check(&RunRecord { access, ..record() }).len()
    }

    #[test]
    fn wrong_decisions_are_found() {
        for (tenant, decision, is_delivered, expected) in [
            (Tenant::Stranger, Decision::Denied, false, 0),
            (Tenant::Stranger, Decision::Allowed, false, 1),
            (Tenant::Stranger, Decision::Unknown, true, 1),
            (Tenant::Member, Decision::Unknown, true, 0),
            (Tenant::Member, Decision::Denied, false, 1),
            (Tenant::Guest(1), Decision::Allowed, true, 0),
            (Tenant::Guest(1), Decision::Denied, true, 1),
        ] {
            let calls = vec![AccessCall { tenant, method: "Push", datacenter: 0, sent: ms(1), decision }];
            let delivered = is_delivered.then_some(0).into_iter().collect();
            let access = AccessHistory { calls, delivered, ..AccessHistory::default() };
            assert_eq!(findings(access), expected, "{tenant:?} {decision:?}");
        }
    }

    #[test]
    fn lost_changes_are_found() {
        let history = |versions: &[u64], version, principals: &[&str]| {
            let grants: Vec<_> = principals.iter().map(|&name| (name, Permission::Push, "")).collect();
            let final_policy = Some(AccessPolicy { version, ..policy(&grants) });
            AccessHistory { versions: versions.to_vec(), final_policy, ..AccessHistory::default() }
        };
        assert_eq!(findings(history(&[1, 2], 2, &["member", "stranger"])), 0);
        assert_eq!(findings(history(&[1, 1], 2, &["member", "stranger"])), 1);
        assert_eq!(findings(history(&[1, 2], 1, &["member", "stranger"])), 1);
        assert_eq!(findings(history(&[1, 2], 2, &["guest-1", "member", "stranger"])), 1);
        assert_eq!(
            findings(AccessHistory { unmet: Some("streams end".to_owned()), ..AccessHistory::default() }),
            1
        );
    }
}
