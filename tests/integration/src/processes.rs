//! Runs a three-datacenter cluster with one process per node, initialized with `trunkline cluster init`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use trunkline_testkit::{Client, eventually};

use crate::DATACENTERS;
use crate::child::{Child, assert_clean, command, tail};
use crate::connect;
use crate::ports;

/// Startup timeout, sized for a machine with two busy cores.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Distance between the ports of two datacenters.
const PORT_STRIDE: u16 = 100;
/// Distance from a node's internal port to its admin port.
const ADMIN_PORT_OFFSET: u16 = 50;
/// The nodes of each datacenter: name, role, internal port offset and client port offset.
const NODES: [(&str, &str, u16, u16); 6] = [
    ("push", "push", 2, 1),
    ("pop", "pop", 3, 11),
    ("message-id", "message-id", 4, 0),
    ("subscription-position", "subscription-position", 5, 0),
    ("store-1", "message-store", 6, 0),
    ("store-2", "message-store", 7, 0),
];

struct Process {
    role: &'static str,
    config: PathBuf,
    log: PathBuf,
    /// A client for health checks on the internal address.
    health: Client,
    child: Option<Child>,
}

/// A cluster of processes with names such as `nyc-store-1`, which are killed when it is dropped. Tests end
/// with [`Processes::stop`].
pub struct Processes {
    directory: TempDir,
    processes: BTreeMap<String, Process>,
    clients: Vec<Client>,
}

impl std::fmt::Debug for Processes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.processes.keys()).finish()
    }
}

impl Processes {
    /// Starts a new cluster and waits until it is healthy.
    pub async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let base = ports::free(PORT_STRIDE * 3);
        let address = |index: usize, port: u16| {
            format!("127.0.0.1:{}", base + PORT_STRIDE * u16::try_from(index).expect("three") + port)
        };
        let clients = DATACENTERS.iter().enumerate();
        let clients =
            clients.map(|(index, name)| connect::client(name, &address(index, 1), &address(index, 11)));
        let clients = clients.collect();
        let mut cluster = Self { directory, processes: BTreeMap::new(), clients };
        let seeds: Vec<String> = (0..3).map(|index| address(index, 4)).collect();
        for (index, datacenter) in DATACENTERS.iter().enumerate() {
            for (name, role, port, client_port) in NODES {
                let config = Config {
                    datacenter,
                    name,
                    role,
                    seeds: &seeds,
                    listen: address(index, port),
                    clients: address(index, client_port),
                    admin: address(index, port + ADMIN_PORT_OFFSET),
                };
                cluster.add(&config);
            }
        }
        let map = cluster.directory.path().join("map.toml");
        fs::write(&map, map_file(address)).expect("the map can be written");
        cluster.start_all().await;
        cluster.init(&map);
        cluster.wait_until_healthy().await;
        cluster
    }

    fn add(&mut self, config: &Config<'_>) {
        let name = format!("{}-{}", config.datacenter, config.name);
        let file = self.directory.path().join(format!("{name}.toml"));
        let data = self.directory.path().join(&name);
        fs::write(&file, config.text(&data.display().to_string())).expect("a configuration can be written");
        let process = Process {
            role: config.role,
            config: file,
            log: self.directory.path().join(format!("{name}.log")),
            health: connect::client(&name, &config.listen, &config.listen),
            child: None,
        };
        self.processes.insert(name, process);
    }

    /// Runs `cluster init` twice, which also checks that it is idempotent.
    fn init(&self, map: &PathBuf) {
        for _ in 0..2 {
            let output =
                command().args(["cluster", "init", "--map"]).arg(map).output().expect("trunkline can be run");
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(output.status.success(), "cluster init: {}: {stderr}", output.status);
        }
    }

    /// Starts all stopped processes without waiting for them.
    pub async fn start_all(&mut self) {
        let stopped = self.processes.iter().filter(|(_, process)| process.child.is_none());
        let names: Vec<String> = stopped.map(|(name, _)| name.clone()).collect();
        for name in names {
            self.launch(&name);
        }
    }

    /// Starts the process `name` without waiting for it.
    pub fn launch(&mut self, name: &str) {
        let process = self.process(name);
        let args =
            ["serve", process.role, "--config", &process.config.display().to_string()].map(str::to_owned);
        process.child = Some(Child::start(name, args, &process.log));
    }

    /// Waits until every running process is healthy.
    pub async fn wait_until_healthy(&mut self) {
        for (name, process) in &mut self.processes {
            let Some(child) = &mut process.child else { continue };
            eventually(START_TIMEOUT, &format!("{name} to be healthy"), async || {
                child.assert_running();
                process.health.is_healthy().await.then_some(())
            })
            .await;
        }
    }

    /// Kills the process `name` with SIGKILL.
    pub fn kill(&mut self, name: &str) {
        self.process(name).child.take().expect("it runs").kill();
    }

    /// Kills all processes with SIGKILL, as close to simultaneously as possible.
    pub fn kill_all(&mut self) {
        let children: Vec<Child> =
            self.processes.values_mut().filter_map(|process| process.child.take()).collect();
        children.iter().for_each(Child::start_kill);
    }

    /// Sends SIGTERM to the process `name` and waits for it to exit.
    pub async fn terminate(&mut self, name: &str) {
        self.process(name).child.take().expect("it runs").terminate().await;
    }

    /// Returns the names and IDs of the running processes.
    pub fn pids(&self) -> Vec<(&str, u32)> {
        let running =
            self.processes.iter().filter_map(|(name, process)| Some((name, process.child.as_ref()?)));
        running.map(|(name, child)| (name.as_str(), child.pid())).collect()
    }

    /// Returns the client for `datacenter`.
    pub fn at(&self, datacenter: &str) -> &Client {
        self.clients.iter().find(|client| client.name() == datacenter).expect("a datacenter of DATACENTERS")
    }

    /// Returns one client per datacenter.
    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Drains all processes, starting with push and pop, and checks their logs.
    ///
    /// # Panics
    /// Panics if a process exits with a failure, or its log contains a warning or an error.
    pub async fn stop(&mut self) {
        for (_, role, _, _) in NODES {
            // The store role is listed twice. Its second pass finds no running process.
            let processes = self.processes.values_mut().filter(|process| process.role == role);
            for mut child in processes.filter_map(|process| process.child.take()) {
                child.terminate().await;
            }
        }
        for process in self.processes.values() {
            assert_clean(&process.log);
        }
    }

    fn process(&mut self, name: &str) -> &mut Process {
        self.processes.get_mut(name).unwrap_or_else(|| panic!("{name} is no process of this cluster"))
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.processes.values() {
                eprintln!("the end of {}:\n{}", process.log.display(), tail(&process.log));
            }
        }
    }
}

struct Config<'a> {
    datacenter: &'a str,
    name: &'a str,
    role: &'static str,
    seeds: &'a [String],
    listen: String,
    clients: String,
    admin: String,
}

impl Config<'_> {
    /// Returns the configuration file for `trunkline serve`.
    fn text(&self, data: &str) -> String {
        let Self { datacenter, name, role, seeds, listen, clients, admin } = self;
        format!(
            "[cluster]\nname = \"test\"\nseeds = {seeds:?}\n\n\
             [node]\ndatacenter = {datacenter:?}\nname = \"{datacenter}-{name}\"\ndata-dir = {data:?}\n\n\
             [listen]\n{role} = {listen:?}\nclients = {clients:?}\nadmin = {admin:?}\n"
        )
    }
}

/// Returns the map file for `trunkline cluster init`.
fn map_file(address: impl Fn(usize, u16) -> String) -> String {
    let mut text = "name = \"test\"\nbuckets = 256\nordering-groups = 4\nposition-groups = 4\n".to_owned();
    let trips = ["{ mci = 33, sea = 70 }", "{ sea = 72 }", "{}"];
    for (datacenter, trips) in DATACENTERS.iter().zip(trips) {
        let _ = write!(text, "\n[[datacenters]]\nname = {datacenter:?}\nround-trip-ms = {trips}\n");
    }
    for (index, datacenter) in DATACENTERS.iter().enumerate() {
        for (name, role, port, _) in NODES.iter().filter(|(_, role, _, _)| !matches!(*role, "push" | "pop")) {
            let address = address(index, *port);
            let _ = write!(
                text,
                "\n[[nodes]]\nname = \"{datacenter}-{name}\"\nrole = {role:?}\ndatacenter = {datacenter:?}\n\
                 address = {address:?}\n"
            );
        }
    }
    text
}
