//! The lines of an export: a header, and then one `SavedMessage` each, in the form of [`trunkline_json`].

use std::io::{self, Write};

use bytes::Bytes;
use serde_json::{Map, Value, json};
use trunkline_api::status::invalid;
use trunkline_api::{Status, v1};
use trunkline_json::{
    CONTENT_FIELDS, content_from_json, from_json, json_name, to_json, with_fields, write_line,
};
use trunkline_types::hash64;
use trunkline_types::limits::PAYLOAD_INLINE_BYTES_MAX;

use crate::format::{CompactedPart, IdRange, describe_payload, placeholder};
use crate::writer::{Source, restored_partition};

/// Writes the first line.
pub(super) fn write_header(
    output: &mut impl Write,
    format: u32,
    cluster_id: u64,
    topic: &v1::Topic,
    partitions: &[IdRange],
) -> io::Result<()> {
    let ids = partitions.iter().flat_map(|range| [range.first_id, range.last_id, range.count()]);
    let identity =
        Vec::from_iter([cluster_id, topic.topic_id].into_iter().chain(ids).flat_map(u64::to_be_bytes));
    let header = json!({
        "kind": "topic",
        "format": format,
        // Equal in exports of the same messages, so that either can resume an import.
        "restoreId": hash64(&identity).to_string(),
        "clusterId": cluster_id.to_string(),
        "topic": to_json(topic),
        "partitions": Value::from_iter(partitions.iter().map(|&range| to_json(&restored_partition(range)))),
    });
    writeln!(output, "{header}")
}

/// The reverse of [`write_header`].
pub(super) fn parse_header(header: &Value) -> Result<(v1::TopicOptions, Source), Status> {
    let number = |name: &str| {
        let parsed = header[name].as_str().and_then(|text| text.parse::<u64>().ok());
        parsed.ok_or_else(|| invalid(name, "must be a number in quotes, as `trunkline export` writes it"))
    };
    let (restore_id, cluster_id) = (number("restoreId")?, number("clusterId")?);
    let v1::Topic { name, topic_id, options } = from_json(header["topic"].clone())?;
    let (options, mut partitions) = (options.unwrap_or_default(), Vec::new());
    for partition in header["partitions"].as_array().into_iter().flatten() {
        let v1::RestoredPartition { first_id, last_id, gaps } = from_json(partition.clone())?;
        let compacted = gaps.map(|v1::RestoredGaps { below, messages }| CompactedPart { below, messages });
        partitions.push(IdRange { first_id, last_id, compacted });
    }
    if partitions.len() != options.partition_count().get() as usize {
        return Err(invalid("partitions", "must have one entry for each partition of the topic"));
    }
    Ok((options, Source { name, restore_id, cluster_id, topic_id, partitions }))
}

/// Writes the line of a message. `large_payload` is set if the payload is stored outside `saved`.
pub(super) fn write_message(
    output: &mut impl Write,
    partition: u32,
    mut saved: v1::SavedMessage,
    large_payload: Option<Bytes>,
) -> io::Result<()> {
    let received = saved.received.get_or_insert_default();
    (received.partition, received.large) = (partition, None);
    if let Some(payload) = large_payload {
        received.message.get_or_insert_default().payload = payload;
    }
    // An export also keeps a year above 9999, which starts with a plus sign, as in ISO 8601.
    let timestamp =
        received.message.as_ref().and_then(|message| message.timestamp).map(|time| time.to_string());
    let line = with_fields(to_json(&saved), json!({"kind": "message", "timestamp": timestamp}));
    write_line(output, &line)
}

/// Returns the partition, the message, and its payload if that is large. Rejects unknown fields, because a misspelled field
/// would lose data.
pub(super) fn parse_message(mut line: Value) -> Result<(u32, v1::SavedMessage, Option<Bytes>), Status> {
    let special = take(&mut line, &["kind", "timestamp"]);
    let mut content = take(&mut line, &["payload", "payload_base64"]);
    content.retain(|_, payload| !payload.is_null());
    content.extend(take(&mut line, &CONTENT_FIELDS));
    content.extend(take(&mut line, &["null_payload", "producer_id", "producer_sequence"]));
    let saved = take(&mut line, &["commit_time", "lost", "aborted", "no_timestamp", "for_recipient_only"]);
    let saved: v1::SavedMessage = from_json(Value::Object(saved))?;
    let mut received: v1::ReceivedMessage = from_json(line)?;
    let (partition, commit_time) =
        (std::mem::take(&mut received.partition), Some(saved.commit_time.unwrap_or_default()));
    if saved.lost {
        let lost = placeholder(received.message_id, commit_time);
        return Ok((partition, v1::SavedMessage { aborted: saved.aborted, ..lost }, None));
    }
    if received.message.is_some() || received.large.is_some() {
        return Err(invalid("message", "and large are not fields of an export"));
    }
    let mut message = content_from_json(content)?;
    if let Some(time) = special.get("timestamp") {
        let parsed = time.as_str().and_then(|text| text.parse::<prost_types::Timestamp>().ok());
        message.timestamp =
            Some(parsed.ok_or_else(|| invalid("timestamp", "must be a time such as 2030-01-15T08:00:00Z"))?);
    }
    let large_payload =
        (message.payload.len() > PAYLOAD_INLINE_BYTES_MAX).then(|| std::mem::take(&mut message.payload));
    (received.message, received.large) = (Some(message), large_payload.as_deref().map(describe_payload));
    Ok((partition, v1::SavedMessage { received: Some(received), commit_time, ..saved }, large_payload))
}

/// Moves the fields with these protobuf names from `line` to a new object.
fn take(line: &mut Value, names: &[&str]) -> Map<String, Value> {
    names.iter().filter_map(|name| line.as_object_mut()?.remove_entry(&json_name(name))).collect()
}
