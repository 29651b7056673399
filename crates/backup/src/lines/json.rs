//! The JSON objects of an export. Times are in RFC 3339, and integers that can exceed 2^53 are strings.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trunkline_api::v1;
use trunkline_types::hash64;
use trunkline_types::limits::PAYLOAD_INLINE_BYTES_MAX;

use crate::format::{CompactedPart, FORMAT, IdRange, as_text, describe_payload, placeholder};
use crate::reader::lost_below;
use crate::writer::Source;

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(super) enum Line {
    Topic(Header),
    Message(MessageLine),
}

/// The first line.
#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) format: u32,
    /// Equal in exports of the same messages, so that either can resume an import.
    #[serde(with = "as_text")]
    restore_id: u64,
    #[serde(with = "as_text")]
    cluster_id: u64,
    #[serde(with = "as_text")]
    topic_id: u64,
    name: String,
    #[serde(default)]
    options: Options,
    /// With `last_id`, the messages of partition 0.
    first_id: u64,
    last_id: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compacted: Option<CompactedPart>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    further_partitions: Vec<FurtherPartition>,
}

/// A partition after the first.
#[derive(Serialize, Deserialize)]
struct FurtherPartition {
    first_id: u64,
    last_id: u64,
    #[serde(default)]
    declared_lost_below: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compacted: Option<CompactedPart>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Options {
    default_ack_level: Option<String>,
    message_bytes_max: u64,
    labels: BTreeMap<String, String>,
    retention_age: Option<String>,
    retention_bytes: u64,
    retain_until_acknowledged: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    retain_within_limits: bool,
    declared_lost_below: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    default_ttl: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compression: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partitions_added: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    retain_forever: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kafka_local_acks: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kafka_settings: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cleanup_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tombstone_retention: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compaction_lag_min: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compaction_lag_max: Option<String>,
}

impl Header {
    pub(super) fn new(cluster_id: u64, topic: &v1::Topic, partitions: &[IdRange]) -> Self {
        let options = topic.options.clone().unwrap_or_default();
        let compression = Some(options.compression()).filter(|used| *used != v1::Compression::Unspecified);
        let policy = Some(options.cleanup_policy()).filter(|used| *used != v1::CleanupPolicy::Unspecified);
        let ids = partitions.iter().flat_map(|range| [range.first_id, range.last_id, range.count()]);
        let identity =
            Vec::from_iter([cluster_id, topic.topic_id].into_iter().chain(ids).flat_map(u64::to_be_bytes));
        let further =
            (1_u32..).zip(&partitions[1..]).map(|(partition, &IdRange { first_id, last_id, compacted })| {
                FurtherPartition {
                    first_id,
                    last_id,
                    declared_lost_below: lost_below(&options, partition),
                    compacted,
                }
            });
        let further_partitions = further.collect();
        Self {
            format: FORMAT,
            restore_id: hash64(&identity),
            cluster_id,
            topic_id: topic.topic_id,
            name: topic.name.clone(),
            options: Options {
                default_ack_level: Some(options.default_ack_level().as_str_name().to_owned()),
                message_bytes_max: options.message_bytes_max,
                labels: options.labels,
                retention_age: options.retention_age.map(|age| age.to_string()),
                retention_bytes: options.retention_bytes,
                retain_until_acknowledged: options.retain_until_acknowledged.map(|age| age.to_string()),
                retain_within_limits: options.retain_within_limits,
                declared_lost_below: options.declared_lost_below,
                default_ttl: options.default_ttl.map(|ttl| ttl.to_string()),
                compression: compression.map(|used| used.as_str_name().to_owned()),
                partitions_added: options.partitions_added,
                retain_forever: options.retain_forever,
                kafka_local_acks: options.kafka_local_acks,
                kafka_settings: options.kafka_settings,
                cleanup_policy: policy.map(|used| used.as_str_name().to_owned()),
                tombstone_retention: options.tombstone_retention.map(|time| time.to_string()),
                compaction_lag_min: options.compaction_lag_min.map(|time| time.to_string()),
                compaction_lag_max: options.compaction_lag_max.map(|time| time.to_string()),
            },
            first_id: partitions[0].first_id,
            last_id: partitions[0].last_id,
            compacted: partitions[0].compacted,
            further_partitions,
        }
    }

    pub(super) fn into_parts(self) -> Result<(v1::TopicOptions, Source), String> {
        let (options, further) = (self.options, self.further_partitions);
        let lost = (1_u32..).zip(further.iter().map(|partition| partition.declared_lost_below));
        let level = options.default_ack_level.map(|name| {
            v1::AckLevel::from_str_name(&name).ok_or(format!("default_ack_level: {name} is not an ack level"))
        });
        let compression = options.compression.map(|name| {
            v1::Compression::from_str_name(&name).ok_or(format!("compression: {name} is not known"))
        });
        let policy = options.cleanup_policy.map(|name| {
            v1::CleanupPolicy::from_str_name(&name).ok_or(format!("cleanup_policy: {name} is not known"))
        });
        let options = v1::TopicOptions {
            default_ack_level: level.transpose()?.unwrap_or_default().into(),
            message_bytes_max: options.message_bytes_max,
            labels: options.labels,
            retention_age: parse("retention_age", options.retention_age)?,
            retention_bytes: options.retention_bytes,
            retain_until_acknowledged: parse("retain_until_acknowledged", options.retain_until_acknowledged)?,
            retain_within_limits: options.retain_within_limits,
            declared_lost_below: options.declared_lost_below,
            restore: None,
            default_ttl: parse("default_ttl", options.default_ttl)?,
            compression: compression.transpose()?.unwrap_or_default().into(),
            partitions: if further.is_empty() {
                0
            } else {
                u32::try_from(further.len() + 1).unwrap_or(u32::MAX)
            },
            partitions_lost_below: lost.filter(|(_, below)| *below > 0).collect(),
            restored_partitions: Vec::new(),
            partitions_added: options.partitions_added,
            retain_forever: options.retain_forever,
            kafka_local_acks: options.kafka_local_acks,
            kafka_settings: options.kafka_settings,
            cleanup_policy: policy.transpose()?.unwrap_or_default().into(),
            tombstone_retention: parse("tombstone_retention", options.tombstone_retention)?,
            compaction_lag_min: parse("compaction_lag_min", options.compaction_lag_min)?,
            compaction_lag_max: parse("compaction_lag_max", options.compaction_lag_max)?,
        };
        let mut partitions =
            vec![IdRange { first_id: self.first_id, last_id: self.last_id, compacted: self.compacted }];
        partitions.extend(further.iter().map(|one| IdRange {
            first_id: one.first_id,
            last_id: one.last_id,
            compacted: one.compacted,
        }));
        let source = Source {
            name: self.name,
            restore_id: self.restore_id,
            cluster_id: self.cluster_id,
            topic_id: self.topic_id,
            partitions,
        };
        Ok((options, source))
    }
}

/// The line of one message. Unknown fields are rejected, because a misspelled field would lose data.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct MessageLine {
    #[serde(skip_serializing_if = "is_first_partition")]
    pub(super) partition: u32,
    message_id: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    push_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    commit_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    due_time: Option<String>,
    /// The producer's timestamp. A year above 9999 starts with a plus sign, as in ISO 8601.
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<MessageHeader>,
    /// 32 hexadecimal digits.
    #[serde(skip_serializing_if = "Option::is_none")]
    producer_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer_sequence: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    provenance: Option<Box<Provenance>>,
    /// Replaces `payload_base64`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    null_payload: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
}

/// One entry of `Message.headers`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageHeader {
    name: String,
    value_base64: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Provenance {
    kind: String,
    #[serde(default, with = "as_text")]
    origin: u64,
    #[serde(with = "as_text")]
    topic_id: u64,
    consumer: String,
    #[serde(with = "as_text")]
    subscription_instance: u64,
    #[serde(default, skip_serializing_if = "is_first_partition")]
    partition: u32,
    original_id: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    replaced_attributes: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_expire_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_publish_time: Option<String>,
}

impl MessageLine {
    /// `large_payload` is set if the payload is stored outside `saved`.
    pub(super) fn new(partition: u32, saved: v1::SavedMessage, large_payload: Option<&[u8]>) -> Self {
        let received = saved.received.unwrap_or_default();
        let message = received.message.unwrap_or_default();
        let producer_id = <[u8; 16]>::try_from(&message.producer_id[..]).ok().map(u128::from_be_bytes);
        let has_payload = !saved.lost && !message.null_payload;
        Self {
            partition,
            message_id: received.message_id,
            lost: saved.lost,
            push_time: received.push_time.map(|time| time.to_string()),
            commit_time: saved.commit_time.map(|time| time.to_string()),
            expire_time: received.expire_time.map(|time| time.to_string()),
            due_time: received.due_time.map(|time| time.to_string()),
            timestamp: message.timestamp.map(|time| time.to_string()),
            key: message.key,
            key_base64: message.binary_key.map(|key| STANDARD.encode(key)),
            attributes: message.attributes,
            headers: message.headers.into_iter().map(MessageHeader::new).collect(),
            producer_id: producer_id.map(|id| format!("{id:032x}")),
            producer_sequence: producer_id.map(|_| message.producer_sequence.to_string()),
            provenance: received.provenance.map(|provenance| Box::new(Provenance::new(*provenance))),
            null_payload: message.null_payload,
            payload_base64: has_payload.then(|| STANDARD.encode(large_payload.unwrap_or(&message.payload))),
        }
    }

    /// Returns the message, and its payload if that is large.
    pub(super) fn into_parts(self) -> Result<(v1::SavedMessage, Option<Bytes>), String> {
        let commit_time = Some(parse("commit_time", self.commit_time)?.unwrap_or_default());
        if self.lost {
            return Ok((placeholder(self.message_id, commit_time), None));
        }
        let payload = match (decode("payload_base64", self.payload_base64)?, self.null_payload) {
            (Some(payload), false) => payload,
            (None, true) => Bytes::new(),
            (None, false) => return Err("payload_base64 is missing".to_owned()),
            (Some(_), true) => return Err("null_payload cannot be combined with payload_base64".to_owned()),
        };
        let (payload, large_payload) = if payload.len() > PAYLOAD_INLINE_BYTES_MAX {
            (Bytes::new(), Some(payload))
        } else {
            (payload, None)
        };
        let producer_id = self.producer_id.map(|id| u128::from_str_radix(&id, 16)).transpose();
        let producer_id = producer_id.map_err(|_| "producer_id must be 32 hexadecimal digits")?;
        let message = v1::Message {
            payload,
            null_payload: self.null_payload,
            key: self.key,
            binary_key: decode("key_base64", self.key_base64)?,
            attributes: self.attributes,
            headers: self.headers.into_iter().map(MessageHeader::into_message).collect::<Result<_, _>>()?,
            timestamp: parse("timestamp", self.timestamp)?,
            producer_id: producer_id.map(|id| Bytes::copy_from_slice(&id.to_be_bytes())).unwrap_or_default(),
            producer_sequence: parse("producer_sequence", self.producer_sequence)?.unwrap_or(0),
            ..v1::Message::default()
        };
        let received = v1::ReceivedMessage {
            message_id: self.message_id,
            message: Some(message),
            push_time: parse("push_time", self.push_time)?,
            due_time: parse("due_time", self.due_time)?,
            large: large_payload.as_deref().map(describe_payload),
            provenance: self
                .provenance
                .map(|provenance| provenance.into_message())
                .transpose()?
                .map(Box::new),
            expire_time: parse("expire_time", self.expire_time)?,
            ..v1::ReceivedMessage::default()
        };
        Ok((
            v1::SavedMessage { received: Some(received), commit_time, lost: false, waiting: false },
            large_payload,
        ))
    }
}

impl MessageHeader {
    fn new(header: v1::Header) -> Self {
        Self { name: header.name, value_base64: header.value.map(|value| STANDARD.encode(value)) }
    }

    fn into_message(self) -> Result<v1::Header, String> {
        Ok(v1::Header { name: self.name, value: decode("headers.value_base64", self.value_base64)? })
    }
}

impl Provenance {
    fn new(provenance: v1::Provenance) -> Self {
        Self {
            kind: provenance.kind().as_str_name().to_owned(),
            origin: provenance.origin,
            topic_id: provenance.topic_id,
            consumer: provenance.consumer,
            subscription_instance: provenance.subscription_instance,
            partition: provenance.partition,
            original_id: provenance.original_id,
            replaced_attributes: provenance.replaced_attributes,
            previous_id: (provenance.previous_id > 0).then_some(provenance.previous_id),
            previous_expire_time: provenance.previous_expire_time.map(|time| time.to_string()),
            previous_publish_time: provenance.previous_publish_time.map(|time| time.to_string()),
        }
    }

    fn into_message(self) -> Result<v1::Provenance, String> {
        let kind = v1::ProvenanceKind::from_str_name(&self.kind);
        Ok(v1::Provenance {
            kind: kind.ok_or_else(|| format!("provenance.kind: {} is not known", self.kind))?.into(),
            origin: self.origin,
            topic_id: self.topic_id,
            consumer: self.consumer,
            subscription_instance: self.subscription_instance,
            partition: self.partition,
            original_id: self.original_id,
            replaced_attributes: self.replaced_attributes,
            previous_id: self.previous_id.unwrap_or(0),
            previous_expire_time: parse("provenance.previous_expire_time", self.previous_expire_time)?,
            previous_publish_time: parse("provenance.previous_publish_time", self.previous_publish_time)?,
        })
    }
}

fn is_first_partition(partition: &u32) -> bool {
    *partition == 0
}

fn parse<T: FromStr<Err: Display>>(field: &str, text: Option<String>) -> Result<Option<T>, String> {
    text.map(|text| text.parse().map_err(|problem| format!("{field}: {problem}"))).transpose()
}

fn decode(field: &str, base64: Option<String>) -> Result<Option<Bytes>, String> {
    let decoded = base64.map(|text| STANDARD.decode(text).map(Bytes::from)).transpose();
    decoded.map_err(|problem| format!("{field}: {problem}"))
}
