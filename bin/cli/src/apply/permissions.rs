//! The caller's permissions, with which a plan is checked before its first change. The servers still check each call.

use tokio::time::timeout;
use trunkline_api::admin_v1::{
    DescribeCallerRequest, ListGrantsResponse, ListQuotasResponse, access_service,
};
use trunkline_types::access::{AccessPolicy, Permission, Principal};

use super::change::{Action, Change};
use super::view::{OPTIONAL_LOOKUP_TIMEOUT, View, principal_of};
use crate::admin_session::{AdminSession, decode_policy};

/// The identity and the grants of the caller.
#[derive(Debug)]
pub(super) struct Permissions {
    /// `None` without authentication, which allows everything.
    pub(super) principal: Option<Principal>,
    /// Has at least the grants of the principal and of its identity groups.
    pub(super) policy: AccessPolicy,
}

impl Permissions {
    /// Returns `None` if no admin listener responds, which is normal for a tenant.
    pub(super) async fn read(admin: &AdminSession) -> Option<Self> {
        if !admin.has_addresses() {
            return None;
        }
        let call = admin.call(access_service::DESCRIBE_CALLER, &DescribeCallerRequest {});
        let caller = timeout(OPTIONAL_LOOKUP_TIMEOUT, call).await.ok()?.ok()?;
        let principal = if caller.principal.is_empty() { None } else { Some(principal_of(&caller)?) };
        let grants = ListGrantsResponse { grants: caller.grants, ..Default::default() };
        Some(Self { principal, policy: decode_policy(&grants, &ListQuotasResponse::default())? })
    }

    /// Returns the names that the caller's listings can contain.
    pub(super) fn view(&self) -> View {
        let Some(principal) = &self.principal else { return View::everything() };
        View {
            topics: self.policy.visible_topics(principal),
            subscriptions: self.policy.subscription_topics(principal),
        }
    }

    /// Describes the first of `changes` that the caller may not make. `name` is that of the file.
    pub(super) fn first_denial(&self, changes: &[Change], name: &str) -> Option<String> {
        let principal = self.principal.as_ref()?;
        let caller = principal.name().as_str();
        for change in changes {
            for (permission, topic) in needed_for(&change.action, caller) {
                if !self.policy.allows(principal, permission, &topic) {
                    let place = change.line.map(|line| format!("{name}, line {line}: ")).unwrap_or_default();
                    let resource = if topic.is_empty() { "the cluster" } else { topic.as_str() };
                    return Some(format!(
                        "{place}cannot {}: {caller} lacks the {permission} permission on {resource}",
                        change.title()
                    ));
                }
            }
        }
        None
    }
}

/// Returns the permissions that the principal `caller` needs for `action`, each with its topic. That is empty for the cluster.
fn needed_for(action: &Action, caller: &str) -> Vec<(Permission, String)> {
    match action {
        Action::CreateTopic(topic, _) => vec![(Permission::Create, topic.clone())],
        Action::UpdateTopic(topic, _)
        | Action::DeleteTopic(topic, _)
        | Action::DeleteSubscription((topic, _)) => vec![(Permission::Manage, topic.clone())],
        Action::CreateSubscription((topic, _), options) => {
            let mut needed = vec![(Permission::Consume, topic.clone())];
            // Without `principals`, the creation is followed by an update that admits everybody.
            if options.principals != [caller] {
                needed.push((Permission::Manage, topic.clone()));
            }
            needed.extend(options.dead_letter_topic().map(|to| (Permission::Push, to.to_string())));
            needed
        }
        Action::UpdateSubscription((topic, _), options, paths) => {
            let changes = |option: &str| paths.iter().any(|path| path.split('.').next() == Some(option));
            let dead_letter_topic = options.dead_letter_topic().filter(|_| changes("dead_letter"));
            let sets_webhook = options.webhook.is_some() && changes("webhook");
            let mut needed = vec![(Permission::Manage, topic.clone())];
            if changes("filter") || sets_webhook || dead_letter_topic.is_some() {
                needed.push((Permission::Consume, topic.clone()));
            }
            needed.extend(dead_letter_topic.map(|to| (Permission::Push, to.to_string())));
            needed
        }
        Action::Grant(_) | Action::Revoke(_) | Action::PrefixQuota(_) | Action::PrincipalQuota(_) => {
            vec![(Permission::Admin, String::new())]
        }
    }
}
