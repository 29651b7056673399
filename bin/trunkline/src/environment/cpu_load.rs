//! Measures how busy the CPUs are, which decides how long the nodes of this process batch their work.
//!
//! The load is the highest of three shares: the busy time of the whole machine, the part of its CPU limit that the
//! process's cgroup has used, and the part of its own cores that the process has used. A container can exhaust its limit
//! on an idle machine.

use std::collections::VecDeque;
use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep_until};
use trunkline_cluster::OsProcess;
use trunkline_cluster::metrics::collector;
use trunkline_ports::{Batching, Load, Resource};
use trunkline_rpc::process::next_multiple;
use trunkline_types::limits::HEARTBEAT_INTERVAL;

use crate::options::Options;

/// The load that is assumed if the system reports none, in percent.
const UNKNOWN_PERCENT: u32 = 50;
/// The load covers this many periods between readings. The kernel counts in steps of 10 ms, so one would be too noisy.
const PERIODS: usize = 4;
/// The period after one with a load above [`QUIET_PERCENT`].
const SHORT_PERIOD: Duration = Duration::from_millis(100);
const QUIET_PERCENT: u32 = 25;
/// The number of readings after which the limits are looked up again, because they can change while the process runs.
const READINGS_PER_LOOKUP: usize = 10;
/// The unit of the CPU times in `/proc`.
const TICK_MICROS: u128 = 10_000;

/// The batching policy and the pressure on the CPU, which the nodes of a process share. With the same ticks, one wake-up
/// serves them all.
#[derive(Clone, Debug)]
pub(crate) struct CpuLoad {
    pub(crate) batching: Batching,
    load: Load,
}

impl CpuLoad {
    /// Starts the tasks that measure the load until the process exits. On a quiet machine, they share their wake-ups with
    /// the heartbeats.
    pub(crate) fn start(options: &Options) -> Self {
        let batching = Batching::new(options.batching.interval);
        let cpu = Self { batching, load: Load::new(options.overload.queue_delay) };
        let process = OsProcess::new(|_| ()).process();
        process.spawn("cpu-load", cpu.clone().run(PathBuf::from("/")));
        cpu
    }

    /// Returns the load of a node that is starting.
    pub(crate) fn node_load(&self) -> Load {
        self.load.for_another_node()
    }

    /// `root` is the directory that contains `proc` and `sys`.
    async fn run(self, root: PathBuf) {
        let first = Reading::take(&root, &Limits::find(&root));
        let (mut readings, mut period) = (VecDeque::from([first; PERIODS]), HEARTBEAT_INTERVAL);
        loop {
            let limits = Limits::find(&root);
            for _ in 0..READINGS_PER_LOOKUP {
                sleep_until(next_multiple(period)).await;
                let now = Reading::take(&root, &limits);
                let percent = now.percent_since(&readings[0]);
                let is_quiet = now.percent_since(&readings[PERIODS - 1]) <= QUIET_PERCENT;
                period = if is_quiet { HEARTBEAT_INTERVAL } else { SHORT_PERIOD };
                readings.pop_front();
                readings.push_back(now);
                // Reading the pressure also keeps it measured, on nodes that have no other use for it.
                let is_congested =
                    percent > UNKNOWN_PERCENT && self.load.pressure_on(Resource::Cpu).is_congested();
                self.batching.set_load(if is_congested { 100 } else { percent });
            }
        }
    }
}

/// Adds the pressure on each resource of a node to its metrics.
pub(crate) fn register_pressure(load: &Load, registry: &mut Registry) {
    let load = load.clone();
    registry.register_collector(collector(move |out| {
        let ratios = Resource::ALL.map(|resource| ([("resource", resource.as_str())], load.average(resource) / 100.0));
        let help = "How long work has recently waited for a resource, relative to the limit at which pushes are throttled";
        out.gauges("pressure_ratio", help, ratios)
    }));
}

/// The limits on the CPU time of this process.
struct Limits {
    /// The directory of the cgroup with the lowest limit, among those that contain this process.
    cgroup: Option<PathBuf>,
    /// The cores that the process may run on, or that limit if it is lower. In thousandths.
    millicores: u128,
}

impl Limits {
    fn find(root: &Path) -> Self {
        let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
        // Version 2 has no controller's name in its line or its path.
        let directories = |controller: &'static str| {
            let own = cgroups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                controllers.split(',').any(|name| name == controller).then_some(Path::new(path))
            });
            let ancestors = own.into_iter().flat_map(Path::ancestors);
            ancestors.map(move |cgroup| root.join("sys/fs/cgroup").join(controller).join(cgroup))
        };
        let limited = directories("").chain(directories("cpu"));
        let limited =
            limited.filter_map(|directory| Some((UsedTime::of_cgroup(&directory)?.millicores, directory)));
        let (limit, cgroup) = limited.min().unzip();
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self { cgroup, millicores: limit.unwrap_or(u128::MAX).min(1_000 * cores as u128) }
    }
}

/// The kernel's counters at one moment. A part is `None` if it cannot be read.
#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    machine: Option<MachineTicks>,
    cgroup: Option<UsedTime>,
    process: Option<UsedTime>,
}

impl Reading {
    fn take(root: &Path, limits: &Limits) -> Self {
        Self {
            at: Instant::now(),
            machine: MachineTicks::read(root),
            cgroup: limits.cgroup.as_deref().and_then(UsedTime::of_cgroup),
            process: UsedTime::of_process(root, limits.millicores),
        }
    }

    /// Returns the load since `before`, from 0 to 100.
    fn percent_since(&self, before: &Self) -> u32 {
        let machine = self.machine.zip(before.machine).and_then(|(now, then)| {
            share(now.busy.saturating_sub(then.busy), now.total.saturating_sub(then.total))
        });
        let of_limit = |now: Option<UsedTime>, then: Option<UsedTime>| {
            let allowed = (self.at - before.at).as_micros() * now?.millicores / 1_000;
            share(now?.micros.saturating_sub(then?.micros), allowed)
        };
        let limited = of_limit(self.cgroup, before.cgroup).max(of_limit(self.process, before.process));
        machine.max(limited).unwrap_or(UNKNOWN_PERCENT)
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

/// The CPU time that a cgroup or a process has used, and its limit in thousandths of a core.
#[derive(Clone, Copy)]
struct UsedTime {
    micros: u128,
    millicores: u128,
}

impl UsedTime {
    /// Returns `None` if the cgroup has no limit.
    fn of_cgroup(directory: &Path) -> Option<Self> {
        let read = |file: &str| fs::read_to_string(directory.join(file)).ok();
        let version_1 = || Some(read("cpu.cfs_quota_us")? + " " + &read("cpu.cfs_period_us")?);
        let [quota, period] = numbers(&read("cpu.max").or_else(version_1)?)?;
        let stat = read("cpu.stat")?;
        let field = |name: &str| stat.lines().find_map(|line| line.strip_prefix(name)?.parse::<u128>().ok());
        // The CPU controller of version 1 reports no usage, but each throttled period has used the whole quota.
        let micros = field("usage_usec ").or_else(|| Some(field("nr_throttled ")? * quota))?;
        Some(Self { micros, millicores: (1_000 * quota).checked_div(period)? })
    }

    /// Reads the fields 14 and 15 of proc_pid_stat(5). Field 2 is a name in parentheses.
    fn of_process(root: &Path, millicores: u128) -> Option<Self> {
        let stat = fs::read_to_string(root.join("proc/self/stat")).ok()?;
        let [user, system] = numbers(stat.rsplit_once(") ")?.1.splitn(12, ' ').last()?)?;
        Some(Self { micros: (user + system) * TICK_MICROS, millicores })
    }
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
            Reading::take(root, &Limits::find(root))
        };
        let before = read("100 0 0 100 0 0 0 0", 1_000);
        advance(Duration::from_secs(1)).await;
        // 30 of 100 ticks are busy. The limit is two cores.
        let ticks = "110 4 10 150 20 1 2 3";
        assert_eq!([1_200, 2_600, 9_000].map(|ms| read(ticks, ms).percent_since(&before)), [30, 80, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn load_follows_the_limit_of_a_version_1_cgroup() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        write(root, "proc/self/cgroup", "2:cpuset:/other\n1:cpu,cpuacct:/pod/container\n0::/\n");
        for (cgroup, quota) in [("pod", "5000"), ("pod/container", "-1")] {
            write(root, &format!("sys/fs/cgroup/cpu/{cgroup}/cpu.cfs_quota_us"), quota);
            write(root, &format!("sys/fs/cgroup/cpu/{cgroup}/cpu.cfs_period_us"), "20000");
        }
        let read = |ticks: &str, throttled: u32| {
            write(
                root,
                "sys/fs/cgroup/cpu/pod/cpu.stat",
                &format!("nr_periods 99\nnr_throttled {throttled}\n"),
            );
            write(root, "proc/self/stat", &format!("7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 {ticks} 0 0 20"));
            Reading::take(root, &Limits::find(root))
        };
        let before = read("100 50", 5);
        advance(Duration::from_secs(1)).await;
        assert_eq!(read("115 55", 5).percent_since(&before), 80);
        assert_eq!(read("101 50", 50).percent_since(&before), 90, "other processes use up the limit");
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_batch_if_the_system_reports_no_load() {
        let (root, cpu) =
            (tempfile::tempdir().unwrap(), CpuLoad { batching: Batching::default(), load: Load::default() });
        cpu.batching.record_round_trip(Duration::from_millis(70));
        timeout(Duration::from_secs(10), cpu.clone().run(root.path().to_owned())).await.unwrap_err();
        assert_eq!(cpu.batching.interval().as_millis(), 8);
    }
}
