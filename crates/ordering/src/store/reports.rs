//! Builds a store's reports for one ordering group. A session first reports all durable records that are not
//! ordered, and then only changes. Reports are limited in size.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::{LogId, MessageId, Ordinal, Sequence, TopicId};

use super::catalog::Catalog;
use super::log::{LogNo, LogState};
use super::topic::TopicIndex;
use crate::group::{self, LogReport, Report, TopicProgress};
use crate::limits::REPORT_RUNS_PER_LOG_MAX;

/// Maximum number of changed topics in a store's once-per-second progress report to an ordering group.
const PROGRESS_TOPICS_MAX: usize = 4_096;
/// Number of unchanged topics that a store includes in its once-per-second progress report to an ordering group.
/// The topics take turns, so the state of each is eventually sent again.
const PROGRESS_TOPICS_REPEATED: usize = 16;
/// Maximum number of logs in one report.
const LOGS_PER_REPORT_MAX: usize = 512;
/// A report takes no further logs once it has this many runs and dependencies.
const RUNS_PER_REPORT_MAX: usize = 16_384;

/// The durable end and the end of the runs that the session has reported for a log.
#[derive(Clone, Copy, Debug)]
struct ReportedEnds {
    durable_end: Sequence,
    runs_end: Sequence,
}

/// Builds the reports in which a store lists the messages on its disk for one Raft group, so that the group gives them
/// IDs.
///
/// Reports form a *session*. A session first lists all messages on disk that have no ID yet, and then only changes.
#[derive(Clone, Debug)]
pub struct Reporter {
    group: u16,
    session: u64,
    first_due: bool,
    reported: BTreeMap<LogId, ReportedEnds>,
    touched: BTreeSet<LogNo>,
    /// Reported logs that have been closed since, and must be removed from the session.
    closed: BTreeSet<LogId>,
}

impl Reporter {
    /// Creates the builder of a store's reports to the Raft group with the number `group`. It produces no reports until
    /// [`Reporter::restart`] is called.
    pub fn new(group: u16) -> Self {
        let (reported, touched, closed) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        Self { group, session: 0, first_due: false, reported, touched, closed }
    }

    /// Starts reporting from scratch, under a new session number. The next reports list all messages on disk that have
    /// no ID yet, including those that were reported before. Call it when the Raft leader has changed or has lost a
    /// report.
    pub fn restart(&mut self, catalog: &Catalog) {
        self.session += 1;
        self.first_due = true;
        self.reported.clear();
        self.closed.clear();
        self.touched = catalog.logs().unfinished_in(self.group).collect();
    }

    /// Notes that the [origin log](crate#logs) `log` has changed, for example because more of its messages are on disk.
    /// The next call of [`Self::next`] checks whether the log has anything new to report to the Raft leader.
    pub fn touch(&mut self, log: LogNo) {
        if self.session > 0 {
            self.touched.insert(log);
        }
    }

    /// Includes the logs that the group must learn of in the next report, even if they have no durable record. Call it once
    /// per second.
    pub fn touch_ended(&mut self, catalog: &Catalog) {
        let logs = catalog.logs().unfinished_in(self.group);
        logs.filter(|&log| must_be_opened(catalog, catalog.log(log))).for_each(|log| self.touch(log));
    }

    /// Returns whether `log` has durable records that have neither an ID nor been reported.
    pub fn has_unreported(&self, catalog: &Catalog, log: LogNo) -> bool {
        catalog.logs().get(log).is_some_and(|log| {
            let reported = self.reported.get(&log.log_id).map_or(Sequence(0), |ends| ends.durable_end);
            log.shared_durable_end() > reported.max(log.ordered_end())
        })
    }

    /// Notes that this store is finished with an origin log: its length is final, and all its records are durable
    /// here.
    ///
    /// If earlier reports listed the log, the next report asks the leader to forget what this store has reported
    /// about it.
    pub fn log_completed(&mut self, log: LogId) {
        if self.reported.contains_key(&log) {
            self.closed.insert(log);
        }
    }

    /// Returns the next report for the Raft leader, which lists messages that are on this store's disk and need IDs.
    /// Returns `None` if all changes have been reported.
    pub fn next(&mut self, catalog: &Catalog) -> Option<Report> {
        let mut report = Report { session: self.session, first: self.first_due, logs: Vec::new() };
        let mut runs = 0;
        while report.logs.len() < LOGS_PER_REPORT_MAX
            && let Some(log) = self.closed.pop_first()
        {
            self.reported.remove(&log);
            report.logs.push(LogReport {
                log,
                from: Sequence(0),
                durable_end: Sequence(0),
                runs: Vec::new(),
                predecessor: None,
                dependencies: Vec::new(),
            });
        }
        while report.logs.len() < LOGS_PER_REPORT_MAX && runs < RUNS_PER_REPORT_MAX {
            let Some(no) = self.touched.pop_first() else { break };
            if let Some(log) = self.log_report(catalog, no) {
                runs += log.runs.len() + log.dependencies.len();
                report.logs.push(log);
            }
        }
        if report.logs.is_empty() && !report.first {
            return None;
        }
        self.first_due = false;
        Some(report)
    }

    fn log_report(&mut self, catalog: &Catalog, no: LogNo) -> Option<LogReport> {
        let log = catalog.logs().get(no)?;
        if log.closed.is_some() {
            return None; // Its last report stays in the session and the digest until it is complete.
        }
        let (durable_end, ordered) = (log.shared_durable_end(), log.ordered_end());
        let before = self.reported.get(&log.log_id).copied();
        if before.is_none() && durable_end <= ordered && !must_be_opened(catalog, log) {
            return None;
        }
        let from = before.map_or(ordered, |ends| ends.runs_end.max(ordered));
        let outstanding = log.runs().count_below(from);
        let budget = REPORT_RUNS_PER_LOG_MAX.saturating_sub(outstanding);
        let (runs, runs_end) = log.runs().slice(from, durable_end, budget);
        if runs.is_empty() && before.is_some_and(|ends| ends.durable_end == durable_end) {
            return None;
        }
        self.reported.insert(log.log_id, ReportedEnds { durable_end, runs_end });
        let dependencies = log.runs().dependencies(from, runs_end);
        // If the ordered end is beyond the durable end, there are no runs to report.
        let from = from.min(durable_end);
        Some(LogReport {
            log: log.log_id,
            from,
            durable_end,
            runs,
            predecessor: log.predecessor,
            dependencies,
        })
    }

    /// Returns the values with which the leader checks that it has missed no report: the current session number, a
    /// checksum of the logs reported in that session, and the number of those logs.
    pub fn digest(&self) -> (u64, u64, usize) {
        let digest = group::digest(self.reported.iter().map(|(&log_id, ends)| (log_id, ends.durable_end)));
        (self.session, digest, self.reported.len())
    }

    /// Returns `true` if all changes have been reported. Send the checksum from [`Self::digest`] to the leader only
    /// while this is `true`.
    pub fn is_up_to_date(&self) -> bool {
        self.touched.is_empty() && self.closed.is_empty() && !self.first_due
    }
}

/// Returns whether the group needs to know `log` in order to close a log. It closes only logs that it knows, and learns from
/// a log's successor that it has ended.
fn must_be_opened(catalog: &Catalog, log: &LogState) -> bool {
    let follows_withheld_records = || {
        let before = log.predecessor.map(|before| LogId { ordinal: Ordinal(before.ordinal), ..log.log_id });
        let before = before.and_then(|before| catalog.logs().find(&before));
        before.is_some_and(|before| catalog.log(before).is_withholding())
    };
    !log.is_known_to_group() && (log.ended || follows_withheld_records())
}

/// Selects the topics for the summary that a store sends to a Raft leader once per second. For each, the summary states
/// how far the store can read it, which the leader needs in order to expire messages.
///
/// A summary lists topics that have changed. It also repeats a few other topics, which take turns, so that the leader
/// eventually learns the state of every topic even if a summary is lost.
#[derive(Clone, Debug)]
pub struct TopicProgressReporter {
    group: u16,
    changed: BTreeSet<TopicId>,
    next: TopicId,
}

impl TopicProgressReporter {
    /// Creates the selector of the topics that a store reports once per second to the Raft group with the number
    /// `group`.
    pub fn new(group: u16) -> Self {
        Self { group, changed: BTreeSet::new(), next: TopicId(0) }
    }

    /// Marks all of the group's topics as changed, so that they are reported again. Call it when the group's leader
    /// has lost what this store reported before.
    pub fn restart(&mut self, catalog: &Catalog) {
        let group = self.group;
        let own = catalog
            .topics()
            .ids_from(TopicId(0))
            .filter(|id| catalog.groups().group_of(id.bucket()) == group);
        self.changed = own.collect();
    }

    /// Marks a topic as changed, so that one of the store's next once-per-second reports to the Raft leader includes
    /// it.
    pub fn touch(&mut self, topic: TopicId) {
        self.changed.insert(topic);
    }

    /// Returns the topics for the store's next progress report to the ordering group. Deleted topics and those without
    /// readable messages are omitted.
    ///
    /// `excess` is called for each topic, and must return:
    /// - The ID below which messages can be removed because the topic is larger than its retention size.
    /// - That retention size, in bytes.
    pub fn next(
        &mut self,
        catalog: &Catalog,
        excess: impl Fn(TopicId) -> (MessageId, u64),
    ) -> Vec<(TopicId, TopicProgress)> {
        let mut topics: Vec<TopicId> =
            std::iter::from_fn(|| self.changed.pop_first()).take(PROGRESS_TOPICS_MAX).collect();
        let group = self.group;
        let others = catalog.topics().ids_from(self.next);
        let repeated: Vec<TopicId> = others
            .filter(|id| catalog.groups().group_of(id.bucket()) == group)
            .take(PROGRESS_TOPICS_REPEATED)
            .collect();
        self.next = match repeated.last() {
            Some(last) if repeated.len() == PROGRESS_TOPICS_REPEATED => TopicId(last.0 + 1),
            _ => TopicId(0),
        };
        topics.extend(repeated);
        topics.sort_unstable();
        topics.dedup();
        let progress = |topic: &TopicIndex, id| {
            let (excess_below, bytes_limit) = excess(id);
            TopicProgress { readable_end: topic.watermark() + 1, excess_below, bytes_limit }
        };
        let live = |id: TopicId| {
            catalog.topic(id).filter(|topic| !topic.deleted && topic.watermark() >= MessageId::FIRST)
        };
        topics.into_iter().filter_map(|id| Some((id, progress(live(id)?, id)))).collect()
    }
}
