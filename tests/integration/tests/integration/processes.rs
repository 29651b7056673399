//! Kills and restarts the processes of a multi-process cluster under load.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_api::status::is_not_stored;
use trunkline_api::v1::{AckLevel, Message, ReceiptState};
use trunkline_client::Options;
use trunkline_integration::connect::{load, rust_client};
use trunkline_integration::{Client, DATACENTERS, TestCluster, eventually};

const WAIT: Duration = Duration::from_secs(60);

/// Starts the stopped processes `names`, and waits until all started processes are healthy.
async fn restart(cluster: &mut TestCluster, names: &[impl AsRef<str>]) {
    cluster.start(names).await.expect("the processes start");
    let started: Vec<String> = cluster.pids().into_iter().map(|(name, _)| name).collect();
    cluster.wait_until_healthy(&started).await.expect("the cluster recovers");
}

#[tokio::test]
async fn acked_messages_survive_process_kills() {
    let mut cluster = TestCluster::processes().await;
    let load = load("kills", cluster.clients()).await;
    load.wait_for_acks(100).await;
    let victims = [
        "nyc-store-1",
        "mci-store-2",
        "nyc-message-id",
        "mci-subscription-position",
        "sea-push",
        "nyc-pop",
        "sea-message-id",
        "nyc-subscription-position",
    ];
    for victim in victims {
        eprintln!("kill -9 {victim}");
        cluster.kill(&[victim]);
        load.wait_for_acks(100).await;
        load.wait_for_pops(100).await;
        restart(&mut cluster, &[victim]).await;
        load.wait_for_acks(50).await;
    }
    load.stop_and_verify().await;
    cluster.stop().await;
}

#[tokio::test]
async fn acked_messages_survive_killing_all_processes() {
    let mut cluster = TestCluster::processes().await;
    let load = load("power", cluster.clients()).await;
    for _ in 0..2 {
        load.wait_for_acks(300).await;
        let all = cluster.names();
        cluster.kill(&all);
        restart(&mut cluster, &all).await;
    }
    load.wait_for_acks(100).await;
    load.stop_and_verify().await;
    cluster.stop().await;
}

/// Sends an ORDERED push that is stored but gets no ID before its deadline. Returns its receipt.
async fn push_without_quorum(at: &Client, topic: &str) -> String {
    let deadline = Duration::from_secs(3);
    let start = Instant::now();
    let message = Message { payload: "no quorum".into(), ..Message::default() };
    let client = rust_client(std::slice::from_ref(at), Options { deadline, ..Options::default() });
    let pushed = client.push_one(topic, message, AckLevel::Ordered).await;
    let failure = pushed.expect_err("there is no quorum");
    assert!(start.elapsed() < deadline, "inside its deadline: {:?}", start.elapsed());
    assert_eq!(failure.status.code(), Code::Unavailable, "{failure}");
    assert!(!is_not_stored(&failure.status), "it is stored: {failure}");
    failure.receipt.expect("a receipt of what was stored")
}

#[tokio::test]
async fn quorum_loss_fails_only_ordered_pushes() {
    let mut cluster = TestCluster::processes().await;
    let nyc = cluster.at("nyc").clone();
    nyc.create_topic("quorum").await.expect("created");
    let timeout = Duration::from_secs(10);
    let first = nyc.push("quorum", "first", AckLevel::Ordered, timeout).await.expect("ordered");
    assert_eq!(first.message_id, 1);
    // Warm the topic caches, because a LOCAL push needs the topic to be known in its datacenter.
    for client in cluster.clients() {
        client.push("quorum", "warm", AckLevel::Local, timeout).await.expect("stored");
    }
    cluster.kill(&["mci-message-id", "sea-message-id"]);
    let mut receipts = Vec::new();
    for (index, datacenter) in DATACENTERS.iter().enumerate() {
        let payload = format!("local at {datacenter}");
        let stored = cluster.at(datacenter).push("quorum", &payload, AckLevel::Local, timeout).await;
        receipts.push(stored.unwrap_or_else(|error| panic!("{index}: {payload}: {error}")).receipt);
    }
    receipts.push(push_without_quorum(&nyc, "quorum").await);
    restart(&mut cluster, &["mci-message-id"]).await;
    let mut highest = 0;
    for receipt in &receipts {
        let id = eventually(WAIT, "an ID", async || {
            let response = nyc.receipt(receipt).await.ok()?;
            (response.state() == ReceiptState::Ordered).then_some(response.message_id)
        });
        highest = highest.max(id.await);
    }
    // One first message, three warm-up messages, three LOCAL messages and the failed ORDERED push.
    assert_eq!(highest, 8, "IDs have no holes");
    restart(&mut cluster, &["sea-message-id"]).await;
    let voters = DATACENTERS.map(|datacenter| format!("{datacenter}-message-id"));
    for voter in &voters {
        cluster.terminate(voter).await.unwrap();
    }
    restart(&mut cluster, &voters).await;
    let last = eventually(WAIT, "ORDERED to succeed", async || {
        nyc.push("quorum", "last", AckLevel::Ordered, timeout).await.ok()
    });
    let last = last.await.message_id;
    assert!((9..=10).contains(&last), "IDs continue: {last}");
    cluster.stop().await;
}
