//! The REST form of the API. `prost-reflect` derives the JSON of every message from its descriptor, by the rules of
//! <https://protobuf.dev/programming-guides/json/>.

use std::sync::LazyLock;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Map, Value, json};
use tonic_types::StatusExt as _;
use trunkline_api::pubsub::{self, publisher, subscriber};
use trunkline_api::status::{self, invalid};
use trunkline_api::{Code, Message as _, Status};
use trunkline_rpc::{RestTarget, Transcoder};
use trunkline_types::limits::REQUEST_ENTRIES_MAX;

/// The HTTP method, the URL after `/v1/projects/PROJECT/`, the gRPC method, and the request field that gets the resource
/// name from the URL.
const ROUTES: [(&str, &str, &str, &str); 19] = [
    ("GET", "topics", publisher::LIST_TOPICS.path(), "project"),
    ("PUT", "topics/*", publisher::CREATE_TOPIC.path(), "name"),
    ("GET", "topics/*", publisher::GET_TOPIC.path(), "topic"),
    ("PATCH", "topics/*", publisher::UPDATE_TOPIC.path(), "topic.name"),
    ("DELETE", "topics/*", publisher::DELETE_TOPIC.path(), "topic"),
    ("POST", "topics/*:publish", publisher::PUBLISH.path(), "topic"),
    ("GET", "topics/*/subscriptions", publisher::LIST_TOPIC_SUBSCRIPTIONS.path(), "topic"),
    ("GET", "topics/*/snapshots", publisher::LIST_TOPIC_SNAPSHOTS.path(), "topic"),
    ("GET", "subscriptions", subscriber::LIST_SUBSCRIPTIONS.path(), "project"),
    ("PUT", "subscriptions/*", subscriber::CREATE_SUBSCRIPTION.path(), "name"),
    ("GET", "subscriptions/*", subscriber::GET_SUBSCRIPTION.path(), "subscription"),
    ("PATCH", "subscriptions/*", subscriber::UPDATE_SUBSCRIPTION.path(), "subscription.name"),
    ("DELETE", "subscriptions/*", subscriber::DELETE_SUBSCRIPTION.path(), "subscription"),
    ("POST", "subscriptions/*:pull", subscriber::PULL.path(), "subscription"),
    ("POST", "subscriptions/*:acknowledge", subscriber::ACKNOWLEDGE.path(), "subscription"),
    ("POST", "subscriptions/*:modifyAckDeadline", subscriber::MODIFY_ACK_DEADLINE.path(), "subscription"),
    ("POST", "subscriptions/*:modifyPushConfig", subscriber::MODIFY_PUSH_CONFIG.path(), "subscription"),
    ("POST", "subscriptions/*:seek", subscriber::SEEK.path(), "subscription"),
    ("GET", "snapshots", subscriber::LIST_SNAPSHOTS.path(), "project"),
];

/// The most commas and opening brackets in a body. Each can take a hundred bytes of memory once it is parsed.
const JSON_ITEMS_MAX: usize = 4 * REQUEST_ENTRIES_MAX;

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(pubsub::DESCRIPTORS).expect("the descriptors come from our own build")
});

/// Translates the REST form of the Google Cloud Pub/Sub API to its gRPC methods.
#[derive(Clone, Copy, Debug)]
pub struct Rest;

/// The result of matching a URL.
struct Route {
    path: &'static str,
    field: &'static str,
    resource: String,
}

fn find_route(target: RestTarget<'_>) -> Result<Route, Status> {
    let decoded = percent_decode_str(target.path).decode_utf8_lossy();
    let colon = decoded.rfind(':').filter(|at| !decoded[*at..].contains('/'));
    let (name, verb) = decoded.split_at(colon.unwrap_or(decoded.len()));
    let (pattern, resource) = match name.splitn(7, '/').collect::<Vec<_>>()[..] {
        ["", "v1", "projects", project, collection] => {
            (format!("{collection}{verb}"), format!("projects/{project}"))
        }
        ["", "v1", "projects", project, collection, id, ref nested @ ..] => (
            [&[collection, "*"], nested].concat().join("/") + verb,
            format!("projects/{project}/{collection}/{id}"),
        ),
        _ => {
            return Err(status::not_found(
                "this port serves gRPC, and the REST form of the Google Cloud Pub/Sub API under /v1/projects/",
            ));
        }
    };
    let found = ROUTES.iter().find(|(method, known, ..)| *method == target.method && *known == pattern);
    let unsupported =
        || Status::unimplemented("Trunkline does not support this method of the Google Cloud Pub/Sub API");
    found.map(|&(_, _, path, field)| Route { path, field, resource }).ok_or_else(unsupported)
}

/// Returns the descriptor of a method in [`ROUTES`].
fn method(path: &str) -> MethodDescriptor {
    let found = path.trim_start_matches('/').split_once('/').and_then(|(service, name)| {
        POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
    });
    found.expect("the routes name methods of the API")
}

fn parse_body(body: &[u8]) -> Result<Map<String, Value>, Status> {
    if body.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count() > JSON_ITEMS_MAX {
        return Err(invalid(
            "body",
            format!("has more than {JSON_ITEMS_MAX} commas and brackets; split the request"),
        ));
    }
    if body.trim_ascii().is_empty() {
        return Ok(Map::new());
    }
    let object: Result<Option<_>, _> = serde_json::from_slice(body);
    object.map(Option::unwrap_or_default).map_err(|error| malformed("body", &error))
}

fn malformed(field: &str, error: &serde_json::Error) -> Status {
    // The field and the error can quote any part of the body.
    let shorten = |text: &str| text[..text.floor_char_boundary(300)].to_owned();
    invalid(shorten(field), format!("is not valid for this method: {}", shorten(&error.to_string())))
}

/// Empties every object of the type `Opaque`, whose fields are not declared. Other unknown fields are errors.
fn clear_opaque(value: &mut Value, message: &MessageDescriptor) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| clear_opaque(item, message)),
        Value::Object(object) if message.name() == "Opaque" => object.clear(),
        Value::Object(object) if !message.is_map_entry() => {
            for (name, value) in object {
                let field = message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name));
                if let Some(nested) =
                    field.map(|field| field.kind()).as_ref().and_then(|kind| kind.as_message())
                {
                    clear_opaque(value, nested);
                }
            }
        }
        _ => {}
    }
}

impl Transcoder for Rest {
    fn prefix(&self) -> &'static str {
        "/v1/"
    }

    fn route(&self, target: RestTarget<'_>) -> Result<&'static str, Status> {
        Ok(find_route(target)?.path)
    }

    fn request(&self, target: RestTarget<'_>, body: &[u8]) -> Result<Bytes, Status> {
        let Route { path, field, resource } = find_route(target)?;
        let (input, mut object) = (method(path).input(), parse_body(body)?);
        // Other parameters, such as `alt`, concern only Google's own servers.
        for (name, value) in form_urlencoded::parse(target.query.as_bytes()) {
            if input.get_field_by_json_name(&name).or_else(|| input.get_field_by_name(&name)).is_some() {
                object.insert(name.into_owned(), value.into());
            }
        }
        // The name in the URL replaces one in the body, so the handler and the audit log see only the former.
        match field.split_once('.') {
            None => drop(object.insert(field.to_owned(), resource.into())),
            Some((outer, inner)) => match object.entry(outer).or_insert_with(|| json!({})) {
                Value::Object(nested) => drop(nested.insert(inner.to_owned(), resource.into())),
                _ => return Err(invalid(outer, "must be an object")),
            },
        }
        let mut value = Value::Object(object);
        clear_opaque(&mut value, &input);
        let mut track = serde_path_to_error::Track::new();
        match DynamicMessage::deserialize(input, serde_path_to_error::Deserializer::new(value, &mut track)) {
            Ok(message) => Ok(message.encode_to_vec().into()),
            Err(error) => {
                let field = track.path().to_string();
                Err(malformed(if field == "." { "body" } else { &field }, &error))
            }
        }
    }

    fn response(&self, path: &str, response: Bytes) -> Result<Bytes, Status> {
        let message =
            DynamicMessage::decode(method(path).output(), response).map_err(|error| error.to_string());
        let json =
            message.and_then(|message| serde_json::to_vec(&message).map_err(|error| error.to_string()));
        json.map(Bytes::from)
            .map_err(|error| Status::internal(format!("the response has no JSON form: {error}")))
    }

    /// Returns the error in the form of <https://google.aip.dev/193>.
    fn error(&self, error: &Status) -> (u16, Bytes) {
        let (name, code) = describe_code(error.code());
        let details = error.get_details_error_info().map(|info| {
            let (reason, domain, metadata) = (info.reason, info.domain, info.metadata);
            json!({"@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": reason, "domain": domain, "metadata": metadata})
        });
        let body = json!({"error": {"code": code, "message": error.message(), "status": name, "details": Vec::from_iter(details)}});
        (code, body.to_string().into())
    }
}

/// Returns the name of a gRPC code, and the HTTP status code for it.
pub(crate) fn describe_code(code: Code) -> (&'static str, u16) {
    match code {
        Code::Ok => ("OK", 200),
        Code::Cancelled => ("CANCELLED", 499),
        Code::Unknown => ("UNKNOWN", 500),
        Code::InvalidArgument => ("INVALID_ARGUMENT", 400),
        Code::DeadlineExceeded => ("DEADLINE_EXCEEDED", 504),
        Code::NotFound => ("NOT_FOUND", 404),
        Code::AlreadyExists => ("ALREADY_EXISTS", 409),
        Code::PermissionDenied => ("PERMISSION_DENIED", 403),
        Code::ResourceExhausted => ("RESOURCE_EXHAUSTED", 429),
        Code::FailedPrecondition => ("FAILED_PRECONDITION", 400),
        Code::Aborted => ("ABORTED", 409),
        Code::OutOfRange => ("OUT_OF_RANGE", 400),
        Code::Unimplemented => ("UNIMPLEMENTED", 501),
        Code::Internal => ("INTERNAL", 500),
        Code::Unavailable => ("UNAVAILABLE", 503),
        Code::DataLoss => ("DATA_LOSS", 500),
        Code::Unauthenticated => ("UNAUTHENTICATED", 401),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unary_method_has_a_route() {
        for method in POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let route = ROUTES.iter().find(|(_, _, path, _)| super::method(path) == method);
            assert_eq!(route.is_none(), method.is_server_streaming(), "{}", method.name());
        }
        for (method, pattern, ..) in ROUTES {
            let path = &format!("/v1/projects/p/{}", pattern.replace('*', "id"));
            let request = Rest.request(RestTarget { method, path, query: "" }, b"").unwrap();
            assert!(request.escape_ascii().to_string().contains("projects/p"), "{method} {path}");
        }
    }
}
