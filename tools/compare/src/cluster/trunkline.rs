//! Starts Trunkline clusters. Uses only flags and configuration keys that the baseline also has.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use toml::{Table, Value, toml};

use super::{Cluster, command, output};

const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
/// The roles that have no entry in the cluster map, and those that have one.
const STATELESS_ROLES: [&str; 2] = ["push", "pop"];
const STATEFUL_ROLES: [&str; 3] = ["message-id", "subscription-position", "message-store"];

/// Starts `trunkline dev` with this `--wan` setting.
pub async fn start_dev(cluster: &mut Cluster, binary: &Path, wan: &str) -> Result<()> {
    let mut dev = command(binary);
    dev.args(["dev", "--wan", wan, "--base-port", &cluster.base_port.to_string(), "--data"])
        .arg(cluster.path("data"));
    cluster.spawn("dev", &mut dev)?;
    cluster.endpoints = [1, 101, 201].map(|offset| cluster.address(offset)).into();
    cluster.wait_for_log("dev", "Trunkline runs").await
}

/// Starts one process with all roles per datacenter. A LOCAL ack then needs an fsync on two of the three stores, like
/// an ack of NATS with three replicas.
pub async fn start_three(cluster: &mut Cluster, binary: &Path) -> Result<()> {
    let mut map = toml! {
        name = "compare"
        replicas-per-datacenter = 1
        voters-per-datacenter = 1
        buckets = 16
        ordering-groups = 1
        position-groups = 1
        datacenters = [
            { name = "nyc", round-trip-ms = { mci = 1, sea = 1 } },
            { name = "mci", round-trip-ms = { sea = 1 } },
            { name = "sea" },
        ]
    };
    let (mut layout, mut nodes) = (Layout::new(cluster.base_port), Vec::new());
    for datacenter in DATACENTERS {
        let process = layout.add(datacenter, datacenter, &[&STATELESS_ROLES[..], &STATEFUL_ROLES].concat());
        for role in STATEFUL_ROLES {
            let (name, address) = (format!("{datacenter}-{role}"), process.listeners[role].clone());
            nodes.push(toml! { name = name role = role datacenter = datacenter address = address });
        }
    }
    map.insert("nodes".into(), nodes.into());
    layout.start(cluster, binary, &map).await
}

/// Starts a process for each node of `map`, and a push and pop process per datacenter. `groups` replaces the map's
/// numbers of ordering groups and position groups.
pub async fn start_deployed(
    cluster: &mut Cluster,
    binary: &Path,
    map: &str,
    groups: Option<i64>,
) -> Result<()> {
    let (layout, map) = deployed_layout(map, groups, cluster.base_port)?;
    layout.start(cluster, binary, &map).await
}

/// Returns the processes for `map`, and the map with their addresses.
fn deployed_layout(map: &str, groups: Option<i64>, base_port: u16) -> Result<(Layout, Table)> {
    let (mut layout, mut map) = (Layout::new(base_port), map.parse::<Table>()?);
    if let Some(groups) = groups {
        map.extend(toml! { ordering-groups = groups position-groups = groups });
    }
    for node in map.get_mut("nodes").and_then(Value::as_array_mut).context("the map has no nodes")? {
        let text =
            |key| node.get(key).and_then(Value::as_str).with_context(|| format!("a node has no {key}"));
        let role = text("role")?;
        node["address"] = layout.add(text("name")?, text("datacenter")?, &[role]).listeners[role].clone();
    }
    for datacenter in DATACENTERS {
        layout.add(&format!("{datacenter}-clients"), datacenter, &STATELESS_ROLES);
    }
    Ok((layout, map))
}

/// The `trunkline serve` processes of a cluster.
struct Layout {
    processes: Vec<Process>,
    last_port: u16,
}

struct Process {
    name: String,
    datacenter: String,
    /// Separated by commas.
    roles: String,
    /// The `listen` section of the configuration.
    listeners: Table,
}

impl Layout {
    fn new(base_port: u16) -> Self {
        Self { processes: Vec::new(), last_port: base_port }
    }

    /// Adds a process, and gives each of its listeners a port.
    fn add(&mut self, name: &str, datacenter: &str, roles: &[&str]) -> &Process {
        let clients = roles.contains(&"push").then_some("clients");
        let mut listeners = Table::new();
        for listener in roles.iter().copied().chain(clients).chain(["admin"]) {
            self.last_port += 1;
            listeners.insert(listener.into(), format!("127.0.0.1:{}", self.last_port).into());
        }
        let process =
            Process { name: name.into(), datacenter: datacenter.into(), roles: roles.join(","), listeners };
        self.processes.push_mut(process)
    }

    /// Returns the addresses of all listeners of one kind.
    fn addresses(&self, listener: &str) -> Vec<String> {
        let addresses = self.processes.iter().filter_map(|process| process.listeners.get(listener)?.as_str());
        addresses.map(str::to_owned).collect()
    }

    /// Starts the processes, initializes the cluster with `map`, and waits until every process is healthy.
    async fn start(&self, cluster: &mut Cluster, binary: &Path, map: &Table) -> Result<()> {
        for Process { name, datacenter, roles, listeners } in &self.processes {
            let data = cluster.path(name).display().to_string();
            let mut config = toml! {
                [cluster]
                name = (map["name"].clone())
                seeds = (self.addresses("message-id"))
                [node]
                datacenter = (datacenter.as_str())
                data-dir = data
            };
            config.insert("listen".into(), listeners.clone().into());
            let path = cluster.path(&format!("{name}.toml"));
            fs::write(&path, config.to_string())?;
            cluster.spawn(name, command(binary).args(["serve", roles, "--config"]).arg(path))?;
        }
        cluster.endpoints = self.addresses("clients");
        let path = cluster.path("map.toml");
        fs::write(&path, map.to_string())?;
        cluster
            .retry(async || output(binary, &[&"cluster", &"init", &"--map", &path]).await.map(drop))
            .await?;
        for address in self.addresses("admin") {
            cluster.retry(async || check_health(&address).await).await?;
        }
        Ok(())
    }
}

async fn check_health(address: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{address} is not healthy");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shipped_map_runs_on_loopback() {
        let shipped = include_str!("../../../../deploy/compose/config/map-full.toml");
        let (layout, map) = deployed_layout(shipped, Some(7), 20_000).unwrap();
        assert_eq!(layout.processes.len(), 27, "docs/benchmarks/comparison.md gives this number");
        assert_eq!(layout.addresses("clients").len(), 3);
        assert_eq!(map["position-groups"].as_integer(), Some(7));
        for node in map["nodes"].as_array().unwrap() {
            let listeners = layout.addresses(node["role"].as_str().unwrap());
            assert!(listeners.iter().any(|address| node["address"].as_str() == Some(address)));
        }
    }
}
