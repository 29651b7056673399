//! Replaces nodes that lost their disks. Replacement works under load, loses no messages and is permanent.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use trunkline_api::v1::AckLevel;
use trunkline_integration::{DATACENTERS, TestCluster, eventually};
use trunkline_runtime::OsProcess;
use trunkline_testkit::Load;

const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const WAIT: Duration = Duration::from_secs(90);
const TOPICS: usize = 8;
const MESSAGES: usize = 25;

fn topic(number: usize) -> String {
    format!("old-{number}")
}

/// Reads the topic in `datacenter` and returns the payloads by message ID.
async fn read_all(dev: &TestCluster, datacenter: &str, topic: &str) -> BTreeMap<u64, String> {
    eventually(WAIT, &format!("{MESSAGES} messages of {topic} at {datacenter}"), async || {
        let response = dev.at(datacenter).read(topic, 1).await.ok()?;
        let rows = response.messages.into_iter().map(|received| {
            let payload = received.message.unwrap_or_default().payload;
            (received.message_id, String::from_utf8_lossy(&payload).into_owned())
        });
        let rows: BTreeMap<u64, String> = rows.collect();
        (rows.len() == MESSAGES).then_some(rows)
    })
    .await
}

/// Fills the topics before any fault. Returns the payloads by topic and message ID.
async fn fill_topics(dev: &TestCluster) -> BTreeMap<String, BTreeMap<u64, String>> {
    let mut before = BTreeMap::new();
    for topic in (0..TOPICS).map(topic) {
        for number in 0..MESSAGES {
            let client = &dev.clients()[number % 3];
            let payload = format!("{topic} {number}");
            client.push(&topic, &payload, AckLevel::Local, PUSH_TIMEOUT).await.expect("stored");
        }
        let rows = read_all(dev, "sea", &topic).await;
        before.insert(topic, rows);
    }
    before
}

/// Returns the node's row in `trunkline status`.
fn node(dev: &TestCluster, name: &str) -> serde_json::Value {
    // The command fails while a node is missing, but still prints all rows.
    let output = dev.run(&["status", "--json"]);
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut lines = output.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
    lines.find(|line| line["kind"] == "node" && line["name"] == name).expect("a node of the map")
}

fn lose_disk(dev: &TestCluster, name: &str) {
    dev.cli(&["stop", name]);
    fs::remove_dir_all(dev.node_data(name)).expect("it can be removed");
    dev.cli(&["start", name]);
}

async fn start_load(dev: &TestCluster, process: &OsProcess) -> Load {
    let interval = Duration::from_millis(20);
    Load::start(&process.process(), "load", dev.clients(), interval, Arc::new(|_| ())).await
}

#[tokio::test]
async fn replacement_store_recovers_all_messages() {
    let mut dev = TestCluster::dev("none").await;
    let before = fill_topics(&dev).await;
    // The restart closes this incarnation's logs, once all replicas have reported their progress.
    dev.cli(&["stop", "nyc-store-1"]);
    dev.cli(&["start", "nyc-store-1"]);
    let process = OsProcess::new(|_| ());
    let load = start_load(&dev, &process).await;
    load.wait_for_acks(100).await;

    lose_disk(&dev, "nyc-store-1");
    let error = node(&dev, "nyc-store-1")["error"].to_string();
    assert!(error.contains("trunkline nodes replace nyc-store-1"), "{error}");
    let output = dev.cli(&["nodes", "replace", "--yes", "nyc-store-1", "nyc-store-1"]);
    assert!(output.contains("nyc-store-1 is replaced by node"), "{output}");
    load.wait_for_acks(100).await;
    let again = dev.cli(&["nodes", "replace", "--yes", "nyc-store-1", "nyc-store-1"]);
    assert!(again.contains("nyc-store-1 is replaced by node"), "{again}");
    eventually(WAIT, "the new store to lack nothing", async || {
        let store = node(&dev, "nyc-store-1");
        let counts = &store["store"];
        let copied = counts["logs_incomplete"] == 0 && counts["indexes_copying"] == 0;
        (store["error"].is_null() && copied && counts["topics"].as_u64() > Some(1)).then_some(())
    })
    .await;
    load.wait_for_pops(100).await;
    load.stop_and_verify().await;

    dev.cli(&["stop", "nyc-store-2"]);
    dev.cli(&["cut", "nyc"]);
    for (topic, rows) in &before {
        assert_eq!(&read_all(&dev, "nyc", topic).await, rows, "{topic} at the new store alone");
    }
    dev.cli(&["heal", "nyc"]);
    dev.cli(&["start", "nyc-store-2"]);
    process.kill().await;
    dev.stop().await;

    dev.start_dev().await.unwrap();
    for datacenter in DATACENTERS {
        for (topic, rows) in &before {
            assert_eq!(&read_all(&dev, datacenter, topic).await, rows, "{topic} at {datacenter}");
        }
    }
    dev.stop().await;
}

#[tokio::test]
async fn replacement_voters_form_quorums() {
    let mut dev = TestCluster::dev("none").await;
    let process = OsProcess::new(|_| ());
    let load = start_load(&dev, &process).await;
    load.wait_for_acks(50).await;
    for name in ["nyc-message-id", "mci-subscription-position"] {
        lose_disk(&dev, name);
        let output = dev.cli(&["nodes", "replace", "--yes", name, name]);
        assert!(output.contains(&format!("{name} is replaced by node")), "{output}");
        load.wait_for_acks(30).await;
        load.wait_for_pops(30).await;
    }
    // With these two voters stopped, every quorum needs the new voters.
    dev.cli(&["stop", "sea-message-id"]);
    dev.cli(&["stop", "sea-subscription-position"]);
    eventually(WAIT, "a push to be ordered", async || {
        dev.at("mci").push("load-2", "ordered", AckLevel::Ordered, PUSH_TIMEOUT).await.ok()
    })
    .await;
    load.wait_for_pops(30).await;
    dev.cli(&["start", "sea-message-id"]);
    dev.cli(&["start", "sea-subscription-position"]);
    load.stop_and_verify().await;
    process.kill().await;
    dev.stop().await;
    dev.start_dev().await.unwrap();
    dev.at("nyc").push("load-2", "later", AckLevel::Ordered, PUSH_TIMEOUT).await.expect("ordered");
    dev.stop().await;
}

#[tokio::test]
async fn replaced_node_cannot_rejoin() {
    let mut dev = TestCluster::dev("none").await;
    let (directory, kept) = (dev.node_data("sea-store-2"), dev.directory().join("kept"));
    dev.cli(&["stop", "sea-store-2"]);
    fs::rename(&directory, &kept).expect("it can be moved");
    dev.cli(&["start", "sea-store-2"]);
    dev.cli(&["nodes", "replace", "--yes", "sea-store-2", "sea-store-2"]);
    dev.cli(&["stop", "sea-store-2"]);
    let new = dev.directory().join("new");
    fs::rename(&directory, &new).expect("it can be moved");
    fs::rename(&kept, &directory).expect("it can be moved");
    let result = dev.run(&["start", "sea-store-2"]);
    let output = String::from_utf8_lossy(&result.stderr);
    assert!(!result.status.success() && output.contains("was replaced by"), "{output}");
    for (name, old, new, expected) in [
        ("no such node", "sea-store-9", "sea-store-1", "is not in the cluster map"),
        ("no such address", "sea-store-1", "elsewhere", "is neither HOST:PORT"),
        ("a node of the map", "sea-store-1", "nyc-store-1", "is in the map already"),
        ("a node that was not emptied", "sea-store-1", "sea-store-1", "is in the map already"),
    ] {
        let result = dev.run(&["nodes", "replace", "--yes", old, new]);
        let output = String::from_utf8_lossy(&result.stderr).into_owned();
        assert!(!result.status.success() && output.contains(expected), "{name}: {output}");
    }
    dev.stop().await;
}
