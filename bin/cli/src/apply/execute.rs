//! Makes the changes of a plan.

use std::cell::{Cell, RefCell};
use std::future::ready;

use futures::{StreamExt as _, stream};
use trunkline_api::admin_v1::{
    GrantRequest, RevokeRequest, SetPrefixQuotaRequest, SetPrincipalQuotaRequest, access_service,
};
use trunkline_api::retry::{ErrorClass, classify};
use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::{SubscriptionOptions, UpdateSubscriptionRequest};
use trunkline_client::{Client, Code, Status};

use super::change::{Action, Change, Stage};
use super::file::SubscriptionName;
use super::plan::Plan;
use crate::admin_session::AdminSession;

/// The maximum number of concurrent calls while a quota limits the number of topics or subscriptions. A server then creates
/// one at a time, so that further calls would only wait until their deadlines.
const COUNTED_CONCURRENCY_MAX: usize = 4;

/// The result of [`execute`].
#[derive(Debug, Default)]
pub(super) struct Outcome<'a> {
    /// The number of changes that were made.
    pub(super) done: usize,
    /// The preparations that were made, but not completed because of a failure.
    pub(super) incomplete: Vec<&'a Change>,
    /// After the first failure, only the calls in flight are completed.
    pub(super) failures: Vec<(&'a Change, Status)>,
    /// The datacenters that have not confirmed the last change of the access policy.
    pub(super) unconfirmed_datacenters: Vec<String>,
}

/// Returns whether another run can succeed where this one has failed with `error`.
pub(super) fn can_pass(error: &Status) -> bool {
    // The next plan includes a concurrent change.
    let is_concurrent_change = matches!(error.code(), Code::AlreadyExists | Code::NotFound)
        || reason_of(error).as_deref() == Some(reason::POLICY_CHANGED);
    is_concurrent_change || !matches!(classify(error), ErrorClass::Permanent | ErrorClass::Unsupported)
}

/// Makes the changes of `plan`, with up to `concurrency` calls in flight, and passes each to `on_done`.
pub(super) async fn execute<'a>(
    plan: &'a Plan,
    client: &Client,
    admin: &AdminSession,
    concurrency: usize,
    mut on_done: impl FnMut(&Change),
) -> Outcome<'a> {
    let executor = Executor {
        client,
        admin,
        policy_version: Cell::new(plan.policy_version),
        unconfirmed: RefCell::default(),
    };
    let (mut outcome, has_failed) = (Outcome::default(), Cell::new(false));
    for changes in plan.changes.chunk_by(|one, next| one.stage == next.stage) {
        let limit = match changes[0].stage {
            // Each depends on the version that the previous one has created.
            Stage::Access | Stage::Quotas => 1,
            Stage::Topics | Stage::Subscriptions if plan.has_count_quota => {
                concurrency.min(COUNTED_CONCURRENCY_MAX)
            }
            _ => concurrency,
        };
        let executor = &executor;
        let mut results = stream::iter(changes)
            .take_while(|_| ready(!has_failed.get()))
            .map(|change| async move { (change, Box::pin(executor.make(&change.action)).await) })
            .buffered(limit);
        while let Some((change, result)) = results.next().await {
            match result {
                Ok(()) if change.is_preparation => outcome.incomplete.push(change),
                Ok(()) => {
                    outcome.incomplete.retain(|earlier| earlier.quota_prefix() != change.quota_prefix());
                    outcome.done += 1;
                    on_done(change);
                }
                Err(error) => {
                    has_failed.set(true);
                    outcome.failures.push((change, error));
                }
            }
        }
    }
    Outcome { unconfirmed_datacenters: executor.unconfirmed.take(), ..outcome }
}

struct Executor<'a> {
    client: &'a Client,
    admin: &'a AdminSession,
    /// The version that the access policy has unless somebody else has changed it.
    policy_version: Cell<u64>,
    unconfirmed: RefCell<Vec<String>>,
}

impl Executor<'_> {
    async fn make(&self, action: &Action) -> Result<(), Status> {
        let (client, admin, version) = (self.client, self.admin, self.policy_version.get());
        let if_policy_version = Some(version);
        let response = match action.clone() {
            Action::CreateTopic(name, options) => {
                return client.create_topic(&name, *options).await.map(drop);
            }
            Action::UpdateTopic(name, update) => {
                let paths = Vec::from_iter(update.paths.iter().map(String::as_str));
                return client.update_topic_moving_keys(&name, update.new.clone(), &paths).await.map(drop);
            }
            Action::DeleteTopic(name, _) => return client.delete_topic(&name).await.map(drop),
            Action::CreateSubscription(name, options) => return self.subscribe(name, *options).await,
            Action::UpdateSubscription(name, options, paths) => {
                return self.update(name, *options, paths).await;
            }
            Action::DeleteSubscription((topic, consumer)) => {
                return client.delete_subscription(&topic, &consumer).await.map(drop);
            }
            Action::Grant(request) => {
                admin.call(access_service::GRANT, &GrantRequest { if_policy_version, ..request }).await?
            }
            Action::Revoke(GrantRequest { principal, permissions, prefix, exact, .. }) => {
                let request = RevokeRequest {
                    principal,
                    permissions,
                    prefix,
                    exact,
                    if_policy_version,
                    ..Default::default()
                };
                admin.call(access_service::REVOKE, &request).await?
            }
            Action::PrefixQuota(request) => {
                let request = SetPrefixQuotaRequest { if_policy_version, ..*request };
                admin.call(access_service::SET_PREFIX_QUOTA, &request).await?
            }
            Action::PrincipalQuota(request) => {
                let request = SetPrincipalQuotaRequest { if_policy_version, ..*request };
                admin.call(access_service::SET_PRINCIPAL_QUOTA, &request).await?
            }
        };
        // A call without effect succeeds at any version. If that is higher than this change explains, the next one must fail.
        self.policy_version.set(response.policy_version.min(version + 1));
        self.unconfirmed.replace(response.unconfirmed_datacenters);
        Ok(())
    }

    async fn subscribe(&self, name: SubscriptionName, options: SubscriptionOptions) -> Result<(), Status> {
        let created = self.client.subscribe(&name.0, &name.1, options.clone()).await?;
        // The server reserves a tenant's subscription for its creator. A file must mean the same whoever applies it.
        if options.principals.is_empty()
            && created.options.is_some_and(|stored| !stored.principals.is_empty())
        {
            self.update(name, options, vec!["principals".to_owned()]).await?;
        }
        Ok(())
    }

    async fn update(
        &self,
        (topic, consumer): SubscriptionName,
        options: SubscriptionOptions,
        paths: Vec<String>,
    ) -> Result<(), Status> {
        let (options, update_mask) = (Some(options), Some(prost_types::FieldMask { paths }));
        let request =
            UpdateSubscriptionRequest { topic, consumer, options, update_mask, ..Default::default() };
        self.client.update_subscription(&request).await.map(drop)
    }
}
