//! When messages expire, readers in every datacenter receive an expired range, and the disk space is freed.

use std::time::Duration;

use trunkline_api::v1::{AckLevel, ExpiredRange, Message, PushRequest, push_service};
use trunkline_integration::{DATACENTERS, TestCluster, eventually};
use trunkline_launcher::host::file_bytes;

const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const WAIT: Duration = Duration::from_secs(90);
const PAYLOAD_BYTES: usize = 64 << 10;
/// Number of messages per push.
const BATCH_SIZE: usize = 20;

/// Returns the total size of the cluster's segment files.
fn payload_bytes(dev: &TestCluster) -> u64 {
    file_bytes(dev.directory(), &["seg"])
}

/// Returns 64 KiB of text that compresses poorly.
fn payload(n: u64) -> String {
    let mut state = n << 32 | 0x9e37_79b9;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b'a' + (state >> 59) as u8 % 26)
    };
    (0..PAYLOAD_BYTES).map(|_| next()).collect()
}

async fn fill(dev: &TestCluster, topic: &str, count: u64) {
    let numbers: Vec<u64> = (0..count).collect();
    for (numbers, client) in numbers.chunks(BATCH_SIZE).zip(dev.clients().iter().cycle()) {
        let message = |&n: &u64| Message { payload: payload(n).into(), ..Message::default() };
        let messages = numbers.iter().map(message).collect();
        let request = PushRequest {
            topic: topic.to_owned(),
            messages,
            ack_level: AckLevel::Local.into(),
            ..Default::default()
        };
        let response =
            client.call_with_timeout(PUSH_TIMEOUT, push_service::PUSH, &request).await.expect("stored");
        assert!(response.results.iter().all(|result| result.error.is_none()), "{:?}", response.results);
    }
}

async fn wait_for_watermark(dev: &TestCluster, topic: &str, min: u64) {
    for datacenter in DATACENTERS {
        eventually(WAIT, &format!("{topic} at {datacenter}"), async || {
            let read = dev.at(datacenter).read(topic, min).await.ok()?;
            (read.watermark >= min).then_some(())
        })
        .await;
    }
}

/// Pushes 500 messages, about 190 MB over six stores.
async fn fill_payload_files(dev: &TestCluster, topic: &str) {
    fill(dev, topic, 500).await;
    wait_for_watermark(dev, topic, 500).await;
    let is_much = async || (payload_bytes(dev) > 80 << 20).then_some(());
    eventually(WAIT, "80 MiB in segment files", is_much).await;
}

async fn wait_for_freed_space(dev: &TestCluster) {
    let is_little = async || (payload_bytes(dev) < 20 << 20).then_some(());
    eventually(WAIT, "the disk space to be freed", is_little).await;
}

/// Checks that the topic `waits` keeps its messages past their retention age until they are acknowledged.
async fn assert_retained_until_acked(dev: &TestCluster) {
    for datacenter in DATACENTERS {
        let read = dev.at(datacenter).read("waits", 1).await.expect("read");
        assert_eq!((read.messages.len(), read.expired.len()), (3, 0), "{datacenter}");
    }
    let mut previous = Vec::new();
    eventually(WAIT, "what is acknowledged to go", async || {
        let popped = dev.at("mci").pop("waits", "reader", std::mem::take(&mut previous)).await.ok()?;
        previous = popped.deliveries.into_iter().map(|delivery| delivery.token).collect();
        let read = dev.at("mci").read("waits", 1).await.ok()?;
        (read.next == 4 && read.messages.is_empty()).then_some(())
    })
    .await;
}

/// Checks that an offset keeps the unread messages of the topic `offsets` past their retention age, until it is deleted.
async fn assert_retained_until_offset_is_deleted(dev: &TestCluster) {
    let retained = async || dev.at("mci").read("offsets", 1).await.ok().map(|read| read.messages.len());
    eventually(WAIT, "the read message to expire", async || retained().await.filter(|count| *count < 3))
        .await;
    assert_eq!(retained().await, Some(2));
    dev.cli(&["consumer-groups", "delete-offsets", "group", "offsets", "--yes"]);
    eventually(WAIT, "the unread messages to expire", async || retained().await.filter(|count| *count == 0))
        .await;
}

async fn assert_trim_removes_only_earlier_messages(dev: &TestCluster) {
    dev.cli(&["topics", "create", "trimmed", "--retain-forever"]);
    for text in ["one", "two", "three"] {
        dev.at("sea").push("trimmed", text, AckLevel::Ordered, PUSH_TIMEOUT).await.expect("ordered");
    }
    dev.cli(&["topics", "trim", "trimmed", "--below", "3", "--yes"]);
    eventually(WAIT, "only the last message to remain", async || {
        let read = dev.at("mci").read("trimmed", 1).await.ok()?;
        (read.messages.len() == 1 && read.expired.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn expiry_notifies_readers_and_frees_space() {
    let mut dev = TestCluster::dev("none").await;
    assert_trim_removes_only_earlier_messages(&dev).await;
    dev.cli(&["topics", "create", "brief"]);
    let waits = ["--retention-age", "5s", "--retain-until-acknowledged", "1h"];
    dev.cli(&[&["topics", "create", "waits"][..], &waits].concat());
    dev.at("nyc").subscribe("waits", "reader").await.expect("subscribed");
    for text in ["one", "two", "three"] {
        dev.at("sea").push("waits", text, AckLevel::Ordered, PUSH_TIMEOUT).await.expect("ordered");
    }
    dev.cli(&[&["topics", "create", "offsets"][..], &waits].concat());
    let reset = ["consumer-groups", "reset", "group", "offsets", "--yes", "--offset"];
    dev.cli(&[&reset[..], &["0"]].concat());
    for text in ["one", "two", "three"] {
        dev.at("sea").push("offsets", text, AckLevel::Everywhere, PUSH_TIMEOUT).await.expect("everywhere");
    }
    dev.cli(&[&reset[..], &["1"]].concat());
    dev.at("nyc").subscribe("brief", "behind").await.expect("subscribed");
    dev.at("nyc").push("kept", "stays", AckLevel::Everywhere, PUSH_TIMEOUT).await.expect("everywhere");
    fill_payload_files(&dev, "brief").await;
    let first = dev.at("sea").pop("brief", "behind", Vec::new()).await.expect("popped");
    let got = first.deliveries.iter().map(|delivery| delivery.token.clone()).collect::<Vec<_>>();
    assert!(!got.is_empty() && first.expired.is_empty());
    // Lower the retention only now, so that nothing expires on a slow machine before it was observed on disk.
    dev.cli(&["topics", "update", "--yes", "brief", "--retention-age", "20s"]);

    for datacenter in DATACENTERS {
        let read = eventually(WAIT, &format!("all to expire at {datacenter}"), async || {
            let read = dev.at(datacenter).read("brief", 1).await.ok()?;
            (read.next > 500 && read.messages.is_empty()).then_some(read)
        })
        .await;
        let all = ExpiredRange { from: 1, to: 501, ..ExpiredRange::default() };
        assert_eq!(read.expired, [all], "{datacenter}");
    }
    // Together, because each waits for the position groups to be queried again.
    tokio::join!(assert_retained_until_acked(&dev), assert_retained_until_offset_is_deleted(&dev));
    // A lagging subscription receives the expired range and then continues.
    let next = dev.at("mci").push("brief", "next", AckLevel::Ordered, PUSH_TIMEOUT).await.expect("ordered");
    assert_eq!(next.message_id, 501);
    let mut previous = got;
    let (mut expired, mut texts) = (Vec::new(), Vec::new());
    while texts.is_empty() {
        let popped = dev.at("sea").pop("brief", "behind", previous).await.expect("popped");
        let delivered = popped.deliveries.iter().map(|delivery| &delivery.token);
        previous = delivered.chain(popped.expired.iter().map(|range| &range.token)).cloned().collect();
        expired.extend(popped.expired);
        let messages = popped.deliveries.into_iter().filter_map(|delivery| delivery.message);
        texts.extend(messages.filter(|message| message.message_id == 501));
    }
    assert_eq!(expired.last().map(|range| range.to), Some(501), "{expired:?}");

    wait_for_freed_space(&dev).await;
    for datacenter in DATACENTERS {
        let kept = dev.at(datacenter).read("kept", 1).await.expect("read");
        assert_eq!(kept.messages.len(), 1, "{datacenter}");
    }
    dev.stop().await;
    dev.start_dev().await.unwrap();
    let read = dev.at("mci").read("brief", 1).await.expect("read");
    assert_eq!(read.expired.first().map(|range| (range.from, range.to >= 501)), Some((1, true)));
    dev.stop().await;
}
