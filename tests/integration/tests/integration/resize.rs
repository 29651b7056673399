//! Changes the stores, voters and datacenters of a running cluster. No push fails, and no message is lost.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::Value;
use trunkline_integration::resizable::{ALL_ROLES, STORE, VOTERS};
use trunkline_integration::{Client, Load, Resizable, eventually};
use trunkline_runtime::OsProcess;
use trunkline_wire::v1::AckLevel;

const WAIT: Duration = Duration::from_secs(120);
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough topics to put data into most of the 64 buckets.
const TOPICS: usize = 64;
const MESSAGES_PER_TOPIC: usize = 4;

/// The payloads of the topics that were filled before a change, by topic number.
struct OldMessages(Vec<Vec<String>>);

impl OldMessages {
    /// Fills the topics with about `total_bytes` of random text.
    async fn push(client: &Client, total_bytes: usize) -> Self {
        let payload =
            || Alphanumeric.sample_string(&mut rand::rng(), total_bytes / TOPICS / MESSAGES_PER_TOPIC);
        let topics: Vec<Vec<String>> =
            (0..TOPICS).map(|_| (0..MESSAGES_PER_TOPIC).map(|_| payload()).collect()).collect();
        join_all(topics.iter().enumerate().map(async |(number, payloads)| {
            let topic = format!("old-{number}");
            eventually(WAIT, "a topic to be created", async || client.create_topic(&topic).await.ok()).await;
            for payload in payloads {
                client.push(&topic, payload, AckLevel::Ordered, WAIT).await.expect("ordered");
            }
        }))
        .await;
        Self(topics)
    }

    async fn verify(&self, client: &Client) {
        for (number, expected) in self.0.iter().enumerate() {
            let topic = format!("old-{number}");
            let messages = eventually(WAIT, &format!("{topic} at {}", client.name()), async || {
                let messages = client.read(&topic, 1).await.ok()?.messages;
                (messages.len() == expected.len()).then_some(messages)
            })
            .await;
            let payloads = messages.into_iter().map(|received| received.message.unwrap_or_default().payload);
            assert!(
                payloads.eq(expected.iter().map(String::as_bytes)),
                "{topic} differs at {}",
                client.name()
            );
        }
    }
}

/// Publishers and consumers on several topics, so that some of their buckets move.
struct Traffic {
    loads: Vec<Load>,
    failed_pushes: Arc<Mutex<Vec<String>>>,
}

impl Traffic {
    async fn start(prefix: &str, clients: &[Client]) -> Self {
        let failed_pushes = Arc::<Mutex<Vec<String>>>::default();
        let process = OsProcess::new(|reason| panic!("{reason}")).process();
        let mut loads = Vec::new();
        for number in 0..6 {
            let failed = failed_pushes.clone();
            let log = Arc::new(move |event: String| {
                if event.contains("is not stored") || event.contains("may be stored") {
                    failed.lock().expect("not poisoned").push(event);
                }
            });
            let topic = format!("{prefix}-{number}");
            loads.push(Load::start(&process, &topic, clients, Duration::from_millis(30), log).await);
        }
        let traffic = Self { loads, failed_pushes };
        traffic.wait_for_acks().await;
        traffic
    }

    async fn wait_for_acks(&self) {
        join_all(self.loads.iter().map(|load| load.wait_for_acks(10))).await;
    }

    /// Checks that no push has failed, and that every consumer has received all messages in the same order.
    async fn stop_and_verify(self) {
        self.wait_for_acks().await;
        join_all(self.loads.into_iter().map(Load::stop_and_verify)).await;
        let failed = self.failed_pushes.lock().expect("not poisoned");
        assert!(failed.is_empty(), "{failed:#?}");
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

/// Returns the size of the segment files in `directory` and below.
fn segment_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).expect("a directory").flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => segment_bytes(&entry.path()),
        Ok(metadata) if directory.ends_with("segments") => metadata.len(),
        _ => 0,
    };
    entries.map(size).sum()
}

async fn change_status(cluster: &Resizable) -> Value {
    cluster.json(&["cluster", "change", "status"]).await.remove(0)
}

/// Asserts that a command is rejected with `reason`, and leaves the cluster map as it is.
async fn assert_rejected(cluster: &Resizable, args: &[&str], reason: &str) {
    let version = change_status(cluster).await["map_version"].clone();
    let output = cluster.run(&[args, &["--yes", "--no-wait"]].concat()).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(1) && stderr.contains(reason),
        "{args:?}: {}: {stderr}",
        output.status
    );
    assert_eq!(change_status(cluster).await["map_version"], version, "{args:?}");
}

#[tokio::test]
async fn stores_are_added_and_drained_under_load() {
    const BYTES: u64 = 24 << 20;
    let mut cluster =
        Resizable::new(&[("nyc", ALL_ROLES), ("nyc-2", STORE), ("nyc-3", STORE), ("nyc-4", STORE)]);
    cluster.init(&["nyc", "nyc-2"], 2).await;
    let nyc = cluster.client("nyc");
    let old = OldMessages::push(&nyc, usize::try_from(BYTES).unwrap()).await;
    let traffic = Traffic::start("load", std::slice::from_ref(&nyc)).await;
    let before = segment_bytes(&cluster.data("nyc-2"));
    assert!(before >= BYTES * 7 / 10, "{before}");

    cluster.launch(&["nyc-3", "nyc-4"]).await;
    let new = ["nyc-3", "nyc-4"].map(|name| cluster.address(name, STORE));
    let add = ["stores", "add", &new[0], &new[1]];
    // Stores measure their topics once a second, so a plan can lack the latest messages.
    let dry_run = eventually(WAIT, "the plan to include both copies of all messages", async || {
        let report = cluster.json(&[&add[..], &["--dry-run"]].concat()).await.remove(0);
        let stores = report["plan"]["stores"].as_array()?;
        let measured: u64 = stores.iter().map(|store| number(&store["bytes_before"])).sum();
        (measured >= 2 * BYTES).then_some(report)
    })
    .await;
    assert_eq!((dry_run["result"].as_str(), number(&dry_run["map_version"])), (Some("planned"), 1));
    assert_eq!(change_status(&cluster).await["map_version"], 1);
    let report = cluster.change(&add).await;
    // Half of each of the two copies must move.
    let minimum = number(&report["plan"]["minimum_bytes"]);
    assert!((BYTES * 7 / 10..BYTES * 11 / 10).contains(&minimum), "{report}");
    assert!((minimum * 8 / 10..=minimum * 11 / 10).contains(&number(&report["copied_bytes"])), "{report}");
    for name in ["nyc", "nyc-2", "nyc-3", "nyc-4"] {
        eventually(WAIT, &format!("{name} to store about half of {before} bytes"), async || {
            (before * 4 / 10..before * 6 / 10).contains(&segment_bytes(&cluster.data(name))).then_some(())
        })
        .await;
    }
    assert_eq!(cluster.json(&add).await[0]["result"], "unchanged");

    // This store shares its process with the only voters.
    let drain = ["stores", "drain", "nyc-message-store"];
    cluster.change(&drain).await;
    cluster.wait_until_retired("nyc", 1).await;
    assert_eq!(cluster.json(&drain).await[0]["result"], "unchanged");
    traffic.stop_and_verify().await;
    assert!(!cluster.healthy_nodes().await.contains_key("nyc-message-store"));

    cluster.terminate("nyc").await;
    cluster.launch(&["nyc"]).await;
    cluster.wait_until_healthy(&["nyc"]).await;
    // Every bucket has a complete copy on one of the new stores.
    cluster.kill("nyc-2");
    old.verify(&nyc).await;
    cluster.stop();
}

#[tokio::test]
async fn one_process_grows_to_three_datacenters() {
    let all = [
        ("nyc", ALL_ROLES),
        ("nyc-2", STORE),
        ("mci", ALL_ROLES),
        ("mci-2", STORE),
        ("sea", ALL_ROLES),
        ("sea-2", STORE),
    ];
    let names = all.map(|(name, _)| name);
    let mut cluster = Resizable::new(&all);
    cluster.init(&["nyc"], 1).await;
    let old = OldMessages::push(&cluster.client("nyc"), 1 << 20).await;
    let traffic = Traffic::start("load", &[cluster.client("nyc")]).await;

    cluster.launch(&names[1..]).await;
    cluster.change(&["cluster", "apply", "--map", &cluster.map_file(&names, 2, 1)]).await;
    traffic.stop_and_verify().await;
    cluster.wait_until_healthy(&names).await;
    cluster.healthy_nodes().await;

    for name in ["nyc", "nyc-2", "mci-2"] {
        cluster.kill(name);
    }
    let sea = cluster.client("sea");
    old.verify(&sea).await;
    eventually(WAIT, "a push to be ordered without nyc", async || {
        sea.push("load-0", "later", AckLevel::Ordered, PUSH_TIMEOUT).await.ok()
    })
    .await;
    cluster.stop();
}

#[tokio::test]
async fn voters_are_added_and_the_first_ones_removed() {
    let front = ("nyc", "push,pop,message-store");
    let mut cluster = Resizable::new(&[front, ("nyc-a", VOTERS), ("nyc-b", VOTERS), ("nyc-c", VOTERS)]);
    cluster.init(&["nyc", "nyc-a"], 1).await;
    let traffic = Traffic::start("load", &[cluster.client("nyc")]).await;

    cluster.launch(&["nyc-b", "nyc-c"]).await;
    cluster
        .change(&["cluster", "apply", "--map", &cluster.map_file(&["nyc", "nyc-a", "nyc-b", "nyc-c"], 1, 3)])
        .await;
    traffic.wait_for_acks().await;
    // The command calls nyc-a, whose admin listener outlives its nodes.
    let report =
        cluster.change(&["cluster", "apply", "--map", &cluster.map_file(&["nyc", "nyc-c"], 1, 1)]).await;
    assert_eq!(report["plan"]["lowers_redundancy"], true);
    for name in ["nyc-a", "nyc-b"] {
        cluster.wait_until_retired(name, 2).await;
    }
    traffic.stop_and_verify().await;
    let nodes = cluster.healthy_nodes().await;
    assert!(nodes.contains_key("nyc-c-message-id") && !nodes.contains_key("nyc-a-message-id"), "{nodes:?}");
    cluster.stop();
}

#[tokio::test]
async fn datacenter_is_removed_and_added_back() {
    let names = ["nyc", "mci", "sea"];
    let mut cluster = Resizable::new(&names.map(|name| (name, ALL_ROLES)));
    cluster.init(&names, 1).await;
    let old = OldMessages::push(&cluster.client("sea"), 1 << 20).await;
    let traffic = Traffic::start("load", &[cluster.client("nyc"), cluster.client("mci")]).await;
    let map = cluster.map_file(&names, 1, 1);

    assert_rejected(&cluster, &["cluster", "remove", "sea", "--accept-data-loss"], "lost").await;
    let report = cluster.change(&["cluster", "remove", "sea"]).await;
    assert!(report["plan"]["warnings"].to_string().contains("fail"), "{report}");
    cluster.wait_until_retired("sea", 3).await;
    assert!(cluster.healthy_nodes().await.values().all(|node| node["datacenter"] != "sea"));
    cluster.terminate("sea").await;
    cluster.launch_empty("sea").await;
    cluster.change(&["cluster", "add", "--map", &map]).await;
    traffic.stop_and_verify().await;
    cluster.wait_until_healthy(&names).await;

    // nyc has the preferred leader of the group that holds the cluster map.
    cluster.kill("nyc");
    eventually(WAIT, "nyc to be declared lost", async || {
        cluster.run(&["datacenters", "declare-lost", "nyc", "--yes"]).await.status.success().then_some(())
    })
    .await;
    let traffic = Traffic::start("later", &[cluster.client("mci"), cluster.client("sea")]).await;
    cluster.change(&["cluster", "remove", "nyc", "--accept-data-loss"]).await;
    cluster.launch_empty("nyc").await;
    cluster.change(&["cluster", "add", "--map", &map]).await;
    traffic.stop_and_verify().await;
    cluster.wait_until_healthy(&names).await;

    // Only stores that have copied the old messages remain.
    cluster.kill("mci");
    old.verify(&cluster.client("nyc")).await;
    cluster.stop();
}

#[tokio::test]
async fn change_is_cancelled_and_survives_crashes() {
    let mut cluster = Resizable::new(&[("nyc", ALL_ROLES), ("nyc-2", STORE)]);
    cluster.init(&["nyc"], 1).await;
    let nyc = cluster.client("nyc");
    let old = OldMessages::push(&nyc, 16 << 20).await;
    let traffic = Traffic::start("load", std::slice::from_ref(&nyc)).await;
    cluster.launch(&["nyc-2"]).await;
    let new = cluster.address("nyc-2", STORE);
    // At this rate, the copy takes minutes.
    let add = ["stores", "add", &new, "--rate-limit", "40kB", "--yes"];
    let wait_for_copy = async |cluster: &Resizable| {
        eventually(WAIT, "the copy to begin", async || {
            let status = change_status(cluster).await;
            (status["phase"] == "copy" && number(&status["copied_bytes"]) > 0).then_some(status)
        })
        .await
    };

    let mut command = cluster.spawn_command(&add);
    let id = wait_for_copy(&cluster).await["change_id"].clone();
    assert_rejected(
        &cluster,
        &["cluster", "apply", "--map", &cluster.map_file(&["nyc", "nyc-2"], 2, 1)],
        "running",
    )
    .await;
    let cancelled =
        cluster.json(&["cluster", "change", "cancel", "--yes", "--timeout", "2m"]).await.remove(0);
    assert_eq!((cancelled["result"].as_str(), &cancelled["change_id"]), (Some("cancelled"), &id));
    assert_eq!(command.wait().await.code(), Some(4));
    cluster.wait_until_retired("nyc-2", 1).await;
    traffic.stop_and_verify().await;

    cluster.terminate("nyc-2").await;
    cluster.launch_empty("nyc-2").await;
    let mut command = cluster.spawn_command(&add);
    let id = wait_for_copy(&cluster).await["change_id"].clone();
    command.kill();
    for name in ["nyc", "nyc-2"] {
        cluster.kill(name);
    }
    cluster.launch(&["nyc", "nyc-2"]).await;
    cluster.wait_until_healthy(&["nyc"]).await;
    assert_eq!(cluster.run(&[&add[..], &["--timeout", "1s"]].concat()).await.status.code(), Some(3));
    assert_eq!(cluster.json(&["cluster", "change", "set-rate", "100MB"]).await[0]["change_id"], id);
    let status = cluster.json(&["cluster", "change", "status", "--wait", "--timeout", "1m"]).await.remove(0);
    assert!(status["change_id"].is_null() && status["last_cancelled_id"] != id, "{status}");
    assert!(cluster.healthy_nodes().await.contains_key("nyc-2"));
    old.verify(&nyc).await;
    cluster.stop();
}

#[tokio::test]
async fn rejected_requests_change_nothing() {
    let mut cluster =
        Resizable::new(&[("nyc", ALL_ROLES), ("nyc-2", STORE), ("nyc-3", STORE), ("sea-1", STORE)]);
    cluster.init(&["nyc", "nyc-2"], 2).await;
    cluster.launch(&["nyc-3", "sea-1"]).await;
    let [new, elsewhere] = ["nyc-3", "sea-1"].map(|name| cluster.address(name, STORE));
    let (voter, map) = (cluster.address("nyc", "message-id"), cluster.map_file(&["nyc", "nyc-2"], 2, 1));
    fs::write(&map, fs::read_to_string(&map).unwrap().replace("buckets = 64", "buckets = 128")).unwrap();
    for (args, reason) in [
        (&["stores", "drain", "nyc-2"][..], "replicas"),
        (&["stores", "add", &elsewhere], "sea"),
        (&["stores", "add", &voter], "store"),
        (&["cluster", "remove", "nyc"], "datacenter"),
        (&["cluster", "remove", "nyk"], "no datacenter nyk"),
        (&["cluster", "apply", "--map", &map], "buckets"),
        (&["cluster", "change", "cancel"], "no change is running"),
    ] {
        assert_rejected(&cluster, args, reason).await;
    }
    let unconfirmed = cluster.run(&["stores", "add", &new]).await;
    assert_eq!(unconfirmed.status.code(), Some(2), "{unconfirmed:?}");

    cluster.kill("nyc-2");
    cluster.launch_empty("nyc-2").await;
    assert_rejected(&cluster, &["stores", "add", &cluster.address("nyc-2", STORE)], "nodes replace").await;
    assert_eq!(change_status(&cluster).await["map_version"], 1);
    cluster.stop();
}
