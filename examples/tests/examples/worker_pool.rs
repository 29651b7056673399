//! Runs two pools, and checks that messages with the same key are processed in order and one at a time, and
//! that a failing message is dead-lettered.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use trunkline_client::api::{AckLevel, Message};
use trunkline_client::{Client, Options};
use trunkline_integration::connect::rust_client;
use trunkline_integration::{TestCluster, eventually};

const MESSAGES: usize = 60;
const KEYS: usize = 5;
/// A script that records the key and the message, or fails. It uses a directory as a lock to detect
/// concurrent processing of one key.
const WORK: &str = r#"
read -r message
[ "$message" = impossible ] && exit 3
mkdir "$WORK/$KEY" || { echo "$KEY overlap" >> "$WORK/done"; exit 4; }
echo "$KEY $message" >> "$WORK/done"
rmdir "$WORK/$KEY"
"#;

fn start(dev: &TestCluster) -> Child {
    Command::new(env!("CARGO_BIN_EXE_worker-pool"))
        .args(["jobs", "3", "sh", "-c", WORK])
        .env("TRUNKLINE_ENDPOINTS", dev.endpoints())
        .env("WORK", dev.directory())
        .stderr(Stdio::null())
        .spawn()
        .expect("the example can be run")
}

async fn push(client: &Client, text: String, key: String) {
    let message = Message { payload: text.into(), key, ..Message::default() };
    // Push at ORDERED, because at LOCAL a small message may overtake a large one.
    client.push_one("jobs", message, AckLevel::Ordered).await.expect("pushed");
}

#[tokio::test]
async fn pools_keep_key_order_and_dead_letter() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default());
    let mut pools = [start(&dev), start(&dev)];
    push(&client, "impossible\n".to_owned(), "nobody".to_owned()).await;
    for number in 0..MESSAGES {
        // One payload is too large to be delivered inline.
        let rest = ".".repeat(if number == MESSAGES / 2 { 2 << 20 } else { 0 });
        push(&client, format!("{number}\n{rest}"), format!("key-{}", number % KEYS)).await;
    }
    let done = dev.directory().join("done");
    let lines = eventually(Duration::from_secs(60), "all work to be done", async || {
        let lines = fs::read_to_string(&done).ok()?;
        (lines.lines().count() >= MESSAGES).then_some(lines)
    })
    .await;
    let mut by_key: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (key, message) in lines.lines().filter_map(|line| line.split_once(' ')) {
        by_key.entry(key).or_default().push(message.parse().expect("two of a key were worked on at once"));
    }
    for key in 0..KEYS {
        let expected: Vec<usize> = (key..MESSAGES).step_by(KEYS).collect();
        assert_eq!(by_key[&*format!("key-{key}")], expected, "key {key}");
    }
    let failed = dev.cli(&["tail", "jobs-failed", "--from", "earliest", "--max", "1", "--json"]);
    let failed: serde_json::Value = serde_json::from_str(failed.trim()).expect("one object");
    assert_eq!(failed["payload"], "impossible\n");
    assert_eq!(failed["attributes"]["trunkline-dead-letter-attempts"], "3");
    for pool in &mut pools {
        pool.kill().expect("killed");
        pool.wait().expect("it has ended");
    }
    dev.stop().await;
}
