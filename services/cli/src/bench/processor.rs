//! Measures the CPU load of the whole machine during a run, which is needed to interpret latencies.

use std::fs;

use serde::Serialize;

use crate::output;

/// CPU ticks since the machine booted, summed over all cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Processor {
    busy: u64,
    /// Steal time, which the hypervisor gave to other guests.
    withheld: u64,
    all: u64,
}

/// Percentages of CPU time over an interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Shares {
    #[serde(rename = "processor_busy_percent")]
    pub(super) busy: f64,
    #[serde(rename = "processor_withheld_percent")]
    pub(super) withheld: f64,
}

impl Processor {
    /// Reads /proc/stat. Returns `None` on systems other than Linux.
    pub(super) fn read() -> Option<Self> {
        Self::of(&fs::read_to_string("/proc/stat").ok()?)
    }

    /// Parses the first line of proc_stat(5): user, nice, system, idle, iowait, irq, softirq, steal. Later
    /// fields are already included in these.
    fn of(stat: &str) -> Option<Self> {
        let numbers = stat.lines().next()?.strip_prefix("cpu")?.split_whitespace();
        let ticks: Vec<u64> = numbers.map(str::parse).collect::<Result<_, _>>().ok()?;
        let [user, nice, system, idle, iowait, irq, softirq, withheld] = *ticks.first_chunk()?;
        let busy = user + nice + system + irq + softirq;
        Some(Self { busy, withheld, all: busy + idle + iowait + withheld })
    }

    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    pub(super) fn since(self, before: Self) -> Option<Shares> {
        let ticks = |of: fn(Self) -> u64| of(self).saturating_sub(of(before)) as f64;
        let all = ticks(|at| at.all);
        let share = |of| output::round(ticks(of) / all * 100.0);
        (all > 0.0).then(|| Shares { busy: share(|at| at.busy), withheld: share(|at| at.withheld) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_of_the_time_in_between() {
        let before = Processor::of("cpu  100 0 50 800 40 0 5 5 7 0\ncpu0 1 1").expect("it is one");
        let after = Processor::of("cpu  160 0 65 815 45 0 5 10 9 0").expect("it is one");
        assert_eq!(after.since(before), Some(Shares { busy: 75.0, withheld: 5.0 }));
        assert_eq!(before.since(before), None);
        assert_eq!((Processor::of(""), Processor::of("cpu 1 2 3")), (None, None));
    }
}
