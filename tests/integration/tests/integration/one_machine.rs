//! Runs the procedures of docs/operations/one-machine.md with the files in deploy/systemd: growing from one
//! datacenter to three, and moving datacenters to other machines.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use trunkline_api::v1::AckLevel;
use trunkline_client::Credentials;
use trunkline_integration::binary::{command, trunkline};
use trunkline_integration::connect::{load, secure_client};
use trunkline_integration::{DATACENTERS, TestCluster, eventually};
use trunkline_launcher::Cluster;

/// The roles that trunkline@.service runs.
const ROLES: &str = "push,pop,message-id,subscription-position,message-store,probe";
/// The roles that appear in the cluster map.
const STATEFUL_ROLES: [&str; 3] = ["message-id", "subscription-position", "message-store"];
const WAIT: Duration = Duration::from_secs(120);
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const OLD_MESSAGES: u64 = 30;

/// Starts `datacenters` on the first machine, each as one process, and initializes the cluster from `map`.
async fn start(datacenters: &[&str], map: &str) -> TestCluster {
    let cluster = Cluster::new(trunkline(), &std::env::temp_dir()).expect("a cluster can be created");
    let certs = cluster.directory().join("certs");
    succeed(command().args(["certs", "init", "--host", "127.0.0.1", "--dir"]).arg(&certs));
    let credentials = Credentials::default().ca(certs.join("ca.pem")).token_file(certs.join("admin.token"));
    let mut cluster =
        TestCluster::new(cluster, |name, push, pop| secure_client(name, push, pop, &credentials));
    let operator = ["init", "--cert", "operator/tls.crt", "--cert-key", "operator/tls.key"];
    join(&mut cluster, datacenters, map, &operator).await;
    cluster
}

/// Starts `datacenters` on the first machine, and then runs `trunkline cluster` with `args` and `map`.
async fn join(cluster: &mut TestCluster, datacenters: &[&str], map: &str, args: &[&str]) {
    for datacenter in datacenters {
        launch(cluster, datacenter, "first");
    }
    succeed(secure_command(cluster).arg("cluster").args(args).args(["--map", &install_file(cluster, map)]));
    for datacenter in datacenters {
        wait_until_healthy(cluster, datacenter).await;
    }
}

fn succeed(command: &mut Command) {
    let output = command.output().expect("trunkline can be run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Copies a file from deploy/systemd, substituting this test's addresses and directory. Returns the path of the copy.
fn install_file(cluster: &Cluster, name: &str) -> String {
    let directory = cluster.directory().display().to_string();
    let text = fs::read_to_string(Path::new("../../deploy/systemd").join(name)).expect("it is shipped");
    let mut text = text.replace("/etc/trunkline", &directory).replace(":9092", ":7140");
    for (datacenter, index) in DATACENTERS.iter().zip(0..) {
        // The hundreds of a port identify the datacenter: nyc uses 71xx (also for Kafka, after the line above), mci uses 72xx.
        let (hundreds, own) = (71 + index, cluster.ports().base() / 100 + index);
        text = text.replace(&format!("{datacenter}.trunkline.example:"), "127.0.0.1:");
        text = text.replace(&format!("127.0.0.1:{hundreds}"), &format!("127.0.0.1:{own}"));
    }
    let path = format!("{directory}/{name}");
    fs::write(&path, text).expect("it can be written");
    path
}

/// Starts a datacenter. A directory stands in for the disk of `machine`.
fn launch(cluster: &mut Cluster, datacenter: &str, machine: &str) {
    let config = install_file(cluster, &format!("{datacenter}.toml"));
    let data = format!("node.data-dir={}", cluster.data(machine).join(datacenter).display());
    let mut serve = command();
    serve.args(["serve", ROLES, "--config", &config, "--set", &data]);
    cluster.define(datacenter, serve);
    cluster.spawn(datacenter).expect("trunkline can be run");
}

async fn wait_until_healthy(cluster: &TestCluster, datacenter: &str) {
    let is_healthy = async || cluster.at(datacenter).is_healthy().await.then_some(());
    eventually(WAIT, &format!("{datacenter} to be healthy"), is_healthy).await;
}

/// Returns a client command that runs in the directory of the certificates, and trusts their CA.
fn secure_command(cluster: &Cluster) -> Command {
    let mut command = cluster.client_command();
    command.current_dir(cluster.directory().join("certs")).env("TRUNKLINE_CA", "ca.pem");
    command
}

/// Runs a command as the cluster's administrator.
fn administer(cluster: &Cluster, args: &[&str]) -> Output {
    secure_command(cluster)
        .args(args)
        .args(["--token", "admin.token"])
        .output()
        .expect("trunkline can be run")
}

/// Returns whether `store` is reachable and has finished copying.
fn is_complete(cluster: &Cluster, store: &str) -> bool {
    let stdout = String::from_utf8_lossy(&administer(cluster, &["status", "--json"]).stdout).into_owned();
    let mut lines = stdout.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    lines.any(|line| {
        let is_zero = |count: &str| line["store"][count] == "0";
        let is_copied = is_zero("indexesMissing") && is_zero("recordsMissing");
        line["name"] == store && line["error"] == "" && is_copied
    })
}

/// Stops a datacenter, restarts it on a machine with an empty disk, and replaces its nodes.
async fn move_away(cluster: &mut TestCluster, datacenter: &str) {
    cluster.terminate(datacenter).await.expect("it exits cleanly");
    launch(cluster, datacenter, "another");
    for role in STATEFUL_ROLES {
        let node = format!("{datacenter}-{role}");
        eventually(WAIT, &format!("{node} to be replaced"), async || {
            administer(cluster, &["nodes", "replace", "--yes", &node, &node]).status.success().then_some(())
        })
        .await;
    }
    let store = format!("{datacenter}-message-store");
    eventually(WAIT, &format!("{store} to have everything"), async || {
        is_complete(cluster, &store).then_some(())
    })
    .await;
    wait_until_healthy(cluster, datacenter).await;
}

/// Pushes the messages that must survive the change.
async fn push_old(cluster: &TestCluster) {
    for number in 1..=OLD_MESSAGES {
        let payload = format!("message {number}");
        let pushed = cluster.at("nyc").push("old", &payload, AckLevel::Ordered, PUSH_TIMEOUT).await;
        assert_eq!(pushed.expect("ordered").message_id, number);
    }
}

/// Stops nyc, checks that the other datacenters have its initial messages, and stops them too.
async fn verify_without_nyc(mut cluster: TestCluster) {
    cluster.terminate("nyc").await.expect("it exits cleanly");
    for datacenter in ["sea", "mci"] {
        let messages = eventually(WAIT, &format!("the old messages at {datacenter}"), async || {
            let read = cluster.at(datacenter).read("old", 1).await.ok()?;
            (read.messages.len() as u64 == OLD_MESSAGES).then_some(read.messages)
        })
        .await;
        for (number, received) in (1..).zip(messages) {
            let payload = received.message.unwrap_or_default().payload;
            assert_eq!((received.message_id, payload), (number, format!("message {number}").into()));
        }
    }
    cluster.stop().await;
}

#[tokio::test]
async fn cluster_grows_under_load() {
    let mut cluster = start(&["nyc"], "map-one.toml").await;
    push_old(&cluster).await;
    let load = load("growing", &cluster.clients()[..1]).await;
    load.wait_for_acks(100).await;
    join(&mut cluster, &["mci", "sea"], "map.toml", &["add", "--token", "admin.token", "--yes"]).await;
    load.wait_for_acks(100).await;
    load.stop_and_verify().await;
    verify_without_nyc(cluster).await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn datacenters_move_machines_under_load() {
        let mut cluster = start(&DATACENTERS, "map.toml").await;
        push_old(&cluster).await;
        let load = load("moving", cluster.clients()).await;
        load.wait_for_acks(100).await;
        for datacenter in ["sea", "mci"] {
            move_away(&mut cluster, datacenter).await;
            load.wait_for_acks(100).await;
        }
        load.stop_and_verify().await;
        verify_without_nyc(cluster).await;
    }
}
