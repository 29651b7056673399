//! Skips records that were trimmed before they were replicated.
//!
//! A source reports the trimmed range, and the follower skips it only as far as its own index confirms the
//! trim. It checks the rest again every second.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use trunkline_ordering::store::{Log, LogNo};
use trunkline_types::NodeId;
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{LogSkip, Want};

use super::Worker;
use super::load::{Orders, OrdersFor};
use crate::convert;
use crate::copy_logs::Passed;

/// The pending skip of each log.
pub(super) type Skips = BTreeMap<LogNo, Skip>;

/// A claim by one or more sources that a log's next records, up to `until` (exclusive), are trimmed.
#[derive(Debug, Default)]
pub(super) struct Skip {
    until: u64,
    /// The sources that have paused the log until the rest is requested.
    pub(super) said_by: BTreeSet<NodeId>,
}

impl Worker {
    /// On the source, handles a missing record that a follower needs: sends a skip if it is trimmed, and
    /// repairs it otherwise.
    pub(super) fn serve_what_is_gone(
        &mut self,
        node: NodeId,
        stream: u64,
        log: LogNo,
        from: u64,
        orders: &Orders,
    ) {
        let to = self.catalog.gone_until(from, &orders.runs, &orders.voids);
        if to == from {
            self.repairs.in_background(log, from);
        } else if self.catalog.get(log).is_some() {
            self.say_gone(node, stream, log, from, to);
        }
    }

    /// On the follower, handles a skip from a source. The source sends no more of the log until it is
    /// requested.
    pub(super) fn take_skip(&mut self, node: NodeId, skip: LogSkip) -> Result<(), Malformed> {
        let name = convert::log_name(skip.log)?;
        let (from, to) = (convert::place(skip.from, "skips.from")?, number(skip.to, "skips.to")?);
        let Some(log) = self.known_log(name, skip.predecessor) else {
            self.acknowledge_closed(node, name, to);
            return Ok(());
        };
        let accepted = self.catalog.log(log).accepted();
        if from <= accepted && accepted < to {
            let known = self.following.skips.entry(log).or_default();
            known.until = known.until.max(to);
            known.said_by.insert(node);
            self.loads.orders(log, accepted, OrdersFor::Skip { until: known.until });
        } else {
            self.following.want(node, Want { log: Some(name.into()), from: accepted, stop: false });
        }
        Ok(())
    }

    /// Skips up to `until`, as far as `orders` confirms that the records are trimmed.
    pub(super) fn skip(&mut self, log: LogNo, until: u64, orders: &Orders) {
        let Some(known) = self.catalog.get(log) else { return };
        // Records that wait for payloads must be written first, because the durable part of a log has no
        // gaps. The skip is retried later.
        if self.awaits_payloads(log) {
            return;
        }
        let gone = self.catalog.gone_until(known.accepted(), &orders.runs, &orders.voids).min(until);
        if let Some(skipped) = self.catalog.skip(log, gone) {
            tracing::debug!(log = %self.catalog.log(log).name, ?skipped, "records are gone: they are passed over");
            self.metrics.skipped.inc_by(skipped.end - skipped.start);
            self.commit.skipped(log, skipped.start, skipped.end);
        }
        self.go_on_behind(log);
    }

    /// Applies a skip while a closed log is being copied, and returns the log's new state.
    pub(super) fn pass_over_in_copy(&mut self, log: LogNo, until: u64, orders: &Orders) -> Passed {
        self.skip(log, until, orders);
        let accepted = self.catalog.get(log).map_or(until, Log::accepted);
        Passed { accepted, awaits_payloads: self.awaits_payloads(log) }
    }

    /// Requests the rest of the log once the whole reported range has been skipped.
    fn go_on_behind(&mut self, log: LogNo) {
        let known = self.catalog.log(log);
        let (name, accepted) = (known.name, known.accepted());
        let Entry::Occupied(skip) = self.following.skips.entry(log) else { return };
        if accepted < skip.get().until {
            return;
        }
        let want = Want { log: Some(name.into()), from: accepted, stop: false };
        for holder in skip.remove().said_by {
            self.following.want(holder, want);
        }
    }

    /// Retries pending skips, because the index may confirm them by now. Called once a second.
    pub(super) fn skips_again(&mut self) {
        let skips: Vec<(LogNo, u64)> =
            self.following.skips.iter().map(|(&log, skip)| (log, skip.until)).collect();
        for (log, until) in skips {
            match self.catalog.get(log).map(Log::accepted) {
                Some(accepted) if accepted < until => {
                    self.loads.orders(log, accepted, OrdersFor::Skip { until });
                }
                Some(_) => self.go_on_behind(log),
                None => drop(self.following.skips.remove(&log)),
            }
        }
    }
}
