//! Kills the example repeatedly while it runs, and checks that each input produces exactly one output, in
//! the order of its key.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use trunkline_client::api::{AckLevel, Message};
use trunkline_client::{Client, Options, StreamOptions};
use trunkline_integration::connect::rust_client;
use trunkline_integration::{TestCluster, eventually};

const MESSAGES: u64 = 3_000;
const KILLS: u64 = 6;
const WAIT: Duration = Duration::from_millis(100);

fn start(dev: &TestCluster, from: &str) -> Child {
    Command::new(env!("CARGO_BIN_EXE_transform"))
        .args([from, "headlines"])
        .env("TRUNKLINE_ENDPOINTS", dev.endpoints())
        .stdout(Stdio::null())
        .spawn()
        .expect("the example can be run")
}

async fn push(client: &Client) {
    let options = StreamOptions { level: AckLevel::Ordered, ..StreamOptions::default() };
    let stream = client.push_stream("sentences", options);
    let mut pending = Vec::new();
    for n in 1..=MESSAGES {
        let message =
            Message { payload: format!("it is {n}").into(), key: "news".into(), ..Message::default() };
        pending.push(stream.send(message).await.expect("the stream takes it"));
    }
    for pending in pending {
        pending.outcome().await.unwrap_or_else(|failure| panic!("{}", failure.status));
    }
}

/// Waits until at least `wanted` headlines exist, and returns all that were read.
async fn headlines(client: &Client, wanted: u64) -> Vec<String> {
    let mut all = Vec::new();
    eventually(Duration::from_secs(60), "the headlines", async || {
        let next = all.len() as u64 + 1;
        let page = client.read("headlines", next, 1_000, WAIT).await.ok()?;
        let texts = page.messages.into_iter().filter_map(|received| received.message);
        all.extend(texts.map(|message| String::from_utf8_lossy(&message.payload).into_owned()));
        (all.len() as u64 >= wanted).then_some(())
    })
    .await;
    all
}

#[tokio::test]
async fn output_is_exact_despite_kills() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default());
    push(&client).await;
    let mut killed_at = Vec::new();
    for kill in 1..=KILLS {
        let mut child = start(&dev, "sentences");
        killed_at.push(headlines(&client, kill * MESSAGES / (KILLS + 2)).await.len() as u64);
        child.kill().expect("killed");
        child.wait().expect("it has ended");
    }
    assert!(
        killed_at.iter().any(|output| *output < MESSAGES),
        "no kill interrupted processing: {killed_at:?}"
    );
    let mut child = start(&dev, "sentences");
    let output = headlines(&client, MESSAGES).await;
    let expected: Vec<String> = (1..=MESSAGES).map(|n| format!("IT IS {n}")).collect();
    assert_eq!(output, expected);
    child.kill().expect("killed");
    child.wait().expect("it has ended");
    dev.stop().await;
}

#[tokio::test]
async fn large_inputs_from_two_topics_survive() {
    const BYTES: usize = 2 << 20;
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default());
    for (id, from) in [(1, "a"), (2, "b")] {
        let message = Message { payload: from.repeat(BYTES).into(), ..Message::default() };
        client.push_one(from, message, AckLevel::Ordered).await.expect("pushed");
        let mut child = start(&dev, from);
        headlines(&client, id).await;
        child.kill().expect("killed");
        child.wait().expect("it has ended");
        let output = client.fetch("headlines", id).all().await.expect("it is a large one");
        assert!(output == from.to_uppercase().repeat(BYTES));
    }
    dev.stop().await;
}
