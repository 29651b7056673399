//! Describes an administrator's request for the audit log.

use serde_json::Value;
use trunkline_api::Name;
use trunkline_json::to_json;
use trunkline_rpc::declaration::target;

/// Returns all fields of a request that holds no secret, as the target of an audit record, such as `prefix=a. topics=3`.
/// Lists are written as JSON, and have no size limit.
pub(crate) fn all_fields(request: &impl Name) -> String {
    let mut fields = Vec::new();
    add_fields("", &to_json(request), &mut fields);
    fields.join(" ")
}

fn add_fields(name: &str, value: &Value, fields: &mut Vec<String>) {
    match value {
        Value::Object(object) if name.is_empty() || !object.is_empty() => {
            for (key, value) in object {
                let path = match (name, key.as_str()) {
                    ("", _) => snake_case(key),
                    // A message that only wraps an optional number.
                    (_, "value") => name.to_owned(),
                    _ => format!("{name}.{}", snake_case(key)),
                };
                add_fields(&path, value, fields);
            }
        }
        Value::String(text) => fields.push(target(name, text)),
        other => fields.push(format!("{name}={other}")),
    }
}

fn snake_case(camel_case: &str) -> String {
    let mut name = String::new();
    for letter in camel_case.chars() {
        name.extend(letter.is_ascii_uppercase().then_some('_'));
        name.push(letter.to_ascii_lowercase());
    }
    name
}

#[cfg(test)]
mod tests {
    use trunkline_api::admin_v1::{LimitUpdate, SetPrincipalQuotaRequest};

    use super::*;

    #[test]
    fn fields_of_a_quota_are_plain_pairs() {
        let described = all_fields(&SetPrincipalQuotaRequest {
            principal: "alice".to_owned(),
            bytes_per_second: Some(LimitUpdate { value: Some(1_000) }),
            streams: Some(LimitUpdate { value: None }),
            ..SetPrincipalQuotaRequest::default()
        });
        let mut fields = Vec::from_iter(described.split(' ').filter(|field| *field != "delete=false"));
        fields.sort_unstable();
        assert_eq!(fields, ["bytes_per_second=1000", "principal=alice", "streams={}"]);
    }
}
