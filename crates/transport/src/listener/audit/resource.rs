//! The administrative methods, and the target of a call to each.

use std::fmt::Debug;

use trunkline_api::Message;
use trunkline_api::method::Unary;
use trunkline_api::pubsub::{publisher, subscriber};
use trunkline_api::v1::{TopicReference, backup_service, pop_service, topic_service};
use trunkline_types::limits::NAME_BYTES_MAX;
use trunkline_wire::internal::{access_service, admin_service, node_service};

use super::truncate;

/// A larger request is not decoded for its audit record.
const ADMIN_REQUEST_BYTES_MAX: usize = 16 << 10;

const ADMIN_SERVICES: [&str; 2] =
    ["/trunkline.internal.v1.AdminService/", "/trunkline.internal.v1.AccessService/"];
/// Monitoring and the console call these methods every few seconds, and they change nothing.
const POLLED_METHODS: [&str; 3] =
    [admin_service::STATUS.path(), admin_service::GET_SLOS.path(), admin_service::GET_CHANGE.path()];
const OTHER_METHODS: [&str; 20] = [
    topic_service::CREATE_TOPIC.path(),
    topic_service::UPDATE_TOPIC.path(),
    topic_service::DELETE_TOPIC.path(),
    pop_service::SUBSCRIBE.path(),
    pop_service::SEEK.path(),
    pop_service::UPDATE_SUBSCRIPTION.path(),
    pop_service::DELETE_SUBSCRIPTION.path(),
    pop_service::REDRIVE_DEAD_LETTERS.path(),
    backup_service::GET_TOPIC_RANGE.path(),
    backup_service::BEGIN_RESTORE.path(),
    backup_service::RESTORE_SUBSCRIPTION.path(),
    backup_service::FINISH_RESTORE.path(),
    node_service::BOOTSTRAP.path(),
    publisher::CREATE_TOPIC.path(),
    publisher::UPDATE_TOPIC.path(),
    publisher::DELETE_TOPIC.path(),
    subscriber::CREATE_SUBSCRIPTION.path(),
    subscriber::UPDATE_SUBSCRIPTION.path(),
    subscriber::DELETE_SUBSCRIPTION.path(),
    subscriber::SEEK.path(),
];

/// Returns whether every call of the method at `path` gets an audit record.
pub(crate) fn is_administrative(path: &str) -> bool {
    let is_admin_service = ADMIN_SERVICES.iter().any(|service| path.starts_with(service));
    OTHER_METHODS.contains(&path) || (is_admin_service && !POLLED_METHODS.contains(&path))
}

/// Returns the target of a call, such as `topic=orders consumer=billing`. Returns `None` if the request is malformed or
/// has no target.
pub(super) fn describe(path: &str, request: &[u8]) -> Option<String> {
    let call = EncodedCall { path, request };
    let topic = |topic: &str| field("topic", topic);
    let subscription =
        |name: &str, consumer: &str| format!("{} {}", topic(name), field("consumer", consumer));
    let name = |reference: Option<TopicReference>| reference.unwrap_or_default().name;
    None.or_else(|| call.decode(topic_service::CREATE_TOPIC).map(|r| topic(&r.topic)))
        .or_else(|| call.decode(topic_service::UPDATE_TOPIC).map(|r| topic(&r.topic)))
        .or_else(|| call.decode(topic_service::DELETE_TOPIC).map(|r| topic(&r.topic)))
        .or_else(|| call.decode(pop_service::SUBSCRIBE).map(|r| subscription(&r.topic, &r.consumer)))
        .or_else(|| call.decode(pop_service::SEEK).map(|r| subscription(&r.topic, &r.consumer)))
        .or_else(|| {
            call.decode(pop_service::UPDATE_SUBSCRIPTION).map(|r| subscription(&r.topic, &r.consumer))
        })
        .or_else(|| {
            call.decode(pop_service::DELETE_SUBSCRIPTION).map(|r| subscription(&r.topic, &r.consumer))
        })
        .or_else(|| {
            call.decode(pop_service::REDRIVE_DEAD_LETTERS).map(|r| subscription(&r.topic, &r.consumer))
        })
        .or_else(|| call.decode(backup_service::GET_TOPIC_RANGE).map(|r| topic(&name(r.topic))))
        .or_else(|| call.decode(backup_service::BEGIN_RESTORE).map(|r| topic(&r.topic)))
        .or_else(|| {
            let request = call.decode(backup_service::RESTORE_SUBSCRIPTION)?;
            Some(subscription(&name(request.topic), &request.subscription.unwrap_or_default().consumer))
        })
        .or_else(|| call.decode(backup_service::FINISH_RESTORE).map(|r| topic(&name(r.topic))))
        .or_else(|| call.decode(node_service::BOOTSTRAP).map(|_| "cluster map".to_owned()))
        .or_else(|| {
            call.decode(access_service::GRANT).map(|r| grant(&r.principal, r.permissions(), &r.prefix))
        })
        .or_else(|| {
            call.decode(access_service::REVOKE).map(|r| match r.all {
                true => format!("{} all", field("principal", &r.principal)),
                false => grant(&r.principal, r.permissions(), &r.prefix),
            })
        })
        .or_else(|| call.all_fields(access_service::LIST_GRANTS))
        .or_else(|| call.all_fields(access_service::SET_PRINCIPAL_QUOTA))
        .or_else(|| call.all_fields(access_service::SET_PREFIX_QUOTA))
        .or_else(|| call.all_fields(admin_service::CUT))
        .or_else(|| call.all_fields(admin_service::HEAL))
        .or_else(|| call.all_fields(admin_service::STOP_NODE))
        .or_else(|| call.all_fields(admin_service::START_NODE))
        .or_else(|| call.all_fields(admin_service::DECLARE_DATACENTER))
        .or_else(|| call.all_fields(admin_service::CHANGE_CLUSTER))
        .or_else(|| call.all_fields(admin_service::CANCEL_CHANGE))
        .or_else(|| call.all_fields(admin_service::SET_CHANGE_RATE))
        .or_else(|| call.all_fields(admin_service::SCRUB))
        .or_else(|| describe_pubsub(&call).map(|name| field("name", &name)))
}

/// Returns the resource name that a call of the Google Cloud Pub/Sub API changes.
fn describe_pubsub(call: &EncodedCall<'_>) -> Option<String> {
    None.or_else(|| call.decode(publisher::CREATE_TOPIC).map(|r| r.name))
        .or_else(|| call.decode(publisher::UPDATE_TOPIC).and_then(|r| Some(r.topic?.name)))
        .or_else(|| call.decode(publisher::DELETE_TOPIC).map(|r| r.topic))
        .or_else(|| call.decode(subscriber::CREATE_SUBSCRIPTION).map(|r| r.name))
        .or_else(|| call.decode(subscriber::UPDATE_SUBSCRIPTION).and_then(|r| Some(r.subscription?.name)))
        .or_else(|| call.decode(subscriber::DELETE_SUBSCRIPTION).map(|r| r.subscription))
        .or_else(|| call.decode(subscriber::SEEK).map(|r| r.subscription))
}

struct EncodedCall<'a> {
    path: &'a str,
    request: &'a [u8],
}

impl EncodedCall<'_> {
    /// Returns the request if this is a call of `method`.
    fn decode<Q: Message + Default, A>(&self, method: Unary<Q, A>) -> Option<Q> {
        (method.path() == self.path).then(|| Q::decode(self.request).ok()).flatten()
    }

    /// Returns all fields of the request if this is a call of `method`, whose request must hold no secret.
    fn all_fields<Q: Message + Default + Debug, A>(&self, method: Unary<Q, A>) -> Option<String> {
        if self.request.len() > ADMIN_REQUEST_BYTES_MAX {
            return None;
        }
        let text = format!("{:?}", self.decode(method)?);
        Some(text.split_once(" { ")?.1.strip_suffix(" }")?.to_owned())
    }
}

fn grant(principal: &str, permissions: impl Iterator<Item: Debug>, prefix: &str) -> String {
    let names: std::collections::BTreeSet<_> =
        permissions.map(|name| format!("{name:?}").to_lowercase()).collect();
    let names = Vec::from_iter(names).join(",");
    format!("{} permissions={names} {}", field("principal", principal), field("prefix", prefix))
}

/// Returns `name=value`. A value that could be mistaken for several fields is quoted.
fn field(name: &str, value: &str) -> String {
    let value = truncate(value, NAME_BYTES_MAX);
    let is_plain = value.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"=".contains(&byte));
    if is_plain { format!("{name}={value}") } else { format!("{name}={value:?}") }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::{DeleteTopicRequest, SubscribeRequest};
    use trunkline_wire::internal::{CutRequest, GrantRequest, Permission};

    use super::*;

    fn describe_call<Q: Message, A>(method: Unary<Q, A>, request: &Q) -> String {
        assert!(is_administrative(method.path()));
        describe(method.path(), &request.encode_to_vec()).unwrap()
    }

    #[test]
    fn names_the_target() {
        let request = SubscribeRequest {
            topic: "orders".into(),
            consumer: "billing".into(),
            options: None,
            ..Default::default()
        };
        assert_eq!(describe_call(pop_service::SUBSCRIBE, &request), "topic=orders consumer=billing");
        let permissions = vec![Permission::Push.into(), Permission::Manage.into()];
        let request = GrantRequest { principal: "alice".into(), permissions, prefix: "a.".into() };
        assert_eq!(
            describe_call(access_service::GRANT, &request),
            "principal=alice permissions=manage,push prefix=a."
        );
        let request = CutRequest { datacenter: "sea".into() };
        assert_eq!(describe_call(admin_service::CUT, &request), r#"datacenter: "sea""#);
    }

    #[test]
    fn status_polls_are_not_recorded() {
        assert!(!is_administrative(admin_service::STATUS.path()));
        assert!(is_administrative(admin_service::CONFIRM_COMMIT_TIME.path()));
    }

    #[test]
    fn names_are_quoted_and_bounded() {
        let delete = |topic: &str| {
            describe_call(topic_service::DELETE_TOPIC, &DeleteTopicRequest { topic: topic.into() })
        };
        assert_eq!(delete("a consumer=b\n"), r#"topic="a consumer=b\n""#);
        assert!(delete(&"é".repeat(10_000)).len() < 2 * NAME_BYTES_MAX);
    }
}
