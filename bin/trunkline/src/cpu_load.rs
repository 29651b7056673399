//! Measures how busy the CPUs are, which decides how long the nodes of this process batch their work.
//!
//! The load is the higher of two shares: the busy time of the whole machine, and the part of its CPU limit that the
//! process's cgroup has used. A container can exhaust its limit on an idle machine.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trunkline_ports::Batching;
use trunkline_rpc::process::next_multiple;
use trunkline_runtime::OsProcess;
use trunkline_types::limits::HEARTBEAT_INTERVAL;

/// The load that is assumed if the system reports none, in percent.
const UNKNOWN_PERCENT: u32 = 50;
/// The load covers this many periods between readings. The kernel counts in steps of 10 ms, so one would be too noisy.
const PERIODS: usize = 4;
/// The period after one with a load above [`QUIET_PERCENT`].
const SHORT_PERIOD: Duration = Duration::from_millis(100);
const QUIET_PERCENT: u32 = 25;

/// Passes the load to the batching policies of all nodes of the process.
#[derive(Debug, Default)]
pub(crate) struct CpuLoad {
    /// By the name of the node.
    policies: Mutex<BTreeMap<String, Batching>>,
}

impl CpuLoad {
    /// Starts a task that measures the load until the process exits. On a quiet machine, it shares its wake-ups with
    /// the heartbeats.
    pub(crate) fn start() -> Arc<Self> {
        let load = Arc::new(Self::default());
        OsProcess::new(|_| ()).process().spawn("cpu-load", load.clone().run(PathBuf::from("/")));
        load
    }

    /// Keeps the load of `policy` current. Replaces the policy of an earlier start of `node`.
    pub(crate) fn register(&self, node: &str, policy: Batching) {
        self.policies().insert(node.to_owned(), policy);
    }

    /// `root` is the directory that contains `proc` and `sys`.
    async fn run(self: Arc<Self>, root: PathBuf) {
        let cgroup = limited_cgroup(&root);
        let read = || Reading::take(&root, cgroup.as_deref());
        let (mut readings, mut period) = (VecDeque::from([read(); PERIODS]), HEARTBEAT_INTERVAL);
        loop {
            sleep_until(next_multiple(period)).await;
            let now = read();
            let percent = now.percent_since(&readings[0]);
            let is_quiet = now.percent_since(&readings[PERIODS - 1]) <= QUIET_PERCENT;
            period = if is_quiet { HEARTBEAT_INTERVAL } else { SHORT_PERIOD };
            readings.pop_front();
            readings.push_back(now);
            self.policies().values().for_each(|policy| policy.set_load(percent));
        }
    }

    fn policies(&self) -> MutexGuard<'_, BTreeMap<String, Batching>> {
        self.policies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The kernel's counters at one moment. A part is `None` if it cannot be read.
#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    machine: Option<MachineTicks>,
    cgroup: Option<CgroupTime>,
}

impl Reading {
    fn take(root: &Path, cgroup: Option<&Path>) -> Self {
        Self {
            at: Instant::now(),
            machine: MachineTicks::read(root),
            cgroup: cgroup.and_then(CgroupTime::read),
        }
    }

    /// Returns the load since `before`, from 0 to 100.
    fn percent_since(&self, before: &Self) -> u32 {
        let machine = self.machine.zip(before.machine).and_then(|(now, then)| {
            share(now.busy.saturating_sub(then.busy), now.total.saturating_sub(then.total))
        });
        let cgroup = self.cgroup.zip(before.cgroup).and_then(|(now, then)| {
            let allowed = ((self.at - before.at).as_micros() * now.quota).checked_div(now.period)?;
            share(now.used_micros.saturating_sub(then.used_micros), allowed)
        });
        machine.max(cgroup).unwrap_or(UNKNOWN_PERCENT)
    }
}

/// The time of all cores since the machine has booted, from the first line of proc_stat(5).
#[derive(Clone, Copy)]
struct MachineTicks {
    /// Includes the time that a hypervisor has given to other machines.
    busy: u128,
    total: u128,
}

impl MachineTicks {
    fn read(root: &Path) -> Option<Self> {
        let stat = fs::read_to_string(root.join("proc/stat")).ok()?;
        let [user, nice, system, idle, iowait, irq, softirq, steal] = numbers(stat.strip_prefix("cpu ")?)?;
        let busy = user + nice + system + irq + softirq + steal;
        Some(Self { busy, total: busy + idle + iowait })
    }
}

/// The CPU time that a cgroup (version 2) has used. Its limit is `quota` in each `period`.
#[derive(Clone, Copy)]
struct CgroupTime {
    used_micros: u128,
    quota: u128,
    period: u128,
}

impl CgroupTime {
    /// Returns `None` if the cgroup has no limit.
    fn read(directory: &Path) -> Option<Self> {
        let [quota, period] = numbers(&fs::read_to_string(directory.join("cpu.max")).ok()?)?;
        let stat = fs::read_to_string(directory.join("cpu.stat")).ok()?;
        let [used_micros] = numbers(stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?)?;
        Some(Self { used_micros, quota, period })
    }
}

/// Returns the directory of the innermost cgroup that contains this process and has a CPU limit.
fn limited_cgroup(root: &Path) -> Option<PathBuf> {
    let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let own = Path::new(cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let mut directories = own.ancestors().map(|cgroup| root.join("sys/fs/cgroup").join(cgroup));
    directories.find(|directory| CgroupTime::read(directory).is_some())
}

/// Parses the first `N` words of `text`.
fn numbers<const N: usize>(text: &str) -> Option<[u128; N]> {
    let numbers = text.split_whitespace().take(N).map(|word| word.parse::<u64>().ok().map(u128::from));
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// Returns `part` in percent of `whole`, at most 100. Returns `None` if `whole` is 0.
fn share(part: u128, whole: u128) -> Option<u32> {
    u32::try_from((100 * part).checked_div(whole)?.min(100)).ok()
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn load_is_the_higher_of_the_machine_and_the_limited_cgroup() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        write(root, "proc/self/cgroup", "1:cpu:/other\n0::/pod/container\n");
        write(root, "sys/fs/cgroup/pod/container/cpu.max", "max 100000\n");
        write(root, "sys/fs/cgroup/pod/container/cpu.stat", "usage_usec 0\n");
        write(root, "sys/fs/cgroup/pod/cpu.max", "200000 100000\n");
        let read = |ticks: &str, used_ms: u64| {
            write(root, "proc/stat", &format!("cpu  {ticks} 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n"));
            write(root, "sys/fs/cgroup/pod/cpu.stat", &format!("usage_usec {used_ms}000\nuser_usec 1\n"));
            Reading::take(root, limited_cgroup(root).as_deref())
        };
        let before = read("100 0 0 100 0 0 0 0", 1_000);
        advance(Duration::from_secs(1)).await;
        // 30 of 100 ticks are busy. The limit is two cores.
        let ticks = "110 4 10 150 20 1 2 3";
        assert_eq!([1_200, 2_600, 9_000].map(|ms| read(ticks, ms).percent_since(&before)), [30, 80, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn registered_node_batches_if_the_system_reports_no_load() {
        let (root, load) = (tempfile::tempdir().unwrap(), Arc::new(CpuLoad::default()));
        let (stopped, running) = (Batching::default(), Batching::default());
        for policy in [&stopped, &running] {
            policy.record_round_trip(Duration::from_millis(70));
            load.register("store", policy.clone());
        }
        timeout(Duration::from_secs(10), load.run(root.path().to_owned())).await.unwrap_err();
        assert_eq!([stopped, running].map(|policy| policy.interval().as_millis()), [0, 8]);
    }
}
