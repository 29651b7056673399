//! The URLs of the API, and their parameters.

use std::sync::LazyLock;

use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use prost_reflect::{FieldDescriptor, MessageDescriptor, MethodDescriptor};
use trunkline_api::v1::{pop_service, push_service, topic_service};
use trunkline_api::{Status, status};
use trunkline_json::{Element, Scalar, fields_of};
use trunkline_rpc::http_api::HttpResponse;
use trunkline_wire::reflection::{ADMIN, PUBLIC, comment, descriptor};

use crate::response;

/// The way in which a route uses its public method. Unless stated otherwise, the response is that of the method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The URL has the request.
    Query,
    /// Like `Query`, and a ticket may make the call.
    Read,
    /// Like `Query`, and the field `key` is given as text or in base64.
    Key,
    /// The body has the field `options`, and the URL has the other fields.
    Create,
    /// Like `Create`. By default, the update mask names the options in the body.
    Update,
    /// The body has the fields that are not in the path.
    Post,
    /// Like `Post`, but the query can have fields too, and the call is never an anonymous pop.
    Pop,
    /// The body is the payload of a message.
    Push,
    /// The body has several messages in JSON.
    PushBatch,
    /// The response is the payload of a message.
    Download,
    /// The response is a stream of server-sent events.
    Events,
    /// The response is a ticket.
    Ticket,
}

impl Action {
    pub(crate) fn has_body(self) -> bool {
        matches!(self, Self::Create | Self::Update | Self::Post | Self::Pop | Self::Push | Self::PushBatch)
    }
}

/// The operation ID, the HTTP method, the path after `/v1/`, the public method and the action.
pub(crate) type Row = (&'static str, &'static str, &'static str, &'static str, Action);

#[rustfmt::skip]
const ROWS: [Row; 29] = [
    ("listTopics", "GET", "topics", topic_service::LIST_TOPICS.path(), Action::Query),
    ("createTopic", "PUT", "topics/{topic}", topic_service::CREATE_TOPIC.path(), Action::Create),
    ("getTopic", "GET", "topics/{topic}", topic_service::GET_TOPIC.path(), Action::Query),
    ("updateTopic", "PATCH", "topics/{topic}", topic_service::UPDATE_TOPIC.path(), Action::Update),
    ("deleteTopic", "DELETE", "topics/{topic}", topic_service::DELETE_TOPIC.path(), Action::Query),
    ("push", "POST", "topics/{topic}/messages", push_service::PUSH.path(), Action::Push),
    ("pushBatch", "POST", "topics/{topic}", push_service::PUSH.path(), Action::PushBatch),
    ("getReceipt", "GET", "receipts/{receipt}", push_service::GET_RECEIPT.path(), Action::Query),
    ("read", "GET", "topics/{topic}/messages", pop_service::READ.path(), Action::Read),
    ("download", "GET", "topics/{topic}/messages/{messageId}", pop_service::READ.path(), Action::Download),
    ("getKey", "GET", "topics/{topic}/value", pop_service::GET_KEY.path(), Action::Key),
    ("streamEvents", "GET", "topics/{topic}/events", pop_service::CONSUME.path(), Action::Events),
    ("createTicket", "POST", "topics/{topic}/tickets", pop_service::READ.path(), Action::Ticket),
    ("listDelayedMessages", "GET", "topics/{topic}/delayed", pop_service::LIST_DELAYED_MESSAGES.path(), Action::Query),
    ("cancelDelayedMessages", "POST", "topics/{topic}/delayed/cancel", pop_service::CANCEL_DELAYED_MESSAGES.path(), Action::Post),
    ("listSubscriptions", "GET", "subscriptions", pop_service::LIST_SUBSCRIPTIONS.path(), Action::Query),
    ("listTopicSubscriptions", "GET", "topics/{topic}/subscriptions", pop_service::LIST_SUBSCRIPTIONS.path(), Action::Query),
    ("subscribe", "PUT", "topics/{topic}/subscriptions/{consumer}", pop_service::SUBSCRIBE.path(), Action::Create),
    ("getSubscription", "GET", "topics/{topic}/subscriptions/{consumer}", pop_service::GET_SUBSCRIPTION.path(), Action::Query),
    ("updateSubscription", "PATCH", "topics/{topic}/subscriptions/{consumer}", pop_service::UPDATE_SUBSCRIPTION.path(), Action::Update),
    ("deleteSubscription", "DELETE", "topics/{topic}/subscriptions/{consumer}", pop_service::DELETE_SUBSCRIPTION.path(), Action::Query),
    ("pop", "POST", "topics/{topic}/subscriptions/{consumer}/pop", pop_service::POP.path(), Action::Pop),
    ("ack", "POST", "topics/{topic}/subscriptions/{consumer}/ack", pop_service::ACK.path(), Action::Post),
    ("nack", "POST", "topics/{topic}/subscriptions/{consumer}/nack", pop_service::NACK.path(), Action::Post),
    ("release", "POST", "topics/{topic}/subscriptions/{consumer}/release", pop_service::RELEASE.path(), Action::Post),
    ("extendDeadline", "POST", "topics/{topic}/subscriptions/{consumer}/extend", pop_service::EXTEND_DEADLINE.path(), Action::Post),
    ("seek", "POST", "topics/{topic}/subscriptions/{consumer}/seek", pop_service::SEEK.path(), Action::Post),
    ("listDeadLetters", "GET", "topics/{topic}/subscriptions/{consumer}/dead-letters", pop_service::LIST_DEAD_LETTERS.path(), Action::Query),
    ("redriveDeadLetters", "POST", "topics/{topic}/subscriptions/{consumer}/redrive", pop_service::REDRIVE_DEAD_LETTERS.path(), Action::Post),
];

pub(crate) const PREFIX: &str = "/v1/";
/// The path at which a listener publishes the OpenAPI document of its API.
pub const DOCUMENT_PATH: &str = "/openapi.json";
/// The query parameter that has a ticket.
pub(crate) const TICKET: &str = "ticket";
/// The query parameter that has one attribute of a message. It can be repeated.
pub(crate) const ATTRIBUTE: &str = "attribute";
/// The query parameter that has one entry of a message's `headers`. It can be repeated.
pub(crate) const HEADER_PARAMETER: &str = "header";
/// The description of a message's `producerId`, which is text here, unlike in gRPC.
pub(crate) const PRODUCER_ID_DESCRIPTION: &str = "Identifies the producer for deduplication: a name of at most 16 bytes, a UUID, or \
    32 hexadecimal digits. Of all pushes to a partition with the same `producerId` and `producerSequence`, only one becomes a \
    message, so such a push is safe to retry in any datacenter.";

pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| ROWS.into_iter().map(Route::new).collect());

/// One HTTP method on one path.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) operation: &'static str,
    pub(crate) verb: &'static str,
    /// The path after [`PREFIX`]. A segment in braces is a parameter.
    pub(crate) template: &'static str,
    /// The path of the public method as whose call a request is admitted.
    pub(crate) method: &'static str,
    pub(crate) descriptor: MethodDescriptor,
    pub(crate) action: Action,
    pub(crate) query: Vec<Parameter>,
}

/// A parameter in the query of a URL.
#[derive(Debug)]
pub(crate) struct Parameter {
    pub(crate) name: String,
    pub(crate) scalar: Scalar,
    pub(crate) description: String,
}

impl Route {
    pub(crate) fn new((operation, verb, template, method, action): Row) -> Self {
        let (service, name) = method[1..].split_once('/').expect("a path names a service and a method");
        let service = PUBLIC.get_service_by_name(service).or_else(|| ADMIN.get_service_by_name(service));
        let service = service.expect("an API has this service");
        let descriptor =
            service.methods().find(|known| known.name() == name).expect("the service has this method");
        let query = query_of(action, &descriptor.input());
        let mut route = Self { operation, verb, template, method, descriptor, action, query };
        route.query.retain(|parameter| !variables(template).any(|name| name == parameter.name));
        if route.accepts_ticket() {
            let description = "A ticket from `createTicket`. It authenticates a request that has no `Authorization` header.";
            route.query.push(Parameter::new(TICKET, Scalar::Text, description));
        }
        route
    }

    /// A route that accepts tickets must only read, and must use the parameter `topicId`.
    pub(crate) fn accepts_ticket(&self) -> bool {
        matches!(self.action, Action::Read | Action::Download | Action::Events)
    }

    pub(crate) fn matches(&self, path: &str) -> bool {
        let Some(path) = path.strip_prefix(PREFIX) else { return false };
        let mut segments = path.split('/');
        let is_prefix = self.template.split('/').all(|expected| {
            segments.next().is_some_and(|found| {
                if variable(expected).is_some() { !found.is_empty() } else { found == expected }
            })
        });
        is_prefix && segments.next().is_none()
    }

    /// Returns the names of the parameters in a matching `path`, each with its percent-encoded value.
    pub(crate) fn path_values<'a>(&self, path: &'a str) -> Vec<(&'static str, &'a str)> {
        let segments = self.template.split('/').zip(path.strip_prefix(PREFIX).unwrap_or_default().split('/'));
        segments.filter_map(|(expected, found)| Some((variable(expected)?, found))).collect()
    }

    /// Returns the type of the request's field `options`.
    pub(crate) fn options(&self) -> MessageDescriptor {
        let field = self.descriptor.input().get_field_by_name("options").expect("the request has options");
        field.kind().as_message().expect("options are a message").clone()
    }
}

/// Returns the one of `routes` that serves a request, or else the response with the status 404 or 405.
pub(crate) fn find(routes: &'static [Route], head: &Parts) -> Result<&'static Route, Box<HttpResponse>> {
    let candidates: Vec<&'static Route> =
        routes.iter().filter(|route| route.matches(head.uri.path())).collect();
    let verbs: Vec<&str> = candidates.iter().map(|route| route.verb).collect();
    match candidates.into_iter().find(|route| route.verb == head.method.as_str()) {
        Some(route) => Ok(route),
        None if verbs.is_empty() => {
            let error = status::not_found(format!("the HTTP API has no such path; see {DOCUMENT_PATH}"));
            Err(Box::new(response::error(&error)))
        }
        None => Err(Box::new(method_not_allowed(&verbs.join(", ")))),
    }
}

fn method_not_allowed(allowed: &str) -> HttpResponse {
    let error = status::not_stored(&Status::unimplemented(format!("this path allows only {allowed}")));
    let mut response = response::error_with_status(&error, StatusCode::METHOD_NOT_ALLOWED.as_u16());
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_str(allowed).expect("methods are ASCII"));
    response
}

/// Returns whether `path` is in one of this API's collections. The Google Cloud Pub/Sub API has the same prefix.
pub(crate) fn is_own_path(path: &str) -> bool {
    let Some(path) = path.strip_prefix(PREFIX) else { return false };
    ROWS.iter().any(|(_, _, template, ..)| template.split('/').next() == path.split('/').next())
}

/// Returns the names of the parameters in a path's template.
pub(crate) fn variables(template: &'static str) -> impl Iterator<Item = &'static str> {
    template.split('/').filter_map(variable)
}

fn variable(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

impl Parameter {
    fn new(name: &str, scalar: Scalar, description: &str) -> Self {
        Self { name: name.to_owned(), scalar, description: description.to_owned() }
    }

    /// Returns `None` if the field's value cannot be in a URL.
    fn of(field: &FieldDescriptor) -> Option<Self> {
        match Element::of(field) {
            Element::Scalar(scalar) if !field.is_list() && !field.is_map() => {
                Some(Self::new(field.json_name(), scalar, &comment(&field.parent_file(), field.path())))
            }
            _ => None,
        }
    }
}

/// Returns the parameters for some fields of the message with the full name `message`.
fn fields(message: &str, names: &[&str]) -> Vec<Parameter> {
    let message = descriptor(message);
    let parameter = |name: &str| Parameter::of(&message.get_field_by_name(name)?);
    names.iter().map(|&name| parameter(name).expect("the message has this scalar field")).collect()
}

fn query_of(action: Action, request: &MessageDescriptor) -> Vec<Parameter> {
    let (mut query, own): (Vec<Parameter>, Vec<(&str, Scalar, &str)>) = match action {
        Action::Query | Action::Read | Action::Create | Action::Update | Action::Pop => {
            (fields_of(request).filter_map(|field| Parameter::of(&field)).collect(), Vec::new())
        }
        Action::Post => (Vec::new(), Vec::new()),
        Action::Push => {
            let names = [
                "key",
                "ttl",
                "delay",
                "deliver_at",
                "producer_sequence",
                "binary_key",
                "null_payload",
                "timestamp",
                "partition",
            ];
            let mut query = fields("trunkline.v1.Message", &names);
            query.extend(fields("trunkline.v1.PushRequest", &["ack_level", "require_topic"]));
            let attribute = "An attribute of the message, as `NAME=VALUE`. Repeat it for each attribute.";
            let header = "An entry of the message's `headers`: `NAME=VALUE` with the value in base64, or `NAME` for a null \
                          value. Repeat it for each entry, in order.";
            let own =
                [("producerId", PRODUCER_ID_DESCRIPTION), (ATTRIBUTE, attribute), (HEADER_PARAMETER, header)];
            (query, own.map(|(name, description)| (name, Scalar::Text, description)).to_vec())
        }
        Action::PushBatch => {
            (fields("trunkline.v1.PushRequest", &["ack_level", "require_topic"]), Vec::new())
        }
        Action::Key => {
            let own = vec![
                (
                    "key",
                    Scalar::Text,
                    "The key as text, which can be empty. Either this or `binaryKey` must be set.",
                ),
                ("binaryKey", Scalar::Bytes, "The key as any bytes."),
            ];
            (fields("trunkline.v1.GetKeyRequest", &["partition", "consistent"]), own)
        }
        Action::Download => {
            (fields("trunkline.v1.ReadRequest", &["partition", "wait", "topic_id"]), Vec::new())
        }
        Action::Events => {
            let partition = "The only partition to stream. Defaults to all, but must be set if the topic has more than 256.";
            let from = "The ID of the first message, or 0 for the oldest retained one. Defaults to the next new message. In a \
                        topic with several partitions, any value but 0 needs `partition`.";
            let last = "Continues after the event with this ID. It replaces `from`, and the header `Last-Event-ID` replaces both.";
            let own = vec![
                ("partition", Scalar::Uint32, partition),
                ("from", Scalar::Uint64, from),
                ("lastEventId", Scalar::Text, last),
            ];
            (fields("trunkline.v1.ReadRequest", &["topic_id"]), own)
        }
        Action::Ticket => {
            let ttl = "The lifetime of the ticket: 1 s to 1 h, by default 5 min. It never outlasts the caller's token.";
            (Vec::new(), vec![("ttl", Scalar::Duration, ttl)])
        }
    };
    query
        .extend(own.into_iter().map(|(name, scalar, description)| Parameter::new(name, scalar, description)));
    query
}
