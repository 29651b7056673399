//! The properties that a method declares where it is registered: its limits, its permission and its audit record.
//!
//! A listener applies the [`Limits`] and the [`Audit`] rule. The [`Router`](crate::Router) checks [`Needs`] and counts the
//! [`Cost`], so that both also apply to the calls of gateways. Before a listener reads a request, it rejects a principal
//! that has the needed permission on no topic at all.

use std::fmt::Debug;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_api::v1::{SubscriptionOptions, Webhook};
use trunkline_api::{Status, entries};
use trunkline_types::access::Permission;
use trunkline_types::limits::{FRAME_BYTES_MAX, NAME_BYTES_MAX};
use trunkline_types::{FeatureVersion, TopicName};

use crate::caller::Caller;
use crate::pauses::PauseDetector;

/// The longest value that [`target`] keeps. No valid name is longer, even with the path that a gateway puts before it.
const VALUE_BYTES_MAX: usize = 2 * NAME_BYTES_MAX;

/// The limits, the permission and the audit record of a method whose request is `Q`.
#[derive(Debug)]
pub struct Declaration<Q> {
    pub(crate) limits: Limits,
    pub(crate) needs: Needs<Q>,
    pub(crate) audit: Audit<Q>,
    pub(crate) cost: Option<Cost>,
    pub(crate) overwrites: bool,
}

impl<Q> Declaration<Q> {
    /// The declaration of a method that only nodes call. The role table of the internal listeners lists its callers.
    pub const BETWEEN_NODES: Self = Self::new(Limits::SHORT, Needs::Listener, Audit::Denials);

    /// Creates a declaration.
    ///
    /// A unary method of [`CallClass::Other`] that needs a permission has a [`Cost`]: it is a change if every call is
    /// audited, and otherwise a lookup. The handlers of the other classes count their messages instead.
    pub const fn new(limits: Limits, needs: Needs<Q>, audit: Audit<Q>) -> Self {
        let cost = match (&needs, limits.class, &audit) {
            (Needs::Listener, _, _) => None,
            (_, CallClass::Other, Audit::Denials) => Some(Cost::Lookup),
            (_, CallClass::Other, _) => Some(Cost::Change),
            _ => None,
        };
        Self { limits, needs, audit, cost, overwrites: matches!(cost, Some(Cost::Change)) }
    }

    /// Creates a declaration without a [`Cost`], for a method that completes work which has already been counted.
    pub const fn without_cost(limits: Limits, needs: Needs<Q>, audit: Audit<Q>) -> Self {
        Self { limits, needs, audit, cost: None, overwrites: false }
    }

    /// Marks a unary method whose late call could undo a newer one. The router stops such a call when its client may have
    /// [given up](PauseDetector::unless_abandoned). A method with [`Cost::Change`] is marked already.
    #[must_use]
    pub const fn overwriting(mut self) -> Self {
        self.overwrites = true;
        self
    }
}

/// The kind of work for which a call that transfers no messages counts toward its principal's rate quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// The call reads metadata.
    Lookup,
    /// The call changes metadata, which takes a Raft entry.
    Change,
}

/// The limits that a listener applies to the calls of one method.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Selects the budgets for concurrent calls and for request bytes.
    pub class: CallClass,
    /// The effect of responses that the client has not read.
    pub backpressure: Backpressure,
    /// The maximum size of one request or response message. A response may always have [`FRAME_BYTES_MAX`].
    pub message_bytes_max: usize,
    /// Checks a client's encoded request of the method at `path`, and returns the bytes that decoding will allocate.
    /// See [`entries::check`].
    pub check_entries: fn(path: &str, request: &[u8]) -> Result<usize, Status>,
    /// Converts the `UNAUTHENTICATED` that ends a call or stream whose credential has become invalid since its start.
    pub on_expiry: fn(Status) -> Status,
}

impl Limits {
    /// A call that does not wait for messages and has a small response.
    pub const SHORT: Self = Self::new(CallClass::Other, Backpressure::None);
    /// A call that does not wait for messages, has no effect, and can have a large response.
    pub const BULK_READ: Self = Self::new(CallClass::Other, Backpressure::Discard);
    /// A call or stream that waits for messages.
    pub const POLL: Self = Self::new(CallClass::Poll, Backpressure::Reject);

    /// Returns the limits of a method of Trunkline's own API.
    pub const fn new(class: CallClass, backpressure: Backpressure) -> Self {
        Self {
            class,
            backpressure,
            message_bytes_max: FRAME_BYTES_MAX,
            check_entries: entries::check,
            on_expiry: std::convert::identity,
        }
    }
}

/// A group of methods with budgets of its own, so that a backlog in one group cannot block the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// Unary pushes.
    Push,
    /// Streams of pushes.
    PushStream,
    /// Calls and streams that wait for messages.
    Poll,
    /// Health checks.
    HealthCheck,
    /// gRPC reflection.
    Reflection,
    /// All other calls. It must stay the last variant.
    Other,
}

/// The treatment of a call whose connection has used up its share of the memory for unread responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backpressure {
    /// The call is served, so that pushes and acks always pass.
    None,
    /// The call is rejected with `OVERLOADED` before it starts.
    Reject,
    /// Like `Reject`, and the error also replaces a finished response, because many calls can start before any of them
    /// has a response to count. Only for unary methods without an effect.
    Discard,
}

/// The permission that the caller of a method needs.
#[derive(Debug)]
pub enum Needs<Q> {
    /// Nothing beyond the listener's own check. The client listener accepts every principal with a grant, the admin
    /// listener only administrators, and an internal listener the roles in the role table.
    Listener,
    /// A [cluster-wide](Permission::is_cluster_wide) permission.
    Cluster(Permission),
    /// The permission on the topic that the function returns. The function can also reject an invalid request. Only for
    /// unary methods.
    Topic(Permission, fn(&Q) -> Result<TopicName, Status>),
    /// The handler checks permissions itself, for example on several topics or for as long as it runs. The handler of a
    /// gateway does so by calling other methods. Any permission may be enough.
    Handler,
    /// Like `Handler`, but no call succeeds without one of these permissions. On an admin listener, which checks them
    /// itself, they must be cluster-wide, or else [`Permission::ALL`] for any grant.
    OneOf(&'static [Permission]),
}

impl<Q> Needs<Q> {
    /// The handler checks the push permission.
    pub const PUSH: Self = Self::OneOf(&[Permission::Push]);
    /// The handler checks the consume permission.
    pub const CONSUME: Self = Self::OneOf(&[Permission::Consume]);
    /// The handler checks the manage permission.
    pub const MANAGE: Self = Self::OneOf(&[Permission::Manage]);
    /// The handler checks the group permission.
    pub const GROUP: Self = Self::OneOf(&[Permission::Group]);
    /// The handler accepts the permissions that show a subscription.
    pub const SUBSCRIPTION_VIEW: Self =
        Self::OneOf(&[Permission::Consume, Permission::Manage, Permission::Monitor]);

    /// See [`Route::permissions`](crate::Route::permissions).
    pub(crate) fn permissions(&self) -> &'static [Permission] {
        match self {
            Self::Listener | Self::Handler => &[],
            Self::Topic(permission, _) | Self::Cluster(permission) => {
                let found = Permission::ALL.iter().find(|one| *one == permission);
                std::slice::from_ref(found.expect("the list has every permission"))
            }
            Self::OneOf(permissions) => permissions,
        }
    }
}

/// Decides whether a server accepts the calls of clients, and checks their permissions and quotas.
pub trait Guard: Debug + Send + Sync {
    /// Runs first in every call.
    ///
    /// # Errors
    /// `UNAVAILABLE` if clients must use another server.
    fn check_available(&self) -> Result<(), Status>;

    /// Checks that `caller` has a cluster-wide `permission`.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    fn check_cluster(&self, caller: &Caller, permission: Permission) -> Result<(), Status>;

    /// Returns whether `caller` has `permission` on the topic or consumer group `name`.
    fn allows(&self, caller: &Caller, permission: Permission, name: &str) -> bool;

    /// Checks that `caller` has `permission` on `topic`.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    fn check_topic(&self, caller: &Caller, permission: Permission, topic: &TopicName) -> Result<(), Status>;

    /// Counts a call and the bytes of its request toward the quota of its caller. May wait for that quota, but not until
    /// the deadline. By default, there are no quotas.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` with a retry delay.
    fn admit<'a>(
        &'a self,
        _caller: &'a Caller,
        _cost: Cost,
        _bytes: u64,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns whether a quota limits the bytes or the messages per second of `caller`.
    fn is_rate_limited(&self, _caller: &Caller) -> bool {
        false
    }

    /// Returns the cluster's active feature version.
    fn feature_version(&self) -> FeatureVersion {
        FeatureVersion::LATEST
    }

    /// Returns the detector for the [overwriting](Declaration::overwriting) methods. By default, there is none.
    fn pauses(&self) -> Option<Arc<PauseDetector>> {
        None
    }

    /// Counts further bytes of a call that was admitted.
    fn charge(&self, _caller: &Caller, _cost: Cost, _bytes: u64) {}
}

/// The calls of a method that the audit log records.
#[derive(Debug)]
pub enum Audit<Q> {
    /// Only the calls that are denied.
    Denials,
    /// Every call. The function returns its target, such as `topic=orders`, which must contain no secret or payload.
    /// If a gateway calls the method, the target is added to the record of the gateway's call. Only for unary methods.
    Target(fn(&Q) -> String),
}

/// Returns `name=value`, for the target of an audit record. A long value is truncated, and one that could be mistaken
/// for several fields is quoted.
pub fn target(name: &str, value: &str) -> String {
    let value = &value[..value.floor_char_boundary(VALUE_BYTES_MAX)];
    let is_plain = value.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"=".contains(&byte));
    if is_plain { format!("{name}={value}") } else { format!("{name}={value:?}") }
}

/// Returns the target of an audit record about a subscription, such as `topic=orders consumer=billing`.
pub fn subscription_target(topic: &str, consumer: &str) -> String {
    format!("{} {}", target("topic", topic), target("consumer", consumer))
}

/// Like [`subscription_target`], and adds the dead-letter topic and the webhook in `options`, if they are set.
pub fn new_subscription_target(topic: &str, consumer: &str, options: Option<&SubscriptionOptions>) -> String {
    let mut fields = vec![subscription_target(topic, consumer)];
    if let Some(options) = options {
        fields.extend(
            options
                .dead_letter
                .iter()
                .filter(|policy| !policy.discard)
                .map(|policy| dead_letter_target(&policy.topic)),
        );
        fields.extend(options.webhook.as_ref().map(webhook_target));
    }
    fields.join(" ")
}

/// Returns the part of a target that names the [destination](Webhook::destination) of a webhook.
pub fn webhook_target(webhook: &Webhook) -> String {
    target("webhook", &webhook.destination())
}

/// Returns the part of a target that names a dead-letter topic.
pub fn dead_letter_target(topic: &str) -> String {
    target("dead_letter_topic", topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_quoted_and_bounded() {
        assert_eq!(subscription_target("orders", "billing"), "topic=orders consumer=billing");
        assert_eq!(target("topic", "a consumer=b\n"), r#"topic="a consumer=b\n""#);
        assert!(target("topic", &"é".repeat(10_000)).len() < 2 * VALUE_BYTES_MAX);
    }
}
