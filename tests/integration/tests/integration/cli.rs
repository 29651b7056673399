//! End-to-end tests of the CLI's machine-readable output and exit codes.

use std::time::Duration;

use serde_json::Value;
use trunkline_integration::{Dev, eventually};

/// Parses one JSON object per line.
fn rows(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect()
}

fn keys(row: &Value) -> Vec<&str> {
    row.as_object().expect("an object").keys().map(String::as_str).collect()
}

#[tokio::test]
async fn cli_round_trip() {
    let mut dev = Dev::start("none").await;
    topics(&dev);
    push_and_pop(&dev);
    tail_and_describe(&dev);
    invalid_commands(&dev);
    raw_output(&dev);
    dev.stop().await;
}

fn raw_output(dev: &Dev) {
    let large = dev.directory().join("large");
    std::fs::write(&large, vec![7; 2 << 20]).expect("the file can be written");
    dev.cli(&["subscribe", "logs", "reader"]);
    dev.cli(&["push", "logs", "a\ttab", "--key", "k", "--ack", "ordered"]);
    dev.cli(&["push", "logs", "--file", &large.display().to_string(), "--ack", "ordered"]);
    let pop = ["pop", "logs", "reader", "--raw", "--wait", "30s"];
    assert_eq!(dev.cli(&pop), "a\ttab\n");

    assert!(dev.cli(&pop) == "\x07".repeat(2 << 20) + "\n", "a large payload is downloaded");
}

fn topics(dev: &Dev) {
    dev.cli(&["topics", "create", "orders"]);
    let listed = rows(&dev.cli(&["topics", "list", "--json"]));
    assert_eq!(listed.iter().map(|row| &row["topic"]).collect::<Vec<_>>(), ["orders"]);
    dev.cli(&["topics", "create", "short-lived"]);
    dev.cli(&["topics", "delete", "--yes", "short-lived"]);
    let missing = dev.run(&["topics", "delete", "--yes", "short-lived"]);
    assert_eq!((missing.status.code(), missing.stdout.len()), (Some(1), 0), "{missing:?}");
    let listed = dev.cli(&["topics", "list"]);
    assert!(listed.contains("orders") && !listed.contains("short-lived"), "{listed}");
}

fn push_and_pop(dev: &Dev) {
    dev.cli(&["subscribe", "orders", "billing", "--from", "earliest"]);
    let pushed = dev.cli(&[
        "push",
        "orders",
        "hello",
        "--dc",
        "nyc",
        "--ack",
        "ordered",
        "--key",
        "k",
        "--attribute",
        "a=b",
        "--json",
    ]);
    let pushed = rows(&pushed);
    assert_eq!(
        (pushed.len(), pushed[0]["topic"].as_str(), pushed[0]["message_id"].as_u64()),
        (1, Some("orders"), Some(1))
    );
    assert!(pushed[0]["receipt"].as_str().is_some_and(|receipt| !receipt.is_empty()), "{pushed:?}");
    assert_eq!(keys(&pushed[0]), ["message_id", "receipt", "topic"]);

    let left =
        rows(&dev.cli(&["pop", "orders", "billing", "--wait", "10s", "--no-ack", "--dc", "sea", "--json"]));
    assert_eq!(left.len(), 1);
    assert_eq!((left[0]["payload"].as_str(), left[0]["message_id"].as_u64()), (Some("hello"), Some(1)));
    assert_eq!((left[0]["key"].as_str(), left[0]["attributes"]["a"].as_str()), (Some("k"), Some("b")));
    assert_eq!(
        keys(&left[0]),
        ["attempt", "attributes", "key", "message_id", "payload", "push_time", "topic"]
    );

    let binary = dev.directory().join("binary");
    std::fs::write(&binary, [0xff, 0x00, 0xfe]).expect("written");
    dev.cli(&["push", "orders", "--file", &binary.display().to_string(), "--ack", "everywhere"]);
}

fn tail_and_describe(dev: &Dev) {
    let read = rows(&dev.cli(&["tail", "orders", "--from", "earliest", "--max", "2", "--json"]));
    assert_eq!(read.len(), 2);
    assert_eq!(read[1]["payload_base64"].as_str(), Some("/wD+"));
    assert!(read[1].get("payload").is_none(), "text, or base64 where it is none: {}", read[1]);
    // The exit code depends on how full this machine's disk is.
    let status = rows(&String::from_utf8_lossy(&dev.run(&["status", "--json"]).stdout));
    let stores: Vec<_> = status.iter().filter(|row| row["role"] == "message-store").collect();
    let reports_free_space =
        |row: &&Value| row["stats"]["storage_free_bytes"].as_f64().is_some_and(|free| free > 0.0);
    assert!(stores.len() == 6 && stores.iter().all(reports_free_space), "{stores:?}");
    let subscriptions = rows(&dev.cli(&["subscriptions", "list", "--json"]));
    assert_eq!(subscriptions[0]["consumer"].as_str(), Some("billing"));
    for command in
        [&["lag"][..], &["topics", "describe", "orders"], &["subscriptions", "describe", "orders", "billing"]]
    {
        assert!(!dev.cli(command).is_empty(), "{command:?} prints nothing");
    }
}

fn invalid_commands(dev: &Dev) {
    for (args, expected) in [
        (&["pop", "orders", "nobody"][..], "subscribe"),
        (&["push", "or/ders", "x"], "topic"),
        (&["topics", "describe", "missing"], "missing"),
        (&["cut", "nowhere"], "nowhere"),
        (&["push", "orders", "x", "--ack", "twice"], "twice"),
    ] {
        let output = dev.run(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success(), "{args:?} succeeds");
        assert!(stderr.contains(expected), "{args:?} says {stderr:?}");
    }
}

#[tokio::test]
async fn interrupted_pop_exits_with_130() {
    let mut dev = Dev::start("none").await;
    dev.cli(&["subscribe", "orders", "billing"]);
    let dispatcher = || {
        let described = rows(&dev.cli(&["lag", "orders", "billing", "--json"]));
        described[0]["dispatching_datacenter"].as_str().map(str::to_owned)
    };
    assert_eq!(dispatcher(), None, "nobody pops yet");
    let log = dev.directory().join("pop");
    let mut pop = dev.spawn_command("trunkline pop", &["pop", "orders", "billing", "--wait", "50s"], &log);
    // Once the subscription has a dispatcher, the pop is waiting and its Ctrl-C handler is installed.
    eventually(Duration::from_secs(30), "the pop to wait at a dispatcher", async || dispatcher()).await;
    pop.interrupt();
    assert_eq!(pop.wait().await.code(), Some(130));
    dev.stop().await;
}

#[tokio::test]
async fn bench_loses_and_duplicates_nothing() {
    let mut dev = Dev::start("30ms").await;
    let disk = dev.data().display().to_string();
    let bench =
        ["bench", "--rate", "100", "--size", "5000", "--duration", "3s", "--json", "--probe-dir", &disk];
    for topics in ["2", "70"] {
        let printed = dev.cli(&[&bench[..], &["--topics", topics]].concat());
        let [row] = &rows(&printed)[..] else { panic!("one object: {printed}") };
        let number = |name: &str| row[name].as_u64().unwrap_or_else(|| panic!("{name}: {printed}"));
        assert_eq!((number("lost"), number("duplicated"), number("redelivered")), (0, 0, 0), "{printed}");
        assert_eq!((number("sent"), number("acked")), (300, 300), "{printed}");
        assert_eq!(row["visible_by_pair"].as_array().map(Vec::len), Some(9), "{printed}");
        for name in ["wan_bytes", "raft_bytes", "cpu_seconds", "disk_append_fsync_p50_ms", "replicated_rate"]
        {
            assert!(row[name].as_f64().is_some_and(|value| value > 0.0), "{name}: {printed}");
        }
        let raft = row["raft_bytes"].as_f64().unwrap_or_default();
        assert!(raft < 300.0 * 2_500.0, "payloads are not in Raft: {printed}");
    }
    assert_eq!(dev.cli(&["topics", "list", "--json"]), "", "it deletes what it made");
    dev.stop().await;
}
