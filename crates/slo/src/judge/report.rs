//! A snapshot of the SLO status over a time window.

use std::time::Duration;

use super::{Incident, Judge};
use crate::indicator::{Indicator, Violation};
use crate::ledger::Ledger;
use crate::windows::{Alert, Count, Verdict};

/// The age at which an acknowledged message without an ID is reported as overdue. This happens while its
/// datacenter is cut off.
const OVERDUE: Duration = Duration::from_secs(60);

const HOUR: Duration = Duration::from_secs(3_600);

/// The number of pushes by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Messages {
    /// Pushes that were acknowledged, or that failed but returned a receipt.
    pub stored: u64,
    /// Pushes that were certainly not stored.
    pub refused: u64,
    /// Pushes with an unknown outcome. Neither their presence nor their absence is a violation.
    pub unknown: u64,
}

/// The number of transfers of [`crate::schedule::LARGEST`] bytes by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LargeMessages {
    /// Transfers that arrived intact in the other datacenter.
    pub whole: u64,
    /// Transfers that failed.
    pub failed: u64,
    pub(super) last_failed: bool,
}

impl LargeMessages {
    /// Returns the verdict of the most recent transfer, or `None` if there was none yet.
    pub fn verdict(self) -> Option<Verdict> {
        let verdict = if self.last_failed { Verdict::Broken } else { Verdict::Kept };
        (self.whole + self.failed > 0).then_some(verdict)
    }
}

/// The status of one indicator.
#[derive(Clone, Debug, PartialEq)]
pub struct Line {
    /// The indicator that this entry describes.
    pub indicator: Indicator,
    /// The events in the report's window.
    pub count: Count,
    /// Whether the SLO was met in the report's window.
    pub verdict: Verdict,
    /// The median latency of successful events over the last 30 to 60 minutes, or `None` if there were none.
    pub p50: Option<Duration>,
    /// The 99th percentile of the same latencies.
    pub p99: Option<Duration>,
    /// The remaining fraction of the 28-day error budget. Negative if the budget is overspent.
    pub budget_left: f64,
    /// The first burn-rate alert that is firing, if any.
    pub alert: Option<Alert>,
    /// The burn rate over the last hour. At a rate of 1, the budget lasts exactly 28 days.
    pub burn: f64,
}

/// The status of one kind of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// The kind of violation.
    pub violation: Violation,
    /// The number of occurrences since the probe started.
    pub times: u64,
    /// `Violated` if there was an occurrence in the report's window.
    pub verdict: Verdict,
}

/// The status of all SLOs and guarantees over a time window.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// The time since the probe started.
    pub now: Duration,
    /// The worst verdict of all entries.
    pub verdict: Verdict,
    /// One entry per indicator.
    pub lines: Vec<Line>,
    /// One entry per kind of violation.
    pub wrongs: Vec<Wrong>,
    /// The results of all pushes since the probe started.
    pub messages: Messages,
    /// The results of all large transfers since the probe started.
    pub large: LargeMessages,
    /// The current number of acknowledged messages that are more than a minute old and have no ID.
    pub overdue: usize,
    /// The most recent incidents, newest first.
    pub incidents: Vec<Incident>,
}

impl Report {
    /// Returns the number of SLOs and guarantees that are violated.
    pub fn broken(&self) -> usize {
        let lines = self.lines.iter().map(|line| line.verdict);
        let all = lines.chain(self.wrongs.iter().map(|wrong| wrong.verdict)).chain(self.large.verdict());
        all.filter(|verdict| *verdict == Verdict::Broken).count()
    }
}

impl Judge {
    /// Returns the status over the last `window`.
    pub fn report(&self, now: Duration, window: Duration) -> Report {
        let lines: Vec<Line> = self
            .tallies
            .iter()
            .filter(|(indicator, tally)| !indicator.is_occasional() || tally.has_begun())
            .map(|(&indicator, tally)| {
                let count = tally.windows.over(now, window);
                let [p50, p99] = tally.quantiles([0.5, 0.99]).map_or([None; 2], |took| took.map(Some));
                Line {
                    indicator,
                    count,
                    verdict: count.verdict(),
                    p50,
                    p99,
                    budget_left: tally.windows.budget_left(now),
                    alert: tally.windows.alert(now),
                    burn: tally.windows.over(now, HOUR).burn().unwrap_or_default(),
                }
            })
            .collect();
        let wrongs = Violation::ALL.map(|violation| self.wrong(violation, now, window)).to_vec();
        let verdicts = lines.iter().map(|line| line.verdict).chain(wrongs.iter().map(|wrong| wrong.verdict));
        let verdicts = verdicts.chain(self.large.verdict());
        Report {
            now,
            verdict: verdicts.max().unwrap_or(Verdict::NotMeasured),
            lines,
            wrongs,
            messages: self.messages,
            large: self.large,
            overdue: self.overdue(now),
            incidents: self.incidents.iter().rev().cloned().collect(),
        }
    }

    /// Returns the number of acknowledged messages that are more than a minute old and have no ID.
    pub fn overdue(&self, now: Duration) -> usize {
        self.ledgers.iter().map(|ledger| ledger.overdue(now, OVERDUE)).sum()
    }

    /// Returns the ID of a message in `topic` that is old enough to be read from disk but has not expired.
    pub fn old(&self, now: Duration, topic: usize) -> Option<u64> {
        self.ledgers[topic].old(now)
    }

    /// Returns whether any push still awaits its response, or any stored message still awaits a reader.
    pub fn is_waiting(&self) -> bool {
        self.ledgers.iter().any(Ledger::is_waiting)
    }

    /// Returns the status of one kind of violation. A single occurrence in the window violates the guarantee.
    fn wrong(&self, violation: Violation, now: Duration, window: Duration) -> Wrong {
        let (times, last) = self.violations.get(&violation).copied().unwrap_or_default();
        let verdict = if times > 0 && now.saturating_sub(last) <= window {
            Verdict::Broken
        } else if self.messages.stored == 0 {
            Verdict::NotMeasured
        } else {
            Verdict::Kept
        };
        Wrong { violation, times, verdict }
    }
}
