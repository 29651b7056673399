//! Generates the [OpenAPI 3.1](https://spec.openapis.org/oas/v3.1.0) document from the routes and the .proto files.

use std::sync::LazyLock;

use prost_reflect::{FieldDescriptor, MessageDescriptor};
use serde_json::{Map, Value, json};
use trunkline_json::{CONTENT_FIELDS, Element, STATUS, Scalar, fields_of, omits_default, written_fields};
use trunkline_types::limits::{BATCH_MESSAGES_MAX, NAME_BYTES_MAX};
use trunkline_wire::reflection::{comment, descriptor, short_name};

use crate::response::{EVENT_STREAM, JSON, RAW};
use crate::routes::{
    ATTRIBUTE, Action, HEADER_PARAMETER, PREFIX, PRODUCER_ID_DESCRIPTION, Parameter, ROUTES, Route, variables,
};

const INTRODUCTION: &str = "The HTTP API of Trunkline, on the client port of each datacenter. Most descriptions are those of \
    the gRPC API, which writes a field such as `maxMessages` as `max_messages`.";

const PUSH: &str = "Pushes the body as one message of up to 100,000,000 bytes, whatever its `Content-Type`. A body above 14 MiB \
    needs a `Content-Length`, and must not be compressed. Creates the topic if it is missing, unless `requireTopic` is set.\n\n\
    An error whose metadata has `stored` = `no` has stored nothing. After any other, retry only with `producerId`.\n\n\
    Needs the push permission, and the create permission if the topic must be created.";
const PUSH_BATCH: &str = "Pushes 1 to 1,000 messages, with at most 1 MiB each and 4 MiB in total, in order. Creates the topic if it \
    is missing, unless `requireTopic` is set.\n\n\
    Each message has its own result, which can have an `error` although the status is 200. An error whose metadata has `stored` = \
    `no` has stored nothing. After any other, retry only with `producerId`.\n\n\
    Needs the push permission, and the create permission if the topic must be created.";
const POP: &str = "Returns the next messages of a subscription, or no deliveries if none is available within `wait`. A message \
    is delivered again unless its token is acknowledged before the ack deadline, with `ack` or in `ackTokens` of a later pop.\n\n\
    Needs the consume permission.";
const UPDATE: &str = "Changes only the options, fields and labels in the body. To reset one, name it in `updateMask` and leave it out of \
    the body.";
const DOWNLOAD: &str = "Returns the payload of one message, of any size. Fails with 404 if the message has expired, or does \
    not exist within `wait`.\n\nNeeds the consume permission.";
const EVENTS: &str = "Streams the messages of a topic as server-sent events, without a subscription. The stream does not end \
    by itself. The data of each event is JSON.\n\n\
    - `start` is the first event, and has the `topicId`.\n\
    - `message` is a `ReceivedMessage`. The ID of the event has the last message ID of each partition, joined by dots, so any \
    datacenter can continue after it.\n\
    - `expired` has the range `from` (inclusive) `to` (exclusive) of the messages that retention has removed from a \
    `partition`.\n\
    - `heartbeat` is sent after 10 s of silence.\n\
    - `error` is an `Error`, and ends the stream. If the request accepts `text/event-stream`, this event also replaces the \
    statuses 429 and 5xx, because an `EventSource` would not reconnect after them.\n\n\
    Needs the consume permission, and counts toward the principal's quota of open streams.";
const TICKET: &str = "Issues a ticket: a short-lived credential that can only read this topic, in every datacenter. A browser \
    passes it in the query parameter `ticket`.\n\nNeeds the consume permission.";

const ERRORS: [(&str, &str); 7] = [
    ("400", "The request is invalid."),
    ("401", "The credential is missing, invalid or expired."),
    ("403", "The principal lacks a permission, or the origin of the web page is not allowed."),
    ("404", "The topic, subscription or message does not exist."),
    ("409", "The request conflicts with the current state, such as other options or an expired delivery."),
    (
        "429",
        "A quota or a limit of the server is reached. Retry after `Retry-After`, if the response has that header.",
    ),
    ("5XX", "The server cannot serve the call now. Retry, or use another datacenter."),
];

/// Returns the OpenAPI document of the HTTP API, as indented JSON.
pub fn document() -> &'static str {
    static DOCUMENT: LazyLock<String> =
        LazyLock::new(|| generate("Trunkline", INTRODUCTION, &ROUTES, &ERRORS));
    &DOCUMENT
}

/// Returns the document of an API as indented JSON. `errors` has the meaning of each HTTP status other than 200.
pub(crate) fn generate(title: &str, introduction: &str, routes: &[Route], errors: &[(&str, &str)]) -> String {
    let (mut schemas, mut paths) = (Schemas(error_schemas()), json!({}));
    for route in routes {
        paths[format!("{PREFIX}{}", route.template)][route.verb.to_ascii_lowercase()] =
            operation(route, errors, &mut schemas);
    }
    let mut responses = json!({});
    for &(code, description) in errors {
        responses[format!("Error{code}")] =
            json!({"description": description, "content": content(JSON, reference("Error"))});
    }
    let token = "A token of the cluster or of its identity provider. A cluster without TLS needs none.";
    let document = json!({
        "openapi": "3.1.0",
        "info": {"title": title, "version": "v1", "description": introduction},
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {
            "schemas": schemas.0,
            "responses": responses,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT", "description": token}},
        },
    });
    format!("{document:#}\n")
}

fn operation(route: &Route, errors: &[(&str, &str)], schemas: &mut Schemas) -> Value {
    let method = &route.descriptor;
    let own = comment(&method.parent_file(), method.path());
    let description = match route.action {
        Action::Push => PUSH.to_owned(),
        Action::PushBatch => PUSH_BATCH.to_owned(),
        Action::Pop => POP.to_owned(),
        Action::Update => format!("{UPDATE}\n\n{own}"),
        Action::Download => DOWNLOAD.to_owned(),
        Action::Events => EVENTS.to_owned(),
        Action::Ticket => TICKET.to_owned(),
        Action::Query | Action::Read | Action::Key | Action::Create | Action::Post => own,
    };
    let mut parameters: Vec<Value> = variables(route.template).map(path_parameter).collect();
    parameters.extend(route.query.iter().map(query_parameter));
    let binary = || json!({"type": "string", "format": "binary"});
    let success = match route.action {
        Action::Push => content(JSON, schemas.reference(&descriptor("trunkline.v1.PushResult"))),
        Action::Download => content(RAW, binary()),
        Action::Events => {
            let description =
                "Continues after the event with this ID. A browser sends it when it reconnects.";
            parameters.push(json!({"name": "Last-Event-ID", "in": "header", "description": description, "schema": {"type": "string"}}));
            content(EVENT_STREAM, json!({"type": "string"}))
        }
        Action::Ticket => content(JSON, ticket_schema()),
        _ => content(JSON, schemas.reference(&method.output())),
    };
    let mut responses = json!({"200": {"description": "The call has succeeded.", "content": success}});
    for &(code, _) in errors {
        responses[code] = json!({"$ref": format!("#/components/responses/Error{code}")});
    }
    let mut operation = json!({"operationId": route.operation, "description": description, "parameters": parameters, "responses": responses});
    let body = match route.action {
        Action::Push => content(RAW, binary()),
        Action::PushBatch => content(JSON, schemas.batch()),
        Action::Create | Action::Update => content(JSON, schemas.reference(&route.options())),
        Action::Post | Action::Pop => {
            let input = method.input();
            let fields = fields_of(&input)
                .filter(|field| !variables(route.template).any(|name| name == field.json_name()));
            content(JSON, object(schemas.properties(fields.collect())))
        }
        _ => return operation,
    };
    operation["requestBody"] = json!({"content": body});
    operation
}

fn path_parameter(name: &str) -> Value {
    let named = |pattern: &str| json!({"type": "string", "pattern": pattern, "maxLength": NAME_BYTES_MAX});
    let (description, schema) = match name {
        "topic" => ("The name of the topic.", named("^[A-Za-z0-9._-]+$")),
        "consumer" => ("The name of the subscription within the topic.", named("^@?[A-Za-z0-9._-]+$")),
        "messageId" => ("The ID of the message in its partition.", json!({"type": "integer", "minimum": 1})),
        "receipt" => ("The receipt of a push.", json!({"type": "string"})),
        "datacenter" => ("The name of the datacenter.", json!({"type": "string"})),
        "node" => ("The name of the node.", json!({"type": "string"})),
        _ => unreachable!("the path parameter {name} needs a description"),
    };
    json!({"name": name, "in": "path", "required": true, "description": description, "schema": schema})
}

fn query_parameter(Parameter { name, scalar, description }: &Parameter) -> Value {
    let schema = match scalar {
        _ if name == ATTRIBUTE => json!({"type": "array", "items": {"type": "string", "pattern": "="}}),
        _ if name == HEADER_PARAMETER => json!({"type": "array", "items": {"type": "string"}}),
        Scalar::Uint64 => json!({"type": "integer", "minimum": 0}),
        _ => scalar.schema(),
    };
    json!({"name": name, "in": "query", "description": describe(description.clone(), scalar), "schema": schema})
}

/// Adds the meaning of each value of an enum to the `description` of a field.
fn describe(mut description: String, scalar: &Scalar) -> String {
    if let Scalar::Enum(values) = scalar {
        description.push('\n');
        for value in values.values() {
            let meaning = comment(&value.parent_file(), value.path()).replace('\n', " ");
            description += &format!("\n- `{}`: {meaning}", short_name(&value));
        }
    }
    description
}

fn content(media_type: &str, schema: Value) -> Value {
    let mut content = json!({});
    content[media_type]["schema"] = schema;
    content
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn object(properties: Value) -> Value {
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

fn ticket_schema() -> Value {
    let mut schema = object(json!({
        "ticket": {"type": "string", "description": "The ticket, which needs no escaping in a URL. Empty in a cluster without TLS."},
        "expireTime": {"type": "string", "format": "date-time", "description": "The time at which the ticket and its streams end."},
        "topicId": {"type": "string", "description": "The ID of the topic. The ticket cannot read a later topic with the same name."},
    }));
    schema["required"] = json!(["ticket", "topicId"]);
    schema
}

fn header_properties() -> Value {
    json!({
        "name": {"type": "string", "description": "The name, which need not be unique."},
        "value": {"type": ["string", "null"], "contentEncoding": "base64", "description": "The value, which can be null."},
    })
}

fn error_schemas() -> Map<String, Value> {
    let detail = object(json!({
        "@type": {"type": "string"},
        "domain": {"type": "string"},
        "reason": {"type": "string", "description": "The cause, such as `DELIVERY_EXPIRED`."},
        "metadata": {
            "type": "object",
            "additionalProperties": {"type": "string"},
            "description": "Has `stored` = `no` if the call has certainly stored nothing.",
        },
    }));
    let mut status = object(json!({
        "code": {"type": "integer", "description": "The HTTP status code."},
        "status": {"type": "string", "description": "The name of the gRPC status code, such as `NOT_FOUND`."},
        "message": {"type": "string", "description": "The problem and the next step, in English. Do not parse it."},
        "details": {"type": "array", "items": detail},
    }));
    status["required"] = json!(["code", "status", "message", "details"]);
    let mut error = object(json!({"error": reference("Status")}));
    error["required"] = json!(["error"]);
    Map::from_iter([("Status".to_owned(), status), ("Error".to_owned(), error)])
}

/// The schemas of the messages that the document refers to, by name.
struct Schemas(Map<String, Value>);

impl Schemas {
    /// Returns a reference to the schema of `message`, and adds that schema if it is missing.
    fn reference(&mut self, message: &MessageDescriptor) -> Value {
        if message.full_name() != STATUS && !self.0.contains_key(message.name()) {
            let properties = match message.full_name() {
                "trunkline.v1.ReceivedMessage" => self.received_properties(message),
                "trunkline.v1.Message" => self.pushed_properties(message),
                "trunkline.v1.Header" => header_properties(),
                _ => self.properties(written_fields(message)),
            };
            let mut schema = object(properties);
            schema["description"] = comment(&message.parent_file(), message.path()).into();
            self.0.insert(message.name().to_owned(), schema);
        }
        reference(message.name())
    }

    /// Returns the schema of the body that has several messages.
    fn batch(&mut self) -> Value {
        let message = self.reference(&descriptor("trunkline.v1.Message"));
        let messages =
            json!({"type": "array", "items": message, "minItems": 1, "maxItems": BATCH_MESSAGES_MAX});
        let mut schema = object(json!({"messages": messages}));
        schema["required"] = json!(["messages"]);
        schema
    }

    fn pushed_properties(&mut self, message: &MessageDescriptor) -> Value {
        let mut properties = self.properties(fields_of(message).collect());
        let text = "The payload as text. A message needs exactly one of `payload`, `payloadBase64` and `nullPayload`.";
        properties["payload"] = json!({"type": "string", "description": text});
        properties["payloadBase64"] = json!({"type": "string", "contentEncoding": "base64", "description": "The payload as any bytes."});
        properties["producerId"] = json!({"type": "string", "description": PRODUCER_ID_DESCRIPTION});
        properties
    }

    fn received_properties(&mut self, received: &MessageDescriptor) -> Value {
        let content = descriptor("trunkline.v1.Message");
        let own = fields_of(received).filter(|field| field.name() != "message");
        let fields = own.chain(content.fields().filter(|field| CONTENT_FIELDS.contains(&field.name())));
        let mut properties = self.properties(fields.collect());
        let text = "The payload, if it is UTF-8 without control characters other than tabs and line breaks.";
        properties["payload"] = json!({"type": "string", "description": text});
        properties["payloadBase64"] =
            json!({"type": "string", "contentEncoding": "base64", "description": "Any other payload."});
        properties["nullPayload"] =
            json!({"const": true, "description": "Replaces the payload of a message that has none."});
        properties["large"]["description"] =
            "Replaces a payload above 1 MiB. Get it with the operation `download`.".into();
        properties
    }

    fn properties(&mut self, fields: Vec<FieldDescriptor>) -> Value {
        let mut properties = json!({});
        for field in fields {
            let mut description = comment(&field.parent_file(), field.path());
            if omits_default(&field) {
                description += "\n\nA response omits this field if it is 0, empty or unspecified.";
            }
            let (element, description) = match Element::of(&field) {
                Element::Scalar(scalar) => (scalar.schema(), describe(description, &scalar)),
                Element::Object(message) => (self.reference(&message), description),
            };
            let mut schema = if field.is_map() {
                json!({"type": "object", "additionalProperties": element})
            } else if field.is_list() {
                json!({"type": "array", "items": element})
            } else {
                element
            };
            schema["description"] = description.into();
            properties[field.json_name()] = schema;
        }
        properties
    }
}
