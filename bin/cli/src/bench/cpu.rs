//! Measures the CPU load of the whole machine during a run, which is needed to interpret latencies.

use std::fs;

use serde::Serialize;

use crate::output;

/// CPU ticks since the machine booted, summed over all cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CpuTicks {
    busy: u64,
    /// Steal time, which the hypervisor gave to other guests.
    steal: u64,
    total: u64,
}

/// The machine's CPU load during a benchmark, as percentages of the total CPU time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct CpuLoad {
    /// The time spent running programs or the kernel.
    #[serde(rename = "cpu_busy_percent")]
    pub busy: f64,
    /// Steal time, which the hypervisor gave to other guests.
    #[serde(rename = "cpu_steal_percent")]
    pub steal: f64,
}

impl CpuTicks {
    /// Reads /proc/stat. Returns `None` on systems other than Linux.
    pub(super) fn read() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/stat").ok()?)
    }

    /// Parses the first line of proc_stat(5): user, nice, system, idle, iowait, irq, softirq, steal. Later
    /// fields are already included in these.
    fn parse(stat: &str) -> Option<Self> {
        let numbers = stat.lines().next()?.strip_prefix("cpu")?.split_whitespace();
        let ticks: Vec<u64> = numbers.map(str::parse).collect::<Result<_, _>>().ok()?;
        let [user, nice, system, idle, iowait, irq, softirq, steal] = *ticks.first_chunk()?;
        let busy = user + nice + system + irq + softirq;
        Some(Self { busy, steal, total: busy + idle + iowait + steal })
    }

    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    pub(super) fn since(self, before: Self) -> Option<CpuLoad> {
        let ticks = |of: fn(Self) -> u64| of(self).saturating_sub(of(before)) as f64;
        let all = ticks(|at| at.total);
        let share = |of| output::round(ticks(of) / all * 100.0);
        (all > 0.0).then(|| CpuLoad { busy: share(|at| at.busy), steal: share(|at| at.steal) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_covers_the_interval() {
        let before = CpuTicks::parse("cpu  100 0 50 800 40 0 5 5 7 0\ncpu0 1 1").expect("it is one");
        let after = CpuTicks::parse("cpu  160 0 65 815 45 0 5 10 9 0").expect("it is one");
        assert_eq!(after.since(before), Some(CpuLoad { busy: 75.0, steal: 5.0 }));
        assert_eq!(before.since(before), None);
        assert_eq!((CpuTicks::parse(""), CpuTicks::parse("cpu 1 2 3")), (None, None));
    }
}
