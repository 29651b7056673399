//! Copies an ordering group's index from other stores, when this store is too far behind for the voters to
//! still have the order events that it needs.
//!
//! Each bucket is copied whole from one store and reflects all events that this source has applied. Some of
//! those events may be received again afterwards. Until every bucket has been copied, a marker row on disk
//! flags the index as incomplete, so that a restart repeats the copy.
//!
//! [`serve`] implements the source's side. [`fetch`] receives and validates the copy. This file applies it.

mod fetch;
mod serve;

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::OwnedSemaphorePermit;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{self, IndexRun, LogNo, Row, Void};
use trunkline_types::Bucket;

use crate::keys;
use crate::worker::Worker;
use fetch::{Part, SequencesThere, Source, Wanted};

pub(crate) use fetch::Part as CopiedPart;
pub(crate) use serve::{Snapshot, serve};

/// The state of an incoming index copy for one ordering group.
#[derive(Debug, Default)]
pub(crate) struct Copying {
    /// The minimum event index that a source must have applied. Older copies are rejected.
    facts_index: u64,
    /// The event index in the marker row on disk.
    noted: u64,
    /// The ID of the stream that is being applied.
    stream: u64,
    /// Maps the stream's log numbers to this store's.
    numbers: BTreeMap<u32, LogNo>,
    copied: store::Copied,
    /// Ordered runs that pushes are waiting for. They are processed once the stream is complete.
    awaited: Vec<(LogNo, u64, Vec<OrderedRun>)>,
    group: u16,
}

impl Worker {
    /// Starts copying a group's index from the nearest stores, so that the events starting at `events_from`
    /// can be applied to it.
    pub(crate) fn begin_copy(&mut self, group: u16, facts_from: u64) {
        if !self.diverged.contains(group) && self.sessions.begin_copying(group) {
            tracing::info!(group, facts_from, "the voter no longer has the order events that this store needs; copying the index");
            let facts_index = facts_from.saturating_sub(1);
            self.copying.insert(group, Copying { facts_index, group, ..Copying::default() });
            self.fetch_index(group);
            self.release_readers(group);
        }
    }

    /// Restarts a copy that was interrupted by a restart. The rows on disk reflect events up to
    /// `saved_index`, so the new copy must not be older.
    pub(crate) fn copy_again(&mut self, group: u16, noted: u64) {
        if self.sessions.begin_copying(group) {
            tracing::info!(group, "restarting an interrupted index copy");
            self.copying.insert(group, Copying { facts_index: noted, noted, group, ..Copying::default() });
            self.fetch_index(group);
        }
    }

    /// Restarts all copies after a layout change, because their buckets and sources may have changed.
    pub(crate) fn copies_from_others(&mut self) {
        let groups: Vec<u16> = self.copying.keys().copied().collect();
        groups.into_iter().for_each(|group| self.fetch_index(group));
    }

    fn fetch_index(&mut self, group: u16) {
        let Some(copying) = self.copying.get(&group) else { return };
        let held =
            (0u16..).zip(&self.layout.held).filter(|(_, held)| **held).map(|(bucket, _)| Bucket(bucket));
        let buckets: BTreeSet<Bucket> =
            held.filter(|bucket| self.catalog.group_of(*bucket) == group).collect();
        if buckets.is_empty() {
            self.copying.remove(&group); // The new map assigns none of the group's buckets here.
            self.dialed.copies.remove(&group);
            return;
        }
        let mut peers: Vec<_> = self.layout.peers.iter().collect();
        peers.sort_by_key(|peer| (!peer.near, peer.round_trip, peer.node));
        let source = |peer: &&crate::layout::PeerStore| Source {
            address: peer.address.clone(),
            holds: buckets.iter().copied().filter(|bucket| self.layout.shares(peer.node, *bucket)).collect(),
        };
        let sources = peers.iter().map(source).collect();
        let wanted = Wanted { group, facts_index: copying.facts_index, buckets, sources };
        let task = fetch::fetch(self.host.clone(), self.handle.clone(), wanted);
        let guard = self.host.process.spawn("store-copy-index", task).abort_on_drop();
        self.dialed.copies.insert(group, guard);
    }

    /// Applies one message of a copy stream.
    pub(crate) fn copy_part(&mut self, group: u16, stream: u64, part: Part, permit: OwnedSemaphorePermit) {
        if self.copying.get(&group).is_none_or(|copying| stream < copying.stream) {
            return; // The part belongs to an abandoned stream.
        }
        let Some(mut copying) = self.copying.remove(&group) else { return };
        if copying.stream != stream {
            copying = Copying {
                facts_index: copying.facts_index,
                noted: copying.noted,
                stream,
                group,
                ..Copying::default()
            };
        }
        copying.facts_index = copying.facts_index.max(part.facts_index);
        let mut rows = Vec::new();
        if copying.noted < part.facts_index {
            copying.noted = part.facts_index;
            rows.push(Row::Copying { group, upto: Some(part.facts_index) });
        }
        let (done, mut settled) = (part.done, Vec::new());
        self.take_part(&mut copying, part, &mut rows);
        if done {
            tracing::debug!(group, "the index was copied");
            // These runs are committed, so waiting pushes get their results immediately, as they do for order
            // events.
            for (log, from, runs) in std::mem::take(&mut copying.awaited) {
                self.own_log_ordered(log, from, &runs);
            }
            let copied = std::mem::take(&mut copying.copied);
            self.catalog.stage_copy(group, copied, &mut rows, &mut settled);
        }
        self.copying.insert(group, copying);
        self.take(rows, settled);
        self.commit.hold(permit);
    }

    fn take_part(&mut self, copying: &mut Copying, part: Part, rows: &mut Vec<Row>) {
        self.purges.copy_taken();
        copying.copied.boots_ended.extend(part.boots_ended);
        copying.copied.everywhere = copying.copied.everywhere.max(part.everywhere);
        copying.copied.facts_index = part.facts_index;
        // The copy replaces the producer state of these topics.
        rows.extend(part.topics.iter().map(|topic| Row::ForgetProducers(topic.topic)));
        copying.copied.topics.extend(part.topics);
        for SequencesThere { topic, first, first_id, count } in part.sequences {
            rows.push(Row::Sequences { topic, first, first_id, count });
            let known = copying.copied.producers.entry((topic, first.producer)).or_default();
            known.insert(first.sequence..first.sequence + count);
        }
        rows.extend(part.times.into_iter().map(|(topic, id, ms)| Row::Time { topic, id, ms }));
        for there in part.logs {
            // A log that is already closed here is also ordered to its end here.
            if !self.catalog.is_closed(&there.name) {
                let log = self.catalog.open_log(there.name, there.predecessor, rows);
                copying.numbers.insert(there.in_stream, log);
                let (number, ordered) = (there.number, there.ordered);
                copying.copied.logs.push(store::CopiedLog { log, number, ordered });
            }
        }
        for ordered in part.ordered {
            let Some(&log) = copying.numbers.get(&ordered.in_stream) else { continue };
            let mut seq = ordered.from;
            // Delete the local rows first. If the source has merged its trimmed prefix, finer local rows
            // would otherwise remain and take precedence.
            let upto = seq + ordered.runs.iter().map(|run| run.count).sum::<u64>();
            self.commit.purge(|batch| {
                batch.delete_range(keys::ORDERS, keys::place(log, seq), keys::place(log, upto));
            });
            for &run in &ordered.runs {
                rows.push(Row::Order { log, seq, run });
                // If the source gives no event index for a discarded run, it has already purged the run.
                // Index 0 lets this store purge it too, whether it has the records now or receives them
                // later.
                let gone = (run.first_id == 0).then_some(&0);
                if let Some(&index) = ordered.voids.get(&seq).or(gone) {
                    let void = Void { count: run.count, group: copying.group, index };
                    rows.push(Row::Void { log, seq, void });
                }
                if run.first_id != 0 {
                    let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                    rows.push(Row::Index { topic: run.topic, run: indexed });
                }
                seq += run.count;
            }
            if self.coordinator.waits_below(log, seq) {
                copying.awaited.push((log, ordered.from, ordered.runs));
            }
        }
    }

    /// Finishes the copy after all buckets have reached at least `event_index`. A new session then streams
    /// the events that follow.
    pub(crate) fn copy_ended(&mut self, group: u16, facts_index: u64) {
        if self.copying.remove(&group).is_some() {
            let (mut rows, mut settled) = (Vec::new(), Vec::new());
            self.catalog.end_copy(group, facts_index, &mut rows, &mut settled);
            self.take(rows, settled);
            self.dialed.copies.remove(&group);
            self.sessions.end_copying(group);
        }
    }
}
