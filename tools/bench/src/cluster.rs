//! Runs `trunkline dev` as a child process.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, interval, timeout};
use trunkline_cli::bench::LoadSpec;
use trunkline_cli::{Connection, CredentialArgs, Failure};
use trunkline_client::Endpoints;

use crate::cases::Workload;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait at the end of a run, without progress, before undelivered messages count as lost.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The prefix of the line that `trunkline dev` prints when it is ready.
const READY: &str = "Trunkline runs";
const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
/// The port layout of `trunkline dev`: the distance between datacenters, and the offsets of the client and
/// admin ports.
const PORTS_PER_DATACENTER: u16 = 100;
const CLIENT_PORT_OFFSET: u16 = 1;
const ADMIN_PORT_OFFSET: u16 = 20;

/// The binary, addresses and data directory that successive benchmark clusters use.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    binary: PathBuf,
    base_port: u16,
    data: PathBuf,
    endpoints: Endpoints,
    pub(crate) admin: Vec<String>,
    /// Whether the clusters run with `--secure`.
    is_secured: bool,
}

impl Site {
    pub(crate) fn new(binary: PathBuf, base_port: u16, data: &Path) -> Result<Self, Failure> {
        if base_port.checked_add(PORTS_PER_DATACENTER * 3).is_none() {
            return Err(Failure::Usage(format!(
                "--base-port {base_port}: too high; the next 300 ports must also be valid"
            )));
        }
        let address = |index: usize, port: u16| {
            format!(
                "127.0.0.1:{}",
                base_port + PORTS_PER_DATACENTER * u16::try_from(index).unwrap_or_default() + port
            )
        };
        let endpoints = DATACENTERS.iter().enumerate();
        let endpoints =
            endpoints.map(|(index, name)| format!("{name}={}", address(index, CLIENT_PORT_OFFSET)));
        let endpoints =
            endpoints.collect::<Vec<_>>().join(",").parse().expect("three addresses are endpoints");
        let admin = (0..DATACENTERS.len()).map(|index| address(index, ADMIN_PORT_OFFSET)).collect();
        // Use a subdirectory, because it is deleted with all its contents.
        Ok(Self { binary, base_port, data: data.join("bench-cluster"), endpoints, admin, is_secured: false })
    }

    /// Returns the same site, with clusters that use TLS and authenticate every call.
    pub(crate) fn secured(&self) -> Self {
        Self { is_secured: true, ..self.clone() }
    }

    /// Returns the administrator's credentials, which are also needed to read the cluster's resource usage.
    fn credentials(&self) -> CredentialArgs {
        let file = |name| self.is_secured.then(|| self.data.join(name).display().to_string());
        CredentialArgs { ca: file("ca.pem"), token: file("admin.token"), ..CredentialArgs::default() }
    }

    /// Returns the commit that the binary was built from, as its `--version` prints it in parentheses.
    pub(crate) fn commit(&self) -> Result<String, Failure> {
        let invalid = |problem| Failure::Usage(format!("--binary {}: {problem}", self.binary.display()));
        let output = Command::new(&self.binary).arg("--version").output();
        let output = output.map_err(|error| invalid(error.to_string()))?;
        let version = String::from_utf8_lossy(&output.stdout);
        let commit = version.split(['(', ')']).nth(1);
        commit.map(str::to_owned).ok_or_else(|| invalid("its --version names no commit".to_owned()))
    }

    /// Returns the parameters of a run of `workload` against the cluster at this site.
    pub(crate) fn load_spec(&self, workload: Workload, duration: Duration) -> LoadSpec {
        LoadSpec {
            rate: workload.rate,
            sizes: workload.sizes,
            duration,
            level: workload.level,
            topics: workload.topics,
            subscribers: workload.subscribers,
            settle_timeout: SETTLE_TIMEOUT,
            probe_dir: self.data.clone(),
            connection: Connection {
                endpoints: self.endpoints.clone(),
                datacenter: None,
                wait_for_server: true,
                json: false,
                credentials: self.credentials(),
            },
            failover: false,
            admin: self.admin.clone(),
            acked_max: None,
            keep_topics: false,
        }
    }

    /// Deletes the data of an earlier run. The returned guard deletes the data of the next one.
    pub(crate) fn empty_data(&self) -> io::Result<DataGuard<'_>> {
        match fs::remove_dir_all(&self.data) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(DataGuard(&self.data)),
        }
    }

    /// Returns the size of all table and segment files. The voters' write-ahead logs are excluded because they
    /// are transient.
    pub(crate) fn stored_bytes(&self) -> io::Result<u64> {
        stored_bytes(&self.data)
    }

    fn log(&self) -> PathBuf {
        self.data.join("log")
    }
}

/// Deletes a data directory when dropped. Must outlive the cluster that uses the directory.
#[must_use]
pub(crate) struct DataGuard<'a>(&'a Path);

impl Drop for DataGuard<'_> {
    fn drop(&mut self) {
        // The next run reports a directory that cannot be deleted.
        let _ = fs::remove_dir_all(self.0);
    }
}

/// Environment variables that enable huge pages for mimalloc and for glibc, which RocksDB uses.
const HUGE_PAGES: [(&str, &str); 2] =
    [("MIMALLOC_ALLOW_THP", "2"), ("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")];

/// The cache configuration of the stores.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Caches {
    Standard,
    /// Small caches, which simulate data that is far larger than memory.
    Small,
    /// Caches sized for a known load. See docs/benchmarks/README.md.
    Planned {
        recent_bytes: u64,
        flush_rate_limit: u64,
    },
}

/// A running cluster. Killed when dropped.
pub(crate) struct Cluster {
    child: Child,
    /// The time from spawning the process until it reported readiness.
    pub(crate) ready_after: Duration,
}

impl Cluster {
    /// Starts a cluster on the site's existing data, and waits until every node is ready.
    pub(crate) async fn start(site: &Site, wan: &str, caches: Caches) -> Result<Self, Failure> {
        fs::create_dir_all(&site.data)?;
        let log = File::options().create(true).append(true).open(site.log())?;
        let mut command = Command::new(&site.binary);
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("TRUNKLINE_"))
        {
            command.env_remove(name);
        }
        command
            .args(["dev", "--wan", wan, "--base-port", &site.base_port.to_string(), "--data"])
            .arg(&site.data);
        command.args(site.is_secured.then_some("--secure"));
        match caches {
            Caches::Standard => {}
            Caches::Small => drop(command.arg("--small-caches")),
            Caches::Planned { recent_bytes, flush_rate_limit } => {
                command.args(["--record-cache-bytes", &recent_bytes.to_string()]);
                command.args(["--flush-rate-limit", &flush_rate_limit.to_string()]);
                command.envs(HUGE_PAGES);
            }
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        let started = Instant::now();
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().expect("it is piped");
        let ready = watch_output(stdout);
        // From here on it is killed when dropped.
        let mut cluster = Self { child, ready_after: Duration::ZERO };
        let ready = async {
            if ready.await.is_ok() {
                return Ok(started.elapsed());
            }
            let log = fs::read_to_string(site.log()).unwrap_or_default();
            let last = log.lines().next_back().unwrap_or("its log is empty");
            Err(Failure::Failed(format!("trunkline dev exited early: {last}")))
        };
        let timed_out = |_| {
            Err(Failure::Failed(format!("trunkline dev is not ready after {} s", START_TIMEOUT.as_secs())))
        };
        cluster.ready_after = timeout(START_TIMEOUT, ready).await.unwrap_or_else(timed_out)?;
        Ok(cluster)
    }

    /// Returns the bytes that the process has written to disk, or `None` on a system without Linux's `/proc/PID/io`.
    pub(crate) fn written_bytes(&self) -> Option<f64> {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.child.id())).ok()?;
        counters.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
    }

    /// Sends SIGINT and waits for a successful exit.
    pub(crate) async fn stop(mut self) -> Result<(), Failure> {
        let kill_status =
            Command::new("sh").arg("-c").arg(format!("kill -INT {}", self.child.id())).status()?;
        let mut ticks = interval(Duration::from_millis(20));
        let ended = async {
            loop {
                ticks.tick().await;
                if let Some(status) = self.child.try_wait()? {
                    return Ok::<_, Failure>(status);
                }
            }
        };
        match timeout(STOP_TIMEOUT, ended).await {
            Ok(Ok(status)) if status.success() && kill_status.success() => Ok(()),
            _ => Err(Failure::Failed("trunkline dev did not exit cleanly".to_owned())),
        }
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(mut self) -> Result<(), Failure> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads the child's output until it ends. The result resolves when the cluster is ready, and fails if the
/// output ends first.
#[allow(clippy::disallowed_methods, reason = "reading a pipe blocks")]
fn watch_output(stdout: ChildStdout) -> oneshot::Receiver<()> {
    let (notify, ready) = oneshot::channel();
    std::thread::spawn(move || {
        let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
        if lines.any(|line| line.starts_with(READY)) {
            let _ = notify.send(());
            // Keep the pipe open, so that later writes by the child do not fail.
            lines.for_each(drop);
        }
    });
    ready
}

fn stored_bytes(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if entry.file_type()?.is_dir() {
            bytes += stored_bytes(&entry.path())?;
        } else if name.ends_with(".sst") || name.ends_with(".seg") {
            // A compaction may have removed it meanwhile.
            bytes += entry.metadata().map_or(0, |file| file.len());
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_match_dev_layout() {
        let site = Site::new("trunkline".into(), 17_100, Path::new("data")).unwrap();
        assert_eq!(site.data, Path::new("data/bench-cluster"));
        assert_eq!(site.admin, ["127.0.0.1:17120", "127.0.0.1:17220", "127.0.0.1:17320"]);
        assert_eq!(site.endpoints.to_string(), "nyc=127.0.0.1:17101,mci=127.0.0.1:17201,sea=127.0.0.1:17301");
        assert!(Site::new("trunkline".into(), 65_400, Path::new("data")).is_err());
    }

    #[test]
    fn stored_bytes_counts_tables_and_segments() {
        let directory = std::env::temp_dir().join(format!("trunkline-stored-{}", std::process::id()));
        let store = directory.join("nyc-store-1/store");
        fs::create_dir_all(&store).expect("created");
        for (name, bytes) in [("000001.sst", 3), ("000002.seg", 40), ("000003.log", 500), ("LOG", 6_000)] {
            fs::write(store.join(name), vec![0; bytes]).expect("written");
        }
        assert_eq!(stored_bytes(&directory).expect("read"), 43);
        fs::remove_dir_all(&directory).expect("removed");
    }
}
