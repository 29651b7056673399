//! Validation of pushed messages and topic options. Clients and servers share it, so both report the same
//! errors. Every error names the field and its limit, and has `stored = "no"`.

mod encoded;

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::Status;
use trunkline_types::ProducerId;
use trunkline_types::limits::{
    ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX, BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, FRAME_BYTES_MAX,
    KEY_BYTES_MAX, PAGE_BYTES_MAX, PAYLOAD_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX, PRODUCER_ID_BYTES,
    PRODUCER_SEQUENCE_MAX, RETAIN_UNTIL_ACKNOWLEDGED_FACTOR_MAX, RETENTION_AGE_DEFAULT, RETENTION_AGE_MAX,
    RETENTION_AGE_MIN, RETENTION_BYTES_MAX, RETENTION_BYTES_MIN, TTL_MAX,
};

pub use self::encoded::{encoded_batch, kafka_batch, large_record};
pub use crate::content::size;
use crate::content::{headers_bytes, pairs_bytes};
use crate::convert::{duration, timestamp};
use crate::status::invalid;
use crate::v1::{AckLevel, CleanupPolicy, Compression, LargeMessage, Message, TopicOptions};

/// The shortest time to live (TTL) of a message.
const TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of labels of a topic or subscription.
pub(crate) const LABELS_MAX: usize = 64;
/// Maximum total size of the labels of a topic.
const LABELS_BYTES_MAX: usize = 16 << 10;
const _: () = assert!(PAGE_BYTES_MAX + 2 * (LABELS_BYTES_MAX + LABELS_MAX * 1_024) < FRAME_BYTES_MAX);
/// The entry of `TopicOptions.kafka_settings` that has the number of replicas which Kafka's clients see.
pub const KAFKA_REPLICATION_FACTOR: &str = "replication.factor";
/// Tools read Kafka's state from these topics, and would take an empty one for a cluster without such state.
const KAFKA_INTERNAL_TOPICS: [&str; 4] =
    ["__cluster_metadata", "__consumer_offsets", "__share_group_state", "__transaction_state"];

/// Checks that a topic may be created with this name.
///
/// # Errors
/// `INVALID_ARGUMENT` if it is the name of one of Kafka's internal topics.
pub fn new_topic_name(name: &str) -> Result<(), Status> {
    if KAFKA_INTERNAL_TOPICS.contains(&name) {
        let problem =
            format!("is {name}, an internal topic of Kafka that Trunkline does not have; use another name");
        return Err(invalid("topic", problem));
    }
    Ok(())
}

/// Checks the number and the total size of the messages in one request.
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn batch(messages: &[Message]) -> Result<(), Status> {
    if messages.len() > BATCH_MESSAGES_MAX {
        let problem = format!("has {} messages, at most {BATCH_MESSAGES_MAX} are allowed", messages.len());
        return Err(invalid("messages", problem));
    }
    let bytes: usize = messages.iter().map(size).sum();
    if bytes > BATCH_BYTES_MAX {
        // If a single message is too large, report that message instead of the total.
        messages.iter().enumerate().try_for_each(|(index, entry)| inline(index, entry))?;
        return Err(invalid("messages", format!("has {bytes} bytes, at most {BATCH_BYTES_MAX} are allowed")));
    }
    Ok(())
}

/// Checks the messages of a unary Push: there must be at least one, and the batch and each message must be
/// within their limits.
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn messages(messages: &[Message]) -> Result<(), Status> {
    if messages.is_empty() {
        return Err(invalid("messages", "must not be empty"));
    }
    batch(messages)?;
    messages.iter().enumerate().try_for_each(|(index, entry)| message(index, entry))
}

/// Checks the payload size, key, attributes, TTL, delay and producer fields of one pushed message. `index` is the
/// message's
/// position in the request, and appears in the error.
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn message(index: usize, message: &Message) -> Result<(), Status> {
    inline(index, message)?;
    fields(message, format_args!("messages[{index}]"))
}

/// Checks all fields except the payload. `path` names the message in errors.
fn fields(message: &Message, path: impl std::fmt::Display) -> Result<(), Status> {
    if message.binary_key.is_some() && !message.key.is_empty() {
        return Err(invalid(format!("{path}.binary_key"), "cannot be combined with key"));
    }
    if message.null_payload && !message.payload.is_empty() {
        return Err(invalid(format!("{path}.null_payload"), "cannot be combined with a payload"));
    }
    if message.timestamp.is_some_and(|at| timestamp::to_ms(&at).is_none()) {
        return Err(invalid(format!("{path}.timestamp"), timestamp::INVALID));
    }
    let key = message.key_bytes().map_or(0, <[u8]>::len);
    if key > KEY_BYTES_MAX {
        let problem = format!("is {key} bytes long, at most {KEY_BYTES_MAX} are allowed");
        return Err(invalid(format!("{path}.key"), problem));
    }
    pairs(|| format!("{path}.attributes"), &message.attributes, ATTRIBUTES_MAX, ATTRIBUTES_BYTES_MAX)?;
    if !message.headers.is_empty() {
        headers(message, &path)?;
    }
    if let Some(ttl) = message.ttl {
        within(format_args!("{path}.ttl"), ttl, TTL_MIN, TTL_MAX)?;
    }
    delay(message, &path)?;
    producer(message, path)
}

/// Checks the list with which a message is stored, so that a received message can be pushed again.
fn headers(message: &Message, path: &impl std::fmt::Display) -> Result<(), Status> {
    let own = (message.headers.len(), headers_bytes(&message.headers));
    entries(|| format!("{path}.headers"), own, ATTRIBUTES_MAX, ATTRIBUTES_BYTES_MAX)?;
    let sizes = message.all_headers().map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len));
    let (count, bytes) = (sizes.clone().count(), sizes.sum::<usize>());
    if count > ATTRIBUTES_MAX || bytes > ATTRIBUTES_BYTES_MAX {
        let problem = format!(
            "and attributes have {count} entries with {bytes} bytes together, at most {ATTRIBUTES_MAX} with \
             {ATTRIBUTES_BYTES_MAX} bytes are allowed"
        );
        return Err(invalid(format!("{path}.headers"), problem));
    }
    Ok(())
}

fn delay(message: &Message, path: &impl std::fmt::Display) -> Result<(), Status> {
    match (message.delay, message.deliver_at) {
        (Some(_), Some(_)) => Err(invalid(format!("{path}.delay"), "cannot be combined with deliver_at")),
        (Some(delay), None) => {
            within(format_args!("{path}.delay"), delay, Duration::ZERO, RETENTION_AGE_MAX).map(drop)
        }
        (None, Some(at)) if timestamp::to_ms(&at).is_none() => {
            Err(invalid(format!("{path}.deliver_at"), "must be a valid time between 1970 and the year 10000"))
        }
        (None, _) => Ok(()),
    }
}

fn producer(message: &Message, path: impl std::fmt::Display) -> Result<(), Status> {
    let (bytes, sequence) = (message.producer_id.len(), message.producer_sequence);
    let field_path = |field: &str| format!("{path}.{field}");
    match (bytes, sequence) {
        _ if [ProducerId::RESTORE, ProducerId::RESTORE_ABORTED]
            .iter()
            .any(|id| message.producer_id[..] == id.0) =>
        {
            Err(invalid(field_path("producer_id"), "is reserved for restores; choose another ID"))
        }
        _ if message.producer_id[..] == ProducerId::RELEASE.0 => {
            Err(invalid(field_path("producer_id"), "is reserved for delayed delivery; choose another ID"))
        }
        _ if message.producer_id[..] == ProducerId::COMPACTION.0 => {
            Err(invalid(field_path("producer_id"), "is reserved for compaction; choose another ID"))
        }
        _ if message.producer_id[..].try_into().is_ok_and(|id| ProducerId(id).is_transactional()) => {
            Err(invalid(field_path("producer_id"), "is reserved for transactions; choose another ID"))
        }
        (0, 0) | (PRODUCER_ID_BYTES, 1..=PRODUCER_SEQUENCE_MAX) => Ok(()),
        (0, _) => {
            Err(invalid(field_path("producer_id"), "must not be empty where there is a producer_sequence"))
        }
        (PRODUCER_ID_BYTES, _) => {
            let problem = format!("is {sequence}, 1 to {PRODUCER_SEQUENCE_MAX} are allowed");
            Err(invalid(field_path("producer_sequence"), problem))
        }
        _ => {
            let problem = format!("is {bytes} bytes long, it must be {PRODUCER_ID_BYTES} or empty");
            Err(invalid(field_path("producer_id"), problem))
        }
    }
}

/// Checks the header of a large message, whose payload is sent afterwards in chunks. The announced payload size
/// must exceed `inline_max`, the size in bytes up to which a payload must be sent inside its message.
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn large(large: &LargeMessage, inline_max: u64) -> Result<(), Status> {
    if large.payload_bytes > PAYLOAD_BYTES_MAX {
        let problem = format!("is {}, at most {PAYLOAD_BYTES_MAX} are allowed", large.payload_bytes);
        return Err(invalid("large.payload_bytes", problem));
    }
    if large.payload_bytes <= inline_max {
        let problem = format!("is {}, up to {inline_max} bytes come with the message", large.payload_bytes);
        return Err(invalid("large.payload_bytes", problem));
    }
    let message = large.message.as_ref().ok_or_else(|| invalid("large.message", "must not be empty"))?;
    if !message.payload.is_empty() {
        return Err(invalid("large.message.payload", "must be empty: it follows in chunks"));
    }
    if message.null_payload {
        return Err(invalid("large.message.null_payload", "cannot be combined with a payload"));
    }
    fields(message, "large.message")
}

fn inline(index: usize, message: &Message) -> Result<(), Status> {
    payload(index, message, PAYLOAD_INLINE_BYTES_MAX as u64, "are allowed")
}

/// Checks that the payload of `message` has at most `max` bytes.
///
/// `index` and `suffix` are used only in the error message. With `index` 3, `max` 10 and `suffix` "are allowed", it
/// reads "messages\[3\].payload is 12 bytes long, at most 10 are allowed".
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn payload(index: usize, message: &Message, max: u64, suffix: &str) -> Result<(), Status> {
    let bytes = message.payload.len();
    if bytes as u64 > max {
        let problem = format!("is {bytes} bytes long, at most {max} {suffix}");
        return Err(invalid(format!("messages[{index}].payload"), problem));
    }
    Ok(())
}

/// Checks the number of entries in a string map, and the total size of its keys and values. `field` names the
/// map in errors.
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn pairs(
    field: impl Fn() -> String,
    pairs: &BTreeMap<String, String>,
    count_max: usize,
    bytes_max: usize,
) -> Result<(), Status> {
    entries(field, (pairs.len(), pairs_bytes(pairs)), count_max, bytes_max)
}

fn entries(
    field: impl Fn() -> String,
    (count, bytes): (usize, usize),
    count_max: usize,
    bytes_max: usize,
) -> Result<(), Status> {
    if count > count_max {
        return Err(invalid(field(), format!("has {count} entries, at most {count_max} are allowed")));
    }
    if bytes > bytes_max {
        return Err(invalid(field(), format!("has {bytes} bytes, at most {bytes_max} are allowed")));
    }
    Ok(())
}

/// Checks that a topic's default ack level, maximum message size, labels, default TTL, compaction and retention
/// settings are within their limits.
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn topic_options(options: &TopicOptions) -> Result<(), Status> {
    let level = options.default_ack_level;
    if AckLevel::try_from(level).is_err() {
        return Err(invalid("options.default_ack_level", format!("is {level}, which is no ack level")));
    }
    if Compression::try_from(options.compression).is_err() {
        let problem = format!("is {}, which is no compression algorithm", options.compression);
        return Err(invalid("options.compression", problem));
    }
    if options.message_bytes_max > PAYLOAD_BYTES_MAX {
        let problem = format!("is {}, at most {PAYLOAD_BYTES_MAX} is allowed", options.message_bytes_max);
        return Err(invalid("options.message_bytes_max", problem));
    }
    pairs(|| "options.labels".to_owned(), &options.labels, LABELS_MAX, LABELS_BYTES_MAX)?;
    pairs(|| "options.kafka_settings".to_owned(), &options.kafka_settings, LABELS_MAX, LABELS_BYTES_MAX)?;
    if let Some(ttl) = options.default_ttl {
        within("options.default_ttl", ttl, TTL_MIN, TTL_MAX)?;
    }
    crate::partitions::check_options(options)?;
    compaction(options)?;
    retention(options)?;
    local_retention(options)
}

fn compaction(options: &TopicOptions) -> Result<(), Status> {
    let policy = options.cleanup_policy;
    let policy = CleanupPolicy::try_from(policy)
        .map_err(|_| invalid("options.cleanup_policy", format!("is {policy}, which is no cleanup policy")))?;
    if policy == CleanupPolicy::Compact && (options.retention_age.is_some() || options.retention_bytes > 0) {
        let problem = "is COMPACT, which allows neither retention_age nor retention_bytes; use COMPACT_AND_DELETE, or reset both \
             (--retain-forever --retention-bytes 0)";
        return Err(invalid("options.cleanup_policy", problem));
    }
    if options.is_compacted() && options.retain_until_acknowledged.is_some() {
        return Err(invalid("options.retain_until_acknowledged", "cannot be set on a compacted topic"));
    }
    let at_least = |field: &str, time: Option<prost_types::Duration>, min: Duration| {
        time.map_or(Ok(min), |time| within(field, time, min, RETENTION_AGE_MAX))
    };
    at_least("options.tombstone_retention", options.tombstone_retention, Duration::ZERO)?;
    let lag_min = at_least("options.compaction_lag_min", options.compaction_lag_min, Duration::ZERO)?;
    at_least("options.compaction_lag_max", options.compaction_lag_max, lag_min).map(drop)
}

fn retention(options: &TopicOptions) -> Result<(), Status> {
    if options.retain_forever && options.retention_age.or(options.retain_until_acknowledged).is_some() {
        let problem = "cannot be set together with retention_age or retain_until_acknowledged";
        return Err(invalid("options.retain_forever", problem));
    }
    let age = match options.retention_age {
        None => RETENTION_AGE_DEFAULT,
        Some(age) => within("options.retention_age", age, RETENTION_AGE_MIN, RETENTION_AGE_MAX)?,
    };
    let bytes = options.retention_bytes;
    if bytes != 0 && !(RETENTION_BYTES_MIN..=RETENTION_BYTES_MAX).contains(&bytes) {
        let problem =
            format!("is {bytes}, from {RETENTION_BYTES_MIN} to {RETENTION_BYTES_MAX} are allowed, or 0");
        return Err(invalid("options.retention_bytes", problem));
    }
    if let Some(until) = options.retain_until_acknowledged {
        let max = (age * RETAIN_UNTIL_ACKNOWLEDGED_FACTOR_MAX).min(RETENTION_AGE_MAX);
        within("options.retain_until_acknowledged", until, age, max)?;
    }
    Ok(())
}

/// The local limits may exceed those of the retention, and then have no effect. Lowering the retention thus never fails because
/// of them.
fn local_retention(options: &TopicOptions) -> Result<(), Status> {
    if let Some(age) = options.local_retention_age {
        within("options.local_retention_age", age, Duration::ZERO, RETENTION_AGE_MAX)?;
    }
    let bytes = options.local_retention_bytes;
    if bytes > RETENTION_BYTES_MAX {
        let problem = format!("is {bytes}, at most {RETENTION_BYTES_MAX} is allowed");
        return Err(invalid("options.local_retention_bytes", problem));
    }
    Ok(())
}

fn within(
    field: impl std::fmt::Display,
    time: prost_types::Duration,
    min: Duration,
    max: Duration,
) -> Result<Duration, Status> {
    let time = duration::checked(time).map_err(|problem| invalid(field.to_string(), problem))?;
    if (min..=max).contains(&time) {
        return Ok(time);
    }
    let [time, min, max] = [time, min, max].map(duration::format);
    Err(invalid(field.to_string(), format!("is {time}, from {min} to {max} are allowed")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::RecordBatch;
    use crate::status::is_not_stored;
    use crate::v1::EncodedBatch;

    fn with_payload(payload: usize) -> Message {
        Message { payload: vec![7; payload].into(), ..Message::default() }
    }

    fn with_attributes(count: usize, value: usize) -> Message {
        let attributes = (0..count).map(|n| (format!("{n:04}"), "v".repeat(value))).collect();
        Message { attributes, ..Message::default() }
    }

    #[test]
    fn conflicting_record_fields_are_rejected() {
        let (none, key) = (Message::default, |bytes| Some(bytes::Bytes::from(vec![0xff_u8; bytes])));
        let before_1970 = Some(prost_types::Timestamp { seconds: -1, nanos: 0 });
        for (invalid, start) in [
            (Message { key: "a".to_owned(), binary_key: key(0), ..none() }, "binary_key cannot"),
            (Message { binary_key: key(1_025), ..none() }, "key is 1025 bytes"),
            (Message { null_payload: true, ..with_payload(1) }, "null_payload cannot"),
            (Message { timestamp: before_1970, ..none() }, "timestamp is before"),
            (Message { headers: vec![crate::v1::Header::default(); 65], ..none() }, "headers has 65"),
            (
                Message { headers: vec![crate::v1::Header::default()], ..with_attributes(64, 0) },
                "headers and attributes have 65",
            ),
        ] {
            let error = message(0, &invalid).unwrap_err();
            assert!(error.message().starts_with(&format!("messages[0].{start}")), "{error}");
        }
    }

    #[test]
    fn encoded_batch_is_checked_after_decompression() {
        let records = RecordBatch::encode(&[with_payload(1), with_payload(5_000)], 0);
        let records = records.compress(Compression::Zstd).into_bytes();
        let batch = EncodedBatch { records, ..EncodedBatch::default() };
        assert_eq!(encoded_batch(&batch, 5_000).unwrap().1.count(), 2);
        assert_eq!(
            encoded_batch(&batch, 4_999).unwrap_err().message(),
            "batch.records[1] has 5000 bytes in its value, at most 4999 are allowed"
        );
        let starting_at = |producer_sequence| EncodedBatch {
            producer_id: vec![7; 16].into(),
            producer_sequence,
            ..batch.clone()
        };
        assert!(encoded_batch(&starting_at(PRODUCER_SEQUENCE_MAX - 1), 5_000).is_ok());
        assert!(is_not_stored(&encoded_batch(&starting_at(PRODUCER_SEQUENCE_MAX), 5_000).unwrap_err()));
    }

    #[test]
    fn topic_errors_name_field_and_limit() {
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let labels = |count| (0..count).map(|n: usize| (n.to_string(), String::new())).collect();
        let none = TopicOptions::default;
        let table = [
            (
                TopicOptions { default_ack_level: 9, ..none() },
                "options.default_ack_level is 9, which is no ack level",
            ),
            (
                TopicOptions { message_bytes_max: 100_000_001, ..none() },
                "options.message_bytes_max is 100000001, at most 100000000 is allowed",
            ),
            (
                TopicOptions { labels: labels(65), ..none() },
                "options.labels has 65 entries, at most 64 are allowed",
            ),
            (
                TopicOptions { retention_age: seconds(1), retain_forever: true, ..none() },
                "options.retain_forever cannot be set together with retention_age or retain_until_acknowledged",
            ),
            (
                TopicOptions { retention_age: seconds(0), ..none() },
                "options.retention_age is 0 s, from 1 s to 3650 days are allowed",
            ),
            (
                TopicOptions { retention_age: seconds(-1), ..none() },
                "options.retention_age must not be negative",
            ),
            (
                TopicOptions { retention_age: seconds(i64::MIN), ..none() },
                "options.retention_age must not be negative",
            ),
            (
                TopicOptions { retention_bytes: 1_000, ..none() },
                "options.retention_bytes is 1000, from 1048576 to 1125899906842624 are allowed, or 0",
            ),
            (
                TopicOptions { retain_until_acknowledged: seconds(3_600), ..none() },
                "options.retain_until_acknowledged is 1 h, from 100 days to 3650 days are allowed",
            ),
            (
                TopicOptions {
                    retention_age: seconds(2),
                    retain_until_acknowledged: seconds(2_001),
                    ..none()
                },
                "options.retain_until_acknowledged is 2001 s, from 2 s to 2000 s are allowed",
            ),
            (
                TopicOptions { local_retention_age: seconds(3_651 * 86_400), ..none() },
                "options.local_retention_age is 3651 days, from 0 s to 3650 days are allowed",
            ),
            (
                TopicOptions { local_retention_bytes: u64::MAX, ..none() },
                "options.local_retention_bytes is 18446744073709551615, at most 1125899906842624 is allowed",
            ),
        ];
        for (options, problem) in table {
            assert_eq!(topic_options(&options).expect_err(problem).message(), problem);
        }
        let all = TopicOptions {
            retention_age: seconds(60),
            retention_bytes: 1 << 20,
            retain_until_acknowledged: seconds(600),
            local_retention_age: seconds(0),
            local_retention_bytes: 1,
            ..none()
        };
        assert!(topic_options(&none()).is_ok() && topic_options(&all).is_ok());
    }

    #[test]
    fn push_errors_name_field_and_limit() {
        let produced = |bytes, producer_sequence| {
            let producer_id = vec![7; bytes].into();
            vec![Message { producer_id, producer_sequence, ..Message::default() }]
        };
        let keyed = |bytes| Message { key: "k".repeat(bytes), ..Message::default() };
        let table: [(Vec<Message>, &str); 13] = [
            (vec![], "messages must not be empty"),
            (vec![with_payload(0); 1_001], "messages has 1001 messages, at most 1000 are allowed"),
            (vec![with_payload(1 << 20); 5], "messages has 5242880 bytes, at most 4194304 are allowed"),
            (
                vec![with_payload(1), with_payload(9 << 20)],
                "messages[1].payload is 9437184 bytes long, at most 1048576 are allowed",
            ),
            (
                vec![with_payload(1), with_payload((1 << 20) + 1)],
                "messages[1].payload is 1048577 bytes long, at most 1048576 are allowed",
            ),
            (
                vec![with_payload(0), with_payload(0), keyed(1_025)],
                "messages[2].key is 1025 bytes long, at most 1024 are allowed",
            ),
            (
                vec![with_payload(0), with_payload(0), with_payload(0), with_attributes(65, 0)],
                "messages[3].attributes has 65 entries, at most 64 are allowed",
            ),
            (
                vec![with_attributes(64, 253)],
                "messages[0].attributes has 16448 bytes, at most 16384 are allowed",
            ),
            (produced(3, 1), "messages[0].producer_id is 3 bytes long, it must be 16 or empty"),
            (
                vec![Message {
                    producer_id: ProducerId::RESTORE.0.to_vec().into(),
                    producer_sequence: 1,
                    ..Message::default()
                }],
                "messages[0].producer_id is reserved for restores; choose another ID",
            ),
            (produced(0, 1), "messages[0].producer_id must not be empty where there is a producer_sequence"),
            (produced(16, 0), "messages[0].producer_sequence is 0, 1 to 9223372036854775807 are allowed"),
            (
                produced(16, 1 << 63),
                "messages[0].producer_sequence is 9223372036854775808, 1 to 9223372036854775807 are allowed",
            ),
        ];
        for (batch, problem) in table {
            let status = messages(&batch).expect_err(problem);
            assert_eq!(status.message(), problem);
            assert!(is_not_stored(&status));
        }
    }

    #[test]
    fn rejects_invalid_large_message_headers() {
        let message = || Some(Message::default());
        let table = [
            (100_000_001, message(), "large.payload_bytes is 100000001, at most 100000000 are allowed"),
            (1 << 20, message(), "large.payload_bytes is 1048576, up to 1048576 bytes come with the message"),
            (1 << 21, None, "large.message must not be empty"),
            (1 << 21, Some(with_payload(1)), "large.message.payload must be empty: it follows in chunks"),
            (
                1 << 21,
                Some(Message { key: "k".repeat(1_025), ..Message::default() }),
                "large.message.key is 1025 bytes long, at most 1024 are allowed",
            ),
        ];
        for (payload_bytes, message, problem) in table {
            let status = large(&LargeMessage { message, payload_bytes }, 1 << 20).expect_err(problem);
            assert_eq!(status.message(), problem);
            assert!(is_not_stored(&status));
        }
        let largest = LargeMessage { message: message(), payload_bytes: 100_000_000 };
        assert!(large(&largest, 1 << 20).is_ok());
    }

    #[test]
    fn ttl_outside_its_limits_is_rejected() {
        let ttl = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });
        let outside = |value| format!("is {value}, from 1 s to 3650 days are allowed");
        for (ttl, problem) in [
            (ttl(0, 0), outside("0 s")),
            (ttl(0, 999_000_000), outside("0.999 s")),
            (ttl(315_360_001, 0), outside("315360001 s")),
            (ttl(i64::MIN, 0), "must not be negative".to_owned()),
            (ttl(1, 1_000_000_000), "must have nanos of at most 999999999".to_owned()),
        ] {
            let error = messages(&[Message { ttl, ..Message::default() }]).unwrap_err();
            assert_eq!(error.message(), format!("messages[0].ttl {problem}"));
            let error = topic_options(&TopicOptions { default_ttl: ttl, ..Default::default() }).unwrap_err();
            assert_eq!(error.message(), format!("options.default_ttl {problem}"));
        }
        assert!(
            messages(&[ttl(1, 0), ttl(315_360_000, 0)].map(|ttl| Message { ttl, ..Message::default() }))
                .is_ok()
        );
    }

    #[test]
    fn accepts_messages_at_the_limits() {
        let largest = Message { key: "k".repeat(1_024), ..with_payload(1 << 20) };
        assert!(messages(&[largest]).is_ok());
        assert!(messages(&[with_attributes(64, 252)]).is_ok());
        assert!(messages(&vec![with_payload(0); 1_000]).is_ok());
        assert!(messages(&vec![with_payload(1 << 20); 4]).is_ok());
    }
}
