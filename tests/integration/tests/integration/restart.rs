//! Restarts `trunkline dev` on existing data. A rejected start prints one error line and exits with code 2.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use trunkline_api::v1::{AckLevel, ReceiptState};
use trunkline_integration::binary::command;
use trunkline_integration::{TestCluster, eventually};
use trunkline_launcher::{DEV, Ports};

const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const WAIT: Duration = Duration::from_secs(60);

/// Reads at least `count` messages in `datacenter` and returns the payloads by message ID.
async fn read_all(dev: &TestCluster, datacenter: &str, topic: &str, count: usize) -> BTreeMap<u64, String> {
    eventually(WAIT, &format!("{count} messages at {datacenter}"), async || {
        let response = dev.at(datacenter).read(topic, 1).await.ok()?;
        let rows = response.messages.into_iter().map(|received| {
            let payload = received.message.unwrap_or_default().payload;
            (received.message_id, String::from_utf8_lossy(&payload).into_owned())
        });
        let rows: BTreeMap<u64, String> = rows.collect();
        (rows.len() >= count).then_some(rows)
    })
    .await
}

#[tokio::test]
async fn restart_preserves_data() {
    let mut dev = TestCluster::dev("none").await;
    let mut receipts = BTreeMap::new();
    for number in 0..30 {
        let client = &dev.clients()[number % 3];
        let payload = format!("message {number}");
        let stored = client.push("kept", &payload, AckLevel::Local, PUSH_TIMEOUT).await.expect("stored");
        receipts.insert(payload, stored.receipt);
    }
    dev.at("sea").subscribe("kept", "reader").await.expect("subscribed");
    let before = read_all(&dev, "nyc", "kept", 30).await;
    dev.stop().await;

    dev.start_dev().await.unwrap();
    for datacenter in ["nyc", "mci", "sea"] {
        assert_eq!(read_all(&dev, datacenter, "kept", 30).await, before, "{datacenter} has other messages");
    }
    dev.kill(&[DEV]);

    dev.start_dev().await.unwrap();
    assert_eq!(dev.at("mci").list_topics().await.expect("answered"), ["kept"]);
    for (payload, receipt) in &receipts {
        // After a kill, a store may have to receive its last order events again.
        let response = eventually(WAIT, "the receipt to be resolved", async || {
            let response = dev.at("mci").receipt(receipt).await.expect("answered");
            (response.state() != ReceiptState::Pending).then_some(response)
        })
        .await;
        assert_eq!(response.state(), ReceiptState::Ordered, "{payload}");
        assert_eq!(&before[&response.message_id], payload);
    }
    let next =
        dev.at("sea").push("kept", "one more", AckLevel::Ordered, PUSH_TIMEOUT).await.expect("ordered");
    assert_eq!(next.message_id, 31, "IDs go on");
    let popped = dev.at("sea").pop("kept", "reader", Vec::new()).await.expect("popped").deliveries;
    assert_eq!(popped.first().and_then(|delivery| delivery.message.as_ref()).map(|m| m.message_id), Some(1));
    dev.stop().await;
}

/// Runs `trunkline dev` on the data of `dev`, expects the exit code 2, and returns the lines of its standard error.
fn rejected_start(dev: &TestCluster, ports: &Ports, flags: &[&str]) -> Vec<String> {
    let mut command = command();
    command.args(["dev", "--wan", "none", "--base-port", &ports.base().to_string(), "--data"]);
    let output = command.arg(dev.data(DEV)).args(flags).output().expect("trunkline can be run");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    String::from_utf8_lossy(&output.stderr).lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn rejected_start_names_its_cause_in_one_line() {
    let (mut dev, other_ports) = (TestCluster::dev("none").await, Ports::reserve().unwrap());
    let assert_rejected = |dev: &TestCluster, ports: &Ports, cause: &str| {
        let lines = rejected_start(dev, ports, &[]);
        assert!(lines.len() == 1 && lines[0].contains(cause), "{cause}: {lines:?}");
    };
    assert_rejected(&dev, &other_ports, "in use");
    dev.stop().await;
    assert_rejected(&dev, &other_ports, &format!("was created with --base-port {}", dev.ports().base()));

    let directories = || fs::read_dir(dev.data(DEV).join("nyc")).unwrap().count();
    let before = directories();
    let lines = rejected_start(&dev, dev.ports(), &["--voters-per-datacenter", "3"]);
    assert!(lines.len() == 1 && lines[0].contains("was created with --voters-per-datacenter 1"), "{lines:?}");
    assert_eq!(directories(), before, "the rejected start has left directories behind");

    let taken = TcpListener::bind(dev.address("mci", "clients")).unwrap();
    assert_rejected(&dev, dev.ports(), &taken.local_addr().unwrap().port().to_string());
    drop(taken);

    let store = dev.node_data("mci-store-2");
    write_document(&store.join("identity.json"), r#"{"format": 999}"#);
    assert_rejected(&dev, dev.ports(), "999");

    // If several nodes fail, `dev` prints the error of the first one.
    let store = dev.node_data("mci-store-1");
    let map = r#"{"cluster": "0000000000000001", "version": 9, "features": {"active": 1, "required": 77}, "new": 1}"#;
    write_document(&store.join("documents/cluster-map"), map);
    let before = files(&store);
    assert_rejected(&dev, dev.ports(), "the binary is too old: the cluster requires feature version 77");
    assert_eq!(files(&store), before, "the rejected start has changed the directory");
}

/// Writes a JSON object with its checksum, as a node does.
fn write_document(path: &Path, object: &str) {
    let checksum = trunkline_types::checksum(object.as_bytes());
    fs::write(path, format!(r#"{{"checksum": "{checksum:016x}",{}"#, &object[1..])).expect("it is writable");
}

/// Returns the modification times of `path` and of everything below it.
fn files(path: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let below = fs::read_dir(path)
        .into_iter()
        .flatten()
        .flat_map(|entry| files(&entry.expect("it is readable").path()));
    let modified = path.metadata().and_then(|metadata| metadata.modified()).expect("it exists");
    below.chain([(path.to_owned(), modified)]).collect()
}

/// Copies the directory `from` to `to`.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp can be run");
    assert!(copied.success(), "{copied}");
}

#[tokio::test]
async fn start_rejects_rolled_back_directory() {
    let mut dev = TestCluster::dev("none").await;
    dev.at("nyc").push("kept", "before", AckLevel::Local, PUSH_TIMEOUT).await.expect("stored");
    dev.stop().await;
    let (store, earlier) = (dev.node_data("nyc-store-1"), dev.directory().join("earlier"));
    copy(&store, &earlier);
    dev.start_dev().await.unwrap();
    // A LOCAL push could complete before the store has met any peer, and its rollback would then lose nothing.
    dev.at("nyc").push("kept", "after", AckLevel::Everywhere, PUSH_TIMEOUT).await.expect("stored");
    dev.stop().await;
    fs::remove_dir_all(&store).expect("it can be removed");
    copy(&earlier, &store);
    let lines = rejected_start(&dev, dev.ports(), &[]);
    let errors: Vec<&String> = lines.iter().filter(|line| line.contains("ERROR")).collect();
    assert_eq!(errors.len(), 1, "{lines:?}");
    assert!(
        errors[0].contains("nyc-store-1") && errors[0].contains("was rolled back or copied"),
        "{lines:?}"
    );
}
