//! Skips records that were trimmed before they were replicated.
//!
//! A source reports the trimmed range, and the follower skips it only as far as its own index confirms the
//! trim. It checks the rest again every second.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use trunkline_ordering::store::{LogNo, LogState};
use trunkline_types::NodeId;
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{LogRequest, LogSkip};

use super::Worker;
use super::load::{LoadPurpose, OrderedRuns};
use crate::convert;
use crate::copy_logs::SkipResult;

/// The pending skip of each log.
pub(super) type PendingSkips = BTreeMap<LogNo, PendingSkip>;

/// A claim by one or more sources that a log's next records, up to `until` (exclusive), are trimmed.
#[derive(Debug, Default)]
pub(super) struct PendingSkip {
    until: u64,
    /// The sources that have paused the log until the rest is requested.
    pub(super) sources: BTreeSet<NodeId>,
}

impl Worker {
    /// On the source, handles a missing record that a follower needs: sends a skip if it is trimmed, and
    /// repairs it otherwise.
    pub(super) fn on_record_missing(
        &mut self,
        node: NodeId,
        stream: u64,
        log: LogNo,
        from: u64,
        orders: &OrderedRuns,
    ) {
        let to = self.catalog.trimmed_until(from, &orders.runs, &orders.discarded_runs);
        if to == from {
            self.repairer.in_background(log, from);
        } else if self.catalog.get(log).is_some() {
            self.send_skip(node, stream, log, from, to);
        }
    }

    /// On the follower, handles a skip from a source. The source sends no more of the log until it is
    /// requested.
    pub(super) fn on_skip(&mut self, node: NodeId, skip: LogSkip) -> Result<(), Malformed> {
        let name = convert::log_id(skip.log)?;
        let (from, to) = (convert::positive(skip.from, "skips.from")?, number(skip.to, "skips.to")?);
        let Some(log) = self.open_replicated_log(name, skip.predecessor) else {
            self.acknowledge_closed(node, name, to);
            return Ok(());
        };
        let accepted = self.catalog.log(log).accepted_end();
        if from <= accepted && accepted < to {
            let pending = self.replication.skips.entry(log).or_default();
            pending.until = pending.until.max(to);
            pending.sources.insert(node);
            self.loads.orders(log, accepted, LoadPurpose::Skip { until: pending.until });
        } else {
            self.replication
                .request(node, LogRequest { log: Some(name.into()), from: accepted, stop: false });
        }
        Ok(())
    }

    /// Skips up to `until`, as far as `orders` confirms that the records are trimmed.
    pub(super) fn apply_skip(&mut self, log: LogNo, until: u64, orders: &OrderedRuns) {
        let Some(state) = self.catalog.get(log) else { return };
        // Records that wait for payloads must be written first, because the durable part of a log has no
        // gaps. The skip is retried later.
        if self.awaits_payloads(log) {
            return;
        }
        let trimmed_end =
            self.catalog.trimmed_until(state.accepted_end(), &orders.runs, &orders.discarded_runs).min(until);
        if let Some(skipped) = self.catalog.skip(log, trimmed_end) {
            tracing::debug!(log = %self.catalog.log(log).log_id, ?skipped, "records are gone: they are passed over");
            self.metrics.skipped.inc_by(skipped.end - skipped.start);
            self.batcher.add_skipped(log, skipped.start, skipped.end);
        }
        self.resume_after_skip(log);
    }

    /// Applies a skip while a closed log is being copied, and returns the log's new state.
    pub(super) fn skip_in_copy(&mut self, log: LogNo, until: u64, orders: &OrderedRuns) -> SkipResult {
        self.apply_skip(log, until, orders);
        let accepted = self.catalog.get(log).map_or(until, LogState::accepted_end);
        SkipResult { accepted, awaits_payloads: self.awaits_payloads(log) }
    }

    /// Requests the rest of the log once the whole reported range has been skipped.
    fn resume_after_skip(&mut self, log: LogNo) {
        let state = self.catalog.log(log);
        let (name, accepted) = (state.log_id, state.accepted_end());
        let Entry::Occupied(skip) = self.replication.skips.entry(log) else { return };
        if accepted < skip.get().until {
            return;
        }
        let want = LogRequest { log: Some(name.into()), from: accepted, stop: false };
        for source in skip.remove().sources {
            self.replication.request(source, want);
        }
    }

    /// Retries pending skips, because the index may confirm them by now. Called once a second.
    pub(super) fn retry_skips(&mut self) {
        let skips: Vec<(LogNo, u64)> =
            self.replication.skips.iter().map(|(&log, skip)| (log, skip.until)).collect();
        for (log, until) in skips {
            match self.catalog.get(log).map(LogState::accepted_end) {
                Some(accepted) if accepted < until => {
                    self.loads.orders(log, accepted, LoadPurpose::Skip { until });
                }
                Some(_) => self.resume_after_skip(log),
                None => drop(self.replication.skips.remove(&log)),
            }
        }
    }
}
