//! Runs `trunkline dev` on free ports in a temporary directory.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use tempfile::TempDir;
use trunkline_testkit::{Client, eventually};

use crate::DATACENTERS;
use crate::child::{Child, assert_clean, command, tail};
use crate::ports;
use crate::{connect, http};

/// Startup timeout, sized for a machine with two busy cores.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Distance between the ports of two datacenters.
const PORT_STRIDE: u16 = 100;
const ADMIN_PORT_OFFSET: u16 = 20;
const MESSAGE_ID_PORT_OFFSET: u16 = 4;

/// A running `trunkline dev` cluster, which is killed when dropped. Tests end with [`Dev::stop`], which
/// checks the log.
#[derive(Debug)]
pub struct Dev {
    directory: TempDir,
    base_port: u16,
    wan: &'static str,
    extra_args: Vec<String>,
    child: Option<Child>,
    clients: Vec<Client>,
}

impl Dev {
    /// Starts a new cluster and waits until it is healthy. `wan` is the value of `--wan`, such as `real`,
    /// `150ms` or `none`.
    pub async fn start(wan: &'static str) -> Self {
        Self::start_with(wan, &[]).await
    }

    /// Like [`Dev::start`], with additional command-line arguments.
    pub async fn start_with(wan: &'static str, extra_args: &[&str]) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let base_port = ports::free(PORT_STRIDE * 3);
        let clients = DATACENTERS.iter().enumerate().map(|(index, name)| {
            let datacenter = u16::try_from(index).expect("three");
            {
                let address = format!("127.0.0.1:{}", base_port + PORT_STRIDE * datacenter + 1);
                connect::client(name, &address, &address)
            }
        });
        let clients = clients.collect();
        let extra_args = extra_args.iter().map(|&arg| arg.to_owned()).collect();
        let mut dev = Self { directory, base_port, wan, extra_args, child: None, clients };
        dev.launch().await;
        dev
    }

    /// Starts the cluster on its existing data and waits until it is healthy.
    pub async fn launch(&mut self) {
        self.child = Some(Child::start("trunkline dev", self.args(), &self.log()));
        self.wait_until_healthy().await;
    }

    async fn wait_until_healthy(&mut self) {
        let (child, clients) = (self.child.as_mut().expect("it was started"), &self.clients);
        for client in clients {
            eventually(START_TIMEOUT, &format!("{} to be healthy", client.name()), async || {
                child.assert_running();
                client.is_healthy().await.then_some(())
            })
            .await;
        }
    }

    /// Returns the command-line arguments that start this cluster.
    pub fn args(&self) -> Vec<String> {
        let (data, port) = (self.data().display().to_string(), self.base_port.to_string());
        let args = ["dev", "--base-port", &port, "--data", &data, "--wan", self.wan].map(str::to_owned);
        args.into_iter().chain(self.extra_args.clone()).collect()
    }

    /// Returns the process ID.
    ///
    /// # Panics
    /// Panics if the cluster is not running.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("it runs").pid()
    }

    /// Returns the cluster's data directory.
    pub fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Returns the path of the cluster's log file.
    pub fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Returns the temporary directory that contains the data and the log.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the client for `datacenter`.
    pub fn at(&self, datacenter: &str) -> &Client {
        self.clients.iter().find(|client| client.name() == datacenter).expect("a datacenter of DATACENTERS")
    }

    /// Returns one client per datacenter.
    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Runs a CLI command against the cluster and waits for it to exit.
    ///
    /// # Panics
    /// Panics if the command cannot be started.
    pub fn run(&self, args: &[&str]) -> Output {
        command()
            .args(args)
            .env("TRUNKLINE_ENDPOINTS", self.endpoints())
            .env("TRUNKLINE_ADMIN", self.admins())
            .output()
            .expect("trunkline can be run")
    }

    /// Starts a CLI command in the background and appends its output to `log`.
    pub fn spawn_command(&self, name: &str, args: &[&str], log: &Path) -> Child {
        let environment = [("TRUNKLINE_ENDPOINTS", self.endpoints()), ("TRUNKLINE_ADMIN", self.admins())];
        Child::start_with(name, args, environment, log)
    }

    /// Runs a CLI command and returns its standard output.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn cli(&self, args: &[&str]) -> String {
        let output = self.run(args);
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "trunkline {args:?} ended with {}:\n{out}{err}", output.status);
        out.into_owned()
    }

    /// Returns the value for `TRUNKLINE_ENDPOINTS`.
    pub fn endpoints(&self) -> String {
        let endpoint = |client: &Client| format!("{}={}", client.name(), client.address());
        self.clients.iter().map(endpoint).collect::<Vec<_>>().join(",")
    }

    /// Returns the value for `TRUNKLINE_ADMIN`.
    fn admins(&self) -> String {
        (0..3).map(|index| self.admin(index)).collect::<Vec<_>>().join(",")
    }

    /// Returns the admin address of the datacenter at `index`. Every admin address serves the metrics of all
    /// datacenters.
    pub fn admin(&self, index: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + PORT_STRIDE * index + ADMIN_PORT_OFFSET)
    }

    /// Returns the `cluster.seeds` addresses for nodes that join this cluster.
    pub fn seeds(&self) -> Vec<String> {
        (0..3)
            .map(|index| {
                format!("127.0.0.1:{}", self.base_port + PORT_STRIDE * index + MESSAGE_ID_PORT_OFFSET)
            })
            .collect()
    }

    /// Fetches `path` from the first datacenter's admin address. Returns the response, including its headers.
    ///
    /// # Panics
    /// Panics if the request fails.
    pub fn page(&self, path: &str) -> String {
        http::get(&self.admin(0), path).expect("the admin listener answers")
    }

    /// Sends SIGINT and waits for the cluster to exit.
    ///
    /// # Panics
    /// Panics if the exit status is a failure, or the log contains a warning or an error.
    pub async fn stop(&mut self) {
        let mut child = self.child.take().expect("it runs");
        child.interrupt();
        let status = child.wait().await;
        assert!(status.success(), "Ctrl-C ended it with {status}:\n{}", tail(&self.log()));
        assert_clean(&self.log());
    }

    /// Kills the cluster with SIGKILL.
    pub fn kill(&mut self) {
        self.child.take().expect("it runs").kill();
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the end of {}:\n{}", self.log().display(), tail(&self.log()));
        }
    }
}
