//! Runs the procedures of docs/operations/one-machine.md with the files in deploy/systemd: growing from one
//! datacenter to three, and moving datacenters to other machines.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use tempfile::TempDir;
use trunkline_client::Credentials;
use trunkline_integration::child::{Child, assert_clean, command};
use trunkline_integration::connect::{load, secure_client};
use trunkline_integration::ports::free;
use trunkline_integration::{Client, DATACENTERS, eventually};
use trunkline_wire::v1::AckLevel;

/// The roles that trunkline@.service runs.
const ROLES: &str = "push,pop,message-id,subscription-position,message-store,probe";
/// The roles that appear in the cluster map.
const STATEFUL_ROLES: [&str; 3] = ["message-id", "subscription-position", "message-store"];
const WAIT: Duration = Duration::from_secs(120);
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const OLD_MESSAGES: u64 = 30;

/// A cluster with one process per datacenter. A directory stands in for each machine.
struct Machines {
    directory: TempDir,
    base_port: u16,
    processes: BTreeMap<&'static str, Child>,
    clients: Vec<Client>,
}

impl Machines {
    /// Starts `datacenters` on the first machine and initializes the cluster from `map`.
    async fn start(datacenters: &[&'static str], map: &str) -> Self {
        let base_port = free(300);
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let certs = directory.path().join("certs");
        let created = command().args(["certs", "init", "--host", "127.0.0.1", "--dir"]).arg(&certs).output();
        let created = created.expect("trunkline can be run");
        assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        let credentials =
            Credentials::default().ca(certs.join("ca.pem")).token_file(certs.join("admin.token"));
        let clients = DATACENTERS.iter().zip(0..).map(|(datacenter, index)| {
            let address = format!("127.0.0.1:{}", base_port + 100 * index + 1);
            secure_client(datacenter, &address, &credentials)
        });
        let clients = clients.collect();
        let mut machines = Self { directory, base_port, processes: BTreeMap::new(), clients };
        machines.join(datacenters, "init", map).await;
        machines
    }

    /// Starts `datacenters` on the first machine, then runs `cluster init` or `cluster add`.
    async fn join(&mut self, datacenters: &[&'static str], subcommand: &str, map: &str) {
        for datacenter in datacenters {
            self.install_file(&format!("{datacenter}.toml"));
            self.launch(datacenter, "first");
        }
        let map = self.install_file(map).display().to_string();
        let operator = ["--ca", "ca.pem", "--cert", "operator/tls.crt", "--cert-key", "operator/tls.key"];
        let administrator = ["--ca", "ca.pem", "--token", "admin.token", "--yes"];
        let flags = if subcommand == "init" { &operator[..] } else { &administrator[..] };
        let joined = self.command().args(["cluster", subcommand, "--map", &map]).args(flags).output();
        let joined = joined.expect("trunkline can be run");
        assert!(joined.status.success(), "{}", String::from_utf8_lossy(&joined.stderr));
        for datacenter in datacenters {
            self.wait_until_healthy(datacenter).await;
        }
    }

    /// Copies a file from deploy/systemd, substituting this test's addresses and directory. Returns the path of the copy.
    fn install_file(&self, name: &str) -> PathBuf {
        let folder = Path::new("../../deploy/systemd");
        let text = fs::read_to_string(folder.join(name)).expect("it is shipped");
        let mut text = text.replace("/etc/trunkline", &self.directory.path().display().to_string());
        for (datacenter, index) in DATACENTERS.iter().zip(0..) {
            // The hundreds of a port identify the datacenter: nyc uses 71xx, mci uses 72xx.
            let (hundreds, own) = (71 + index, self.base_port / 100 + index);
            text = text.replace(&format!("{datacenter}.trunkline.example:"), "127.0.0.1:");
            text = text.replace(&format!("127.0.0.1:{hundreds}"), &format!("127.0.0.1:{own}"));
        }
        let path = self.directory.path().join(name);
        fs::write(&path, text).expect("it can be written");
        path
    }

    fn log(&self, datacenter: &str) -> PathBuf {
        self.directory.path().join(format!("{datacenter}.log"))
    }

    fn launch(&mut self, datacenter: &'static str, machine: &str) {
        let data = self.directory.path().join(machine).join(datacenter);
        let data = format!("node.data-dir={}", data.display());
        let config = self.directory.path().join(format!("{datacenter}.toml")).display().to_string();
        let args = ["serve", ROLES, "--config", &config, "--set", &data];
        self.processes.insert(datacenter, Child::start(datacenter, args, &self.log(datacenter)));
    }

    async fn stop(&mut self, datacenter: &str) {
        self.processes.remove(datacenter).expect("it runs").terminate().await;
    }

    fn at(&self, datacenter: &str) -> &Client {
        self.clients.iter().find(|client| client.name() == datacenter).expect("a datacenter of DATACENTERS")
    }

    async fn wait_until_healthy(&self, datacenter: &str) {
        let client = self.at(datacenter);
        eventually(WAIT, &format!("{datacenter} to be healthy"), async || {
            client.is_healthy().await.then_some(())
        })
        .await;
    }

    /// Returns a command that runs in the directory of the certificates, and calls nyc.
    fn command(&self) -> Command {
        let mut command = command();
        command.current_dir(self.directory.path().join("certs"));
        command.env("TRUNKLINE_ADMIN", format!("127.0.0.1:{}", self.base_port + 20));
        command
    }

    /// Runs a command as the cluster's administrator.
    fn run(&self, args: &[&str]) -> Output {
        let administrator = ["--ca", "ca.pem", "--token", "admin.token"];
        self.command().args(args).args(administrator).output().expect("trunkline can be run")
    }

    /// Returns whether `store` is reachable and has finished copying.
    fn is_complete(&self, store: &str) -> bool {
        let stdout = String::from_utf8_lossy(&self.run(&["status", "--json"]).stdout).into_owned();
        let mut lines =
            stdout.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        lines.any(|line| {
            let is_zero = |count: &str| line["store"][count] == 0;
            let is_copied = is_zero("indexes_missing") && is_zero("records_missing");
            line["name"] == store && line["error"].is_null() && is_copied
        })
    }

    /// Stops a datacenter, restarts it on a machine with an empty disk, and replaces its nodes.
    async fn move_away(&mut self, datacenter: &'static str) {
        self.stop(datacenter).await;
        self.launch(datacenter, "another");
        for role in STATEFUL_ROLES {
            let node = format!("{datacenter}-{role}");
            eventually(WAIT, &format!("{node} to be replaced"), async || {
                self.run(&["nodes", "replace", "--yes", &node, &node]).status.success().then_some(())
            })
            .await;
        }
        let store = format!("{datacenter}-message-store");
        eventually(WAIT, &format!("{store} to have everything"), async || {
            self.is_complete(&store).then_some(())
        })
        .await;
        self.wait_until_healthy(datacenter).await;
    }
}

/// Pushes the messages that must survive the change.
async fn push_old(machines: &Machines) {
    for number in 1..=OLD_MESSAGES {
        let payload = format!("message {number}");
        let pushed = machines.at("nyc").push("old", &payload, AckLevel::Ordered, PUSH_TIMEOUT).await;
        assert_eq!(pushed.expect("ordered").message_id, number);
    }
}

/// Stops nyc, checks that the other datacenters have its initial messages, and stops them too.
async fn verify_without_nyc(mut machines: Machines) {
    machines.stop("nyc").await;
    for datacenter in ["sea", "mci"] {
        let messages = eventually(WAIT, &format!("the old messages at {datacenter}"), async || {
            let read = machines.at(datacenter).read("old", 1).await.ok()?;
            (read.messages.len() as u64 == OLD_MESSAGES).then_some(read.messages)
        })
        .await;
        for (number, received) in (1..).zip(messages) {
            let payload = received.message.unwrap_or_default().payload;
            assert_eq!((received.message_id, payload), (number, format!("message {number}").into()));
        }
    }
    for datacenter in ["mci", "sea"] {
        machines.stop(datacenter).await;
    }
    DATACENTERS.iter().for_each(|datacenter| assert_clean(&machines.log(datacenter)));
}

#[tokio::test]
async fn cluster_grows_under_load() {
    let mut machines = Machines::start(&["nyc"], "map-one.toml").await;
    push_old(&machines).await;
    let load = load("growing", &machines.clients[..1]).await;
    load.wait_for_acks(100).await;
    machines.join(&["mci", "sea"], "add", "map.toml").await;
    load.wait_for_acks(100).await;
    load.stop_and_verify().await;
    verify_without_nyc(machines).await;
}

#[tokio::test]
async fn datacenters_move_machines_under_load() {
    let mut machines = Machines::start(&DATACENTERS, "map.toml").await;
    push_old(&machines).await;
    let load = load("moving", &machines.clients).await;
    load.wait_for_acks(100).await;
    for datacenter in ["sea", "mci"] {
        machines.move_away(datacenter).await;
        load.wait_for_acks(100).await;
    }
    load.stop_and_verify().await;
    verify_without_nyc(machines).await;
}
