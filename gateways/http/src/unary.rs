//! The routes that translate JSON to one unary call.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost_reflect::{Kind, MessageDescriptor, Value as Field};
use serde_json::{Map, Value, json};
use trunkline_api::Status;
use trunkline_api::status::invalid;
use trunkline_api::v1::TopicOptions;
use trunkline_json::{decode, encoded_to_json, normalize, parse_body};
use trunkline_rpc::http_api::{HttpRequestBody, Outcome};
use trunkline_wire::update_mask::is_policy;

use crate::native::{Native, encode, malformed};
use crate::request::Request;
use crate::response;
use crate::routes::{Action, Route};

pub(crate) async fn serve(
    route: &'static Route,
    request: Request,
    body: Option<Box<dyn HttpRequestBody>>,
    native: Native,
) -> Outcome {
    let body = match body {
        Some(mut body) => body.read_all().await?,
        None => Bytes::new(),
    };
    let (message, wait) = to_message(route, request, body)?;
    let encoded = native.call_encoded(route.method, message, wait).await?;
    let message = encoded_to_json(route.descriptor.output().full_name(), encoded).map_err(malformed)?;
    Ok(response::json(&message))
}

/// Returns the encoded request of the route's method, and the time for which it may wait for messages.
fn to_message(route: &Route, mut request: Request, body: Bytes) -> Result<(Bytes, Duration), Status> {
    if body.trim_ascii() == b"null" {
        return Err(invalid("body", "must be an object"));
    }
    let (input, mut object) = (route.descriptor.input(), parse_body(&body)?);
    let mut mask = None;
    if matches!(route.action, Action::Create | Action::Update) {
        normalize(&mut object, &route.options(), "")?;
        if route.action == Action::Update && request.text("updateMask").trim_matches(',').is_empty() {
            request.fields.remove("updateMask");
            let paths = mask_of(&object, &route.options());
            if paths.is_empty() && request.fields.get("takeOwnership") != Some(&Value::Bool(true)) {
                return Err(invalid(
                    "body",
                    "must have an option to change, unless updateMask names one to reset",
                ));
            }
            mask = Some(paths);
        }
        // Without a mask, an option that the body states with its default value would not be compared.
        if input.get_field_by_name("compare_mask").is_some() && !object.is_empty() {
            let names: Vec<&str> = object.keys().map(String::as_str).collect();
            request.fields.entry("compareMask").or_insert_with(|| Value::from(names.join(",")));
        }
        request.fields.insert("options".to_owned(), Value::Object(object));
    } else {
        normalize(&mut object, &input, "")?;
        if let Some(name) = object.keys().find(|name| request.fields.contains_key(name.as_str())) {
            return Err(invalid(name.as_str(), "is in the URL, so it must not be in the body"));
        }
        request.fields.append(&mut object);
    }
    if route.action == Action::Key {
        let key = match (request.fields.remove("key"), request.fields.remove("binaryKey")) {
            (Some(Value::String(text)), None) => Value::from(STANDARD.encode(text)),
            (None, Some(base64)) => base64,
            _ => return Err(invalid("key", "or binaryKey must be set, but not both")),
        };
        request.fields.insert("key".to_owned(), key);
    }
    if route.action == Action::Pop {
        // An anonymous pop would acknowledge the messages of the previous one, which another worker may still process.
        request.fields.entry("delivery").or_insert_with(|| json!({}));
    }
    let wait = request.duration("wait").unwrap_or_default();
    let mut message = decode(input, Value::Object(request.fields))?;
    // The JSON form of a mask cannot express the name of every label.
    if let Some(paths) = mask
        && let Some(Field::Message(mask)) = message.get_field_by_name_mut("update_mask")
    {
        mask.set_field_by_name("paths", Field::List(paths.into_iter().map(Field::String).collect()));
    }
    Ok((encode(message), wait))
}

/// Returns the paths of the options, fields of policies and entries of maps in `options` that a client can set.
fn mask_of(options: &Map<String, Value>, descriptor: &MessageDescriptor) -> Vec<String> {
    let mut paths = Vec::new();
    for option in descriptor.fields().filter(|option| !TopicOptions::SET_BY_SERVER.contains(&option.name())) {
        let name = option.name();
        match (options.get(option.json_name()), option.kind()) {
            (Some(Value::Object(entries)), _) if option.is_map() => {
                paths.extend(entries.keys().map(|key| format!("{name}.{key}")));
            }
            (Some(Value::Object(given)), Kind::Message(policy)) if is_policy(&option) => {
                let fields = policy.fields().filter(|field| given.contains_key(field.json_name()));
                paths.extend(fields.map(|field| format!("{name}.{}", field.name())));
            }
            (value, _) => paths.extend(value.map(|_| name.to_owned())),
        }
    }
    paths
}
