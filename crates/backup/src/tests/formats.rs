//! The fields of a message in backups and exports, and the versions of their format.

use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value, json};
use trunkline_types::limits::{PEER_NUMBER_MAX, RECORD_HEADERS_MAX, REQUEST_ENTRIES_MAX};
use trunkline_types::{FeatureState, FeatureVersion};

use super::*;
use crate::format::{FORMAT, TopicEntry, TopicIndex, sha256};

const EXPORT_IN_FORMAT_1: &str = r#"
{"kind":"topic","format":1,"restoreId":"9","clusterId":"1","topic":{"topicId":"2","name":"t"},"partitions":[{"firstId":"1","lastId":"1"}]}
{"kind":"message","messageId":"1","key":"k","attributes":{"a":"b"},"payloadBase64":"aGk="}
"#;

fn header(value: Option<&'static [u8]>) -> v1::Header {
    v1::Header { name: "h".to_owned(), value: value.map(Bytes::from_static) }
}

/// Appends a message to `orders`, and changes it with `edit`.
fn push_edited(cluster: &FakeCluster, edit: impl FnOnce(&mut v1::Message)) {
    edit(cluster.topic("orders").push(b"", false).message.as_mut().unwrap());
}

#[tokio::test]
async fn every_field_survives_a_backup_and_an_export() {
    let (cluster, target, location) = (FakeCluster::new(1), FakeCluster::new(2), Location::in_memory());
    push_edited(&cluster, |message| {
        (message.key, message.binary_key) = (String::new(), Some(Bytes::from_static(b"\xff")));
        message.null_payload = true;
        message.headers = vec![header(Some(b"\xfe")), header(None), header(Some(b""))];
        message.timestamp = Some(timestamp::from_ms(1_500));
    });
    push_edited(&cluster, |message| {
        (message.key, message.binary_key) = (String::new(), Some(Bytes::new()));
        message.timestamp = Some(timestamp::from_ms(PEER_NUMBER_MAX));
    });
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());

    let text = exported(&cluster, None).await;
    import(&target, "orders", text.as_bytes(), QUIET).await.unwrap();
    assert_eq!(target.contents(), cluster.contents());
    let line: Value = serde_json::from_str(text.lines().nth(1).unwrap()).unwrap();
    let headers = [Some("/g=="), None, Some("")].map(|value| json!({"name": "h", "value": value}));
    assert_eq!(
        json!([line["binaryKey"], line["nullPayload"], line["timestamp"], line["headers"]]),
        json!(["/w==", true, "1970-01-01T00:00:01.500Z", headers])
    );

    let both = text.replace(r#""nullPayload":true"#, r#""nullPayload":true,"payloadBase64":"aGk=""#);
    let result = import(&target, "copy", both.as_bytes(), QUIET).await;
    assert!(matches!(result, Err(Error::InvalidLine { line: 2, .. })), "{result:?}");
}

#[tokio::test]
async fn empty_headers_count_toward_the_size_of_an_object() {
    let (cluster, location) = (FakeCluster::new(1), Location::in_memory());
    for _ in 0..260 {
        push_edited(&cluster, |message| message.headers = vec![v1::Header::default(); 1_024]);
    }
    back_up(&cluster, &location).await.unwrap();
    let objects = location.list(&format!("data/{:020}", 1)).await.unwrap();
    assert_eq!(objects.iter().filter(|object| object.name.ends_with(".messages")).count(), 2);
}

#[tokio::test]
async fn restore_splits_requests_with_many_headers() {
    let (cluster, location) = (FakeCluster::new(1), Location::in_memory());
    for _ in 0..=REQUEST_ENTRIES_MAX / RECORD_HEADERS_MAX {
        push_edited(&cluster, |message| message.headers = vec![v1::Header::default(); RECORD_HEADERS_MAX]);
    }
    back_up(&cluster, &location).await.unwrap();
    assert!(restored(&location, None).await == cluster.contents());
}

/// Gives the first manifest another format, and the matching hash.
async fn set_format(store: &Store, format: u32) {
    let name = store.names("manifests").await.remove(0);
    let content = store.objects.get(&name).await.unwrap().bytes().await.unwrap();
    let (_, rest) = str::from_utf8(&content).unwrap().split_once(',').unwrap();
    let (fields, _) = rest.split_once(r#","sha256":"#).unwrap();
    let hash = sha256(format!(r#"{{"format":{format},{fields}}}"#).as_bytes());
    let manifest = format!(r#"{{"format":{format},{fields},"sha256":"{hash}"}}"#);
    store.objects.put(&name, manifest.into()).await.unwrap();
}

#[tokio::test]
async fn only_newer_backups_are_rejected() {
    let (cluster, store, location) = backed_up().await;
    set_format(&store, FORMAT + 1).await;
    assert!(matches!(list(&location).await, Err(Error::UnknownFormat(_))));
    set_format(&store, 1).await;
    assert_eq!(restored(&location, None).await, cluster.contents());
    push(&cluster, "orders", 1);
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[test]
fn hash_is_sha256_in_lower_case() {
    assert_eq!(sha256(b"abc"), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
}

#[test]
fn topic_in_format_1_has_one_partition() {
    // The name "t", the topic ID 2, the IDs 3 to 4, and an index named "i".
    let entry = TopicEntry::decode(&b"\x0a\x01t\x10\x02\x18\x03\x20\x04\x2a\x03\x0a\x01i"[..]).unwrap();
    let partitions =
        entry.partitions().map(|(number, one)| (number, one.first_id, one.last_id, one.index.name));
    assert_eq!(Vec::from_iter(partitions), [(0, 3, 4, "i".to_owned())]);
    let index = TopicIndex::decode(&b"\x12\x05\x0a\x01t\x10\x02\x18\x03\x20\x04"[..]).unwrap();
    assert_eq!((index.partition, index.topic.partition_count().get(), index.last_id), (0, 1, 4));
}

#[tokio::test]
async fn only_newer_exports_are_rejected() {
    let target = FakeCluster::new(2);
    let newer = EXPORT_IN_FORMAT_1.replace(r#""format":1"#, &format!(r#""format":{}"#, FORMAT + 1));
    assert!(matches!(import(&target, "t", newer.as_bytes(), QUIET).await, Err(Error::UnknownFormat(_))));
    import(&target, "t", EXPORT_IN_FORMAT_1.as_bytes(), QUIET).await.unwrap();
    let received = target.topic("t").content.messages[&1].received.clone().unwrap();
    let attributes = [("a".to_owned(), "b".to_owned())].into();
    let message = v1::Message { payload: "hi".into(), key: "k".to_owned(), attributes, ..Default::default() };
    assert_eq!(received.message, Some(message));
}

#[tokio::test]
async fn restore_needs_the_feature_version_of_the_backup() {
    let (cluster, target, location) = (FakeCluster::new(1), FakeCluster::new(2), Location::in_memory());
    let finalizing = FeatureState { active: FeatureVersion(1), required: FeatureVersion(2) };
    push(&cluster, "orders", 1);
    cluster.features.set(finalizing);
    assert_eq!(back_up(&cluster, &location).await.unwrap().feature_version, Some(FeatureVersion(2)));

    target.features.set(finalizing);
    let result = restore(&target, &location, &RestoreOptions::default(), QUIET).await;
    assert!(matches!(result, Err(Error::OlderCluster { .. })), "{result:?}");
    assert!(target.topics.borrow().is_empty());
    target.features.set(FeatureState::finalized(FeatureVersion(3)));
    restore(&target, &location, &RestoreOptions::default(), QUIET).await.unwrap();
    assert_eq!(target.contents(), cluster.contents());
}
