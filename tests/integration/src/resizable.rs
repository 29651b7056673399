//! Runs a cluster whose processes and map file a test chooses, for tests of resizing.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use trunkline_testkit::{Client, eventually};

use crate::child::{Child, assert_clean, command, tail};
use crate::{DATACENTERS, connect, ports};

/// The roles of a process that is a whole datacenter.
pub const ALL_ROLES: &str = "push,pop,message-id,subscription-position,message-store";
/// The roles of a process that adds a voter to every group.
pub const VOTERS: &str = "message-id,subscription-position";
/// The role of a process that is a store.
pub const STORE: &str = "message-store";

/// Timeout of a wait or a change, sized for a machine with two busy cores.
const WAIT: Duration = Duration::from_secs(120);
/// The listeners of a process, in the order of their ports.
const LISTENERS: [&str; 7] =
    ["clients", "admin", "push", "pop", "message-id", "subscription-position", "message-store"];
const PORTS_PER_PROCESS: u16 = 10;

#[derive(Debug)]
struct Process {
    roles: &'static str,
    first_port: u16,
    child: Option<Child>,
}

/// A cluster of processes whose names begin with their datacenter, such as `nyc` or `nyc-2`. A process with one role
/// gives its name to its node. Other nodes have names such as `nyc-message-store`.
#[derive(Debug)]
pub struct Resizable {
    directory: TempDir,
    processes: BTreeMap<&'static str, Process>,
}

impl Resizable {
    /// Allocates ports for processes with the given names and roles. Starts none.
    pub fn new(processes: &[(&'static str, &'static str)]) -> Self {
        let base = ports::free(PORTS_PER_PROCESS * u16::try_from(processes.len()).expect("few processes"));
        let processes = processes.iter().zip(0..).map(|(&(name, roles), index)| {
            (name, Process { roles, first_port: base + PORTS_PER_PROCESS * index, child: None })
        });
        Self {
            directory: tempfile::tempdir().expect("a temporary directory"),
            processes: processes.collect(),
        }
    }

    /// Starts `names`, forms a cluster with one voter per datacenter from them, and waits until they are healthy.
    pub async fn init(&mut self, names: &[&str], replicas: u16) {
        self.launch(names).await;
        let map = self.map_file(names, replicas, 1);
        let output =
            command().args(["cluster", "init", "--map", &map]).output().expect("trunkline can be run");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        self.wait_until_healthy(names).await;
    }

    /// Returns the address of a listener of the process `name`. `listener` is a role, `clients` or `admin`.
    pub fn address(&self, name: &str, listener: &str) -> String {
        let offset = LISTENERS.iter().zip(0..).find(|(known, _)| **known == listener).expect("a listener").1;
        format!("127.0.0.1:{}", self.processes[name].first_port + offset)
    }

    /// Returns a client of the process `name`, which must run push and pop.
    pub fn client(&self, name: &str) -> Client {
        let address = self.address(name, "clients");
        connect::client(name, &address, &address)
    }

    /// Returns the directory that contains one data directory per role of the process `name`.
    pub fn data(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.log"))
    }

    /// Returns the addresses of a listener of all processes that run message-id, whether or not they are running.
    fn voter_addresses(&self, listener: &str) -> Vec<String> {
        let voters = self.processes.iter().filter(|(_, process)| process.roles.contains("message-id"));
        voters.map(|(name, _)| self.address(name, listener)).collect()
    }

    /// Starts the processes `names`, and waits until they listen.
    pub async fn launch(&mut self, names: &[&str]) {
        for name in names {
            let (seeds, data) = (self.voter_addresses("message-id"), self.data(name));
            let mut text = format!(
                "[cluster]\nname = \"test\"\nseeds = {seeds:?}\n\
                 [node]\ndatacenter = {:?}\nname = {name:?}\ndata-dir = {data:?}\n[listen]\n",
                datacenter(name)
            );
            for listener in LISTENERS {
                let _ = writeln!(text, "{listener} = {:?}", self.address(name, listener));
            }
            let (config, log) = (self.directory.path().join(format!("{name}.toml")), self.log(name));
            fs::write(&config, text).expect("the configuration can be written");
            let process = self.process(name);
            let args = ["serve", process.roles, "--config", &config.display().to_string()];
            process.child = Some(Child::start(name, args, &log));
        }
        for name in names {
            self.wait_for_health_page(name, "serving").await;
        }
    }

    /// Waits until all nodes of the processes `names` are ready or retired.
    pub async fn wait_until_healthy(&mut self, names: &[&str]) {
        for name in names {
            self.wait_for_health_page(name, " 200 ").await;
        }
    }

    async fn wait_for_health_page(&mut self, name: &str, expected: &str) {
        let admin = self.address(name, "admin");
        let child = self.process(name).child.as_mut().expect("it runs");
        eventually(WAIT, &format!("the health page of {name} to contain {expected:?}"), async || {
            child.assert_running();
            crate::http::get(&admin, "/health").filter(|page| page.contains(expected))
        })
        .await;
    }

    /// Waits until the process `name` has logged that `count` of its nodes are retired.
    ///
    /// # Panics
    /// Panics if the process exits.
    pub async fn wait_until_retired(&mut self, name: &str, count: usize) {
        let log = self.log(name);
        let child = self.process(name).child.as_mut().expect("it runs");
        eventually(WAIT, &format!("{count} nodes of {name} to be retired"), async || {
            child.assert_running();
            (fs::read_to_string(&log).ok()?.matches("the node is retired").count() >= count).then_some(())
        })
        .await;
    }

    /// Writes a map file with the stateful nodes of the processes `names`, and returns its path.
    pub fn map_file(&self, names: &[&str], replicas: u16, voters: u16) -> String {
        let mut text = format!(
            "name = \"test\"\nbuckets = 64\nreplicas-per-datacenter = {replicas}\nvoters-per-datacenter = {voters}\n"
        );
        let is_listed = |listed: &&str| names.iter().any(|name| datacenter(name) == *listed);
        let datacenters: Vec<&str> = DATACENTERS.into_iter().filter(is_listed).collect();
        for (index, name) in datacenters.iter().enumerate() {
            let trips: Vec<String> =
                datacenters[..index].iter().map(|other| format!("{other} = 30")).collect();
            let _ = writeln!(
                text,
                "[[datacenters]]\nname = {name:?}\nround-trip-ms = {{ {} }}",
                trips.join(", ")
            );
        }
        for name in names {
            let roles = self.processes[name].roles;
            for role in roles.split(',').filter(|role| !matches!(*role, "push" | "pop")) {
                let node = if roles == role { (*name).to_owned() } else { format!("{name}-{role}") };
                let (datacenter, address) = (datacenter(name), self.address(name, role));
                let _ = writeln!(
                    text,
                    "[[nodes]]\nname = {node:?}\nrole = {role:?}\ndatacenter = {datacenter:?}\naddress = {address:?}"
                );
            }
        }
        let path = self.directory.path().join("map.toml");
        fs::write(&path, text).expect("the map file can be written");
        path.display().to_string()
    }

    /// Starts an admin command in the background.
    pub fn spawn_command(&self, args: &[&str]) -> Child {
        let environment = [("TRUNKLINE_ADMIN", self.voter_addresses("admin").join(","))];
        Child::start_with("command", args, environment, &self.log("command"))
    }

    /// Runs an admin command. Other tasks of the test keep running meanwhile.
    #[allow(clippy::disallowed_methods, reason = "the test waits for a real process")]
    pub async fn run(&self, args: &[&str]) -> Output {
        let mut command = command();
        command.args(args).env("TRUNKLINE_ADMIN", self.voter_addresses("admin").join(","));
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        output.expect("no panic").expect("trunkline can be run")
    }

    /// Runs an admin command with `--json`, and returns the lines that it prints.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub async fn json(&self, args: &[&str]) -> Vec<Value> {
        let output = self.run(&[args, &["--json"]].concat()).await;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(output.status.success(), "{args:?}: {}\n{stdout}{stderr}", output.status);
        stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    /// Confirms a change, waits until it has finished, and returns the command's report.
    pub async fn change(&self, args: &[&str]) -> Value {
        let timeout = WAIT.as_secs().to_string();
        let report = self.json(&[args, &["--yes", "--timeout", &timeout]].concat()).await.remove(0);
        assert_eq!(report["result"], "finished", "{args:?}");
        report
    }

    /// Waits until `trunkline status` reports a healthy cluster, and returns its nodes by name.
    pub async fn healthy_nodes(&self) -> BTreeMap<String, Value> {
        let deadline = tokio::time::Instant::now() + WAIT;
        let stdout = eventually(2 * WAIT, "a healthy cluster", async || {
            let output = self.run(&["status", "--json"]).await;
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            // The disk is shared with other programs, which may fill it.
            let is_problem = |line: &&str| {
                line.contains(r#""kind":"problem""#)
                    && !line.contains("notice")
                    && !line.contains(r#""reason":"disk_"#)
            };
            let problems: Vec<&str> = stdout.lines().filter(is_problem).collect();
            assert!(tokio::time::Instant::now() < deadline, "the cluster is not healthy: {problems:#?}");
            (problems.is_empty() && !stdout.is_empty()).then(|| stdout.clone())
        });
        let lines = stdout.await;
        let lines = lines.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let nodes = lines.filter(|line| line["kind"] == "node");
        nodes.map(|node| (node["name"].as_str().expect("a name").to_owned(), node)).collect()
    }

    /// Kills the process `name` with SIGKILL.
    pub fn kill(&mut self, name: &str) {
        self.process(name).child.take().expect("it runs").kill();
    }

    /// Sends SIGTERM to the process `name`, and waits for it to exit.
    pub async fn terminate(&mut self, name: &str) {
        self.process(name).child.take().expect("it runs").terminate().await;
    }

    /// Restarts the stopped process `name` with empty data directories.
    pub async fn launch_empty(&mut self, name: &str) {
        fs::remove_dir_all(self.data(name)).expect("the data can be removed");
        self.launch(&[name]).await;
    }

    /// Checks the logs, and kills all processes.
    ///
    /// # Panics
    /// Panics if a process has exited, or if its log contains a warning or an error.
    pub fn stop(mut self) {
        self.processes
            .values_mut()
            .filter_map(|process| process.child.as_mut())
            .for_each(Child::assert_running);
        self.processes.keys().for_each(|name| assert_clean(&self.log(name)));
    }

    fn process(&mut self, name: &str) -> &mut Process {
        self.processes.get_mut(name).unwrap_or_else(|| panic!("{name} is no process of this cluster"))
    }
}

impl Drop for Resizable {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in self.processes.keys().chain(&["command"]) {
                eprintln!("the end of {name}.log:\n{}", tail(&self.log(name)));
            }
        }
    }
}

fn datacenter(process: &str) -> &str {
    process.split_once('-').map_or(process, |(datacenter, _)| datacenter)
}
