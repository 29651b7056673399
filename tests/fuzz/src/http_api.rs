//! The target for the HTTP API. It builds requests from the OpenAPI document, so it needs no change for a new route.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use serde_json::{Map, Value};
use tokio::time::{Instant, timeout};
use trunkline_api::Status;
use trunkline_http::Gateway;
use trunkline_rpc::http_api::{
    HttpApi as _, HttpBackend, HttpCall, HttpRequestBody, HttpRoute, ResponseBody,
};
use trunkline_rpc::{CallOptions, Network, Peer, RawStream, TrafficClass};
use trunkline_testkit::fixture;
use trunkline_types::Role;
use trunkline_types::access::TicketScope;

use crate::input::Input;
use crate::session::DEADLINE;

/// Valid values of names, durations, times, masks and tokens, and values that are almost valid.
const TEXTS: [&str; 14] = [
    "main",
    "explicit",
    "scratch",
    "1",
    "1s",
    "0.000000001ms",
    "3650d",
    "9223372036854775807s",
    "1970-01-01T00:00:01Z",
    "9999-12-31T23:59:60-23:59",
    "labels",
    "AQID",
    "a=b",
    "",
];

static DOCUMENT: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(trunkline_http::document()).expect("the document is JSON"));
static GATEWAY: LazyLock<Gateway> = LazyLock::new(|| Gateway::new(&mut Registry::default()));

/// Returns a request for one operation, or `None` if an HTTP server would not accept its head.
pub(crate) fn request(input: &mut Input<'_>) -> Option<http::Request<Bytes>> {
    let (path, item) = input.pick(DOCUMENT["paths"].as_object()?)?;
    let (verb, operation) = input.pick(item.as_object()?)?;
    let (mut url, mut builder) =
        (format!("{path}?"), http::Request::builder().method(verb.to_uppercase().as_str()));
    for parameter in operation["parameters"].as_array()? {
        let (name, place) = (parameter["name"].as_str()?, parameter["in"].as_str()?);
        let text = match (place, name, input.below(4)) {
            ("path", "topic", 0..3) => "main".to_owned(),
            ("path", "consumer", 0..3) => "explicit".to_owned(),
            ("path", ..) | (_, _, 3) => to_text(value(&parameter["schema"], input)),
            _ => continue,
        };
        let escaped = text.bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat();
        match place {
            "path" => url = url.replace(&format!("{{{name}}}"), &escaped),
            "query" => url += &format!("{name}={escaped}&"),
            _ => builder = builder.header(name, text),
        }
    }
    let mut body = match operation.pointer("/requestBody/content/application~1json/schema") {
        Some(schema) => value(schema, input).to_string().into_bytes(),
        None => input.filler(),
    };
    let mut url = url.into_bytes();
    match input.below(8) {
        4 => input.mutate(&mut url),
        5 => input.mutate(&mut body),
        6 => builder = builder.header("content-length", input.number()),
        7 => builder = builder.header("accept", "text/event-stream"),
        _ => builder = builder.header("content-length", body.len()),
    }
    builder.uri(url.as_slice()).body(Bytes::from(body)).ok()
}

fn to_text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        Value::Array(items) => items.into_iter().map(to_text).collect(),
        other => other.to_string(),
    }
}

/// Returns a value that has the type of `schema`, but need not be valid.
fn value(schema: &Value, input: &mut Input<'_>) -> Value {
    if let Some(pointer) = schema["$ref"].as_str() {
        return value(DOCUMENT.pointer(&pointer[1..]).expect("the schema exists"), input);
    }
    if let Some(names) = schema["enum"].as_array() {
        return input.pick(names).cloned().unwrap_or_default();
    }
    match schema["type"].as_str() {
        Some("boolean") => Value::from(input.below(2) == 1),
        Some("string") => Value::from(text(input)),
        Some("array") => (0..input.below(3)).map(|_| value(&schema["items"], input)).collect(),
        Some("object") => {
            let mut object = Map::new();
            for (name, property) in schema["properties"].as_object().into_iter().flatten() {
                if input.below(3) == 2 {
                    object.insert(name.clone(), value(property, input));
                }
            }
            if schema["additionalProperties"].is_object() {
                object.insert(text(input), value(&schema["additionalProperties"], input));
            }
            Value::Object(object)
        }
        _ => Value::from(input.number()),
    }
}

fn text(input: &mut Input<'_>) -> String {
    let original = input.pick(TEXTS).unwrap_or_default().as_bytes();
    let bytes = match input.below(4) {
        2 => input.mutated(original),
        3 => input.filler(),
        _ => original.to_vec(),
    };
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Passes `request` to the gateway, and reads the response until the deadline.
pub(crate) async fn send(network: Network, request: http::Request<Bytes>) {
    let (head, body) = request.into_parts();
    let Some(HttpRoute::Call(HttpCall { serve, finish, .. })) = GATEWAY.route(&head) else { return };
    let body: Box<dyn HttpRequestBody> = Box::new(body);
    let backend: Arc<dyn HttpBackend> = Arc::new(Servers(network));
    let outcome = serve(body, backend).await;
    if let ResponseBody::Stream(mut parts) = finish(outcome).into_body() {
        let _ = timeout(DEADLINE, async move { while let Some(Ok(_)) = parts.next().await {} }).await;
    }
}

/// The push server and the pop server of one datacenter.
struct Servers(Network);

fn server_of(path: &str) -> Peer {
    let role = if path.starts_with("/trunkline.v1.PopService/") { Role::Pop } else { Role::Push };
    Peer::new(fixture::node(role, &"nyc".into(), 1).address, TrafficClass::Calls)
}

impl HttpBackend for Servers {
    fn call(
        &self,
        path: &'static str,
        request: Bytes,
        _: Duration,
        _: bool,
    ) -> BoxFuture<'_, Result<Bytes, Status>> {
        let options = CallOptions::until(Instant::now() + DEADLINE);
        let response = self.0.transport().call(&server_of(path), path, request.into(), options);
        Box::pin(async move { Ok(response.await?.into_bytes()) })
    }

    fn open(&self, path: &'static str) -> BoxFuture<'_, Result<RawStream, Status>> {
        self.0.transport().open(&server_of(path), path, CallOptions::until(Instant::now() + DEADLINE))
    }

    fn ticket_scope(&self) -> Option<&TicketScope> {
        None
    }

    fn issue_ticket(&self, _: TicketScope, _: Duration) -> Result<Option<(String, SystemTime)>, Status> {
        Ok(None)
    }
}
