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
use trunkline_ordering::store::{self, Discarded, IndexRun, LogNo, RowWrite};
use trunkline_types::Bucket;

use crate::keys;
use crate::worker::Worker;
use fetch::{CopyPlan, CopySource, IndexPart, SourceSequences};

pub(crate) use fetch::IndexPart as CopiedPart;
pub(crate) use serve::{IndexSnapshot, serve};

/// The state of an incoming index copy for one ordering group.
#[derive(Debug, Default)]
pub(crate) struct IndexCopy {
    /// The minimum event index that a source must have applied. Older copies are rejected.
    event_index: u64,
    /// The event index in the marker row on disk.
    saved_index: u64,
    /// The ID of the stream that is being applied.
    stream: u64,
    /// Maps the stream's log numbers to this store's.
    numbers: BTreeMap<u32, LogNo>,
    copied: store::CopiedIndex,
    /// Ordered runs that pushes are waiting for. They are processed once the stream is complete.
    awaited: Vec<(LogNo, u64, Vec<OrderedRun>)>,
    group: u16,
}

impl Worker {
    /// Starts copying a group's index from the nearest stores, so that the events starting at `events_from`
    /// can be applied to it.
    pub(crate) fn begin_copy(&mut self, group: u16, events_from: u64) {
        if !self.diverged.contains(group) && self.sessions.begin_copying(group) {
            tracing::info!(
                group,
                events_from,
                "the voter no longer has the order events that this store needs; copying the index"
            );
            let event_index = events_from.saturating_sub(1);
            self.index_copies.insert(group, IndexCopy { event_index, group, ..IndexCopy::default() });
            self.fetch_index(group);
            self.release_readers(group);
        }
    }

    /// Restarts a copy that was interrupted by a restart. The rows on disk reflect events up to
    /// `saved_index`, so the new copy must not be older.
    pub(crate) fn resume_copy(&mut self, group: u16, saved_index: u64) {
        if self.sessions.begin_copying(group) {
            tracing::info!(group, "restarting an interrupted index copy");
            self.index_copies.insert(
                group,
                IndexCopy { event_index: saved_index, saved_index, group, ..IndexCopy::default() },
            );
            self.fetch_index(group);
        }
    }

    /// Restarts all copies after a layout change, because their buckets and sources may have changed.
    pub(crate) fn restart_copies(&mut self) {
        let groups: Vec<u16> = self.index_copies.keys().copied().collect();
        groups.into_iter().for_each(|group| self.fetch_index(group));
    }

    fn fetch_index(&mut self, group: u16) {
        let Some(copy) = self.index_copies.get(&group) else { return };
        let assigned = (0u16..)
            .zip(&self.layout.assigned)
            .filter(|(_, assigned)| **assigned)
            .map(|(bucket, _)| Bucket(bucket));
        let buckets: BTreeSet<Bucket> =
            assigned.filter(|bucket| self.catalog.group_of(*bucket) == group).collect();
        if buckets.is_empty() {
            self.index_copies.remove(&group); // The new map assigns none of the group's buckets here.
            self.outbound.index_copies.remove(&group);
            return;
        }
        let mut peers: Vec<_> = self.layout.peers.iter().collect();
        peers.sort_by_key(|peer| (!peer.is_local, peer.round_trip, peer.node));
        let source = |peer: &&crate::layout::PeerStore| CopySource {
            address: peer.address.clone(),
            buckets: buckets
                .iter()
                .copied()
                .filter(|bucket| self.layout.is_replica(peer.node, *bucket))
                .collect(),
        };
        let sources = peers.iter().map(source).collect();
        let plan = CopyPlan { group, event_index: copy.event_index, buckets, sources };
        let task = fetch::fetch(self.ctx.clone(), self.handle.clone(), plan);
        let guard = self.ctx.process.spawn("store-copy-index", task).abort_on_drop();
        self.outbound.index_copies.insert(group, guard);
    }

    /// Applies one message of a copy stream.
    pub(crate) fn on_copy_part(
        &mut self,
        group: u16,
        stream: u64,
        part: IndexPart,
        permit: OwnedSemaphorePermit,
    ) {
        if self.index_copies.get(&group).is_none_or(|copy| stream < copy.stream) {
            return; // The part belongs to an abandoned stream.
        }
        let Some(mut copy) = self.index_copies.remove(&group) else { return };
        if copy.stream != stream {
            copy = IndexCopy {
                event_index: copy.event_index,
                saved_index: copy.saved_index,
                stream,
                group,
                ..IndexCopy::default()
            };
        }
        copy.event_index = copy.event_index.max(part.event_index);
        let mut rows = Vec::new();
        if copy.saved_index < part.event_index {
            copy.saved_index = part.event_index;
            rows.push(RowWrite::Copying { group, upto: Some(part.event_index) });
        }
        let (done, mut settled) = (part.done, Vec::new());
        self.apply_part(&mut copy, part, &mut rows);
        if done {
            tracing::debug!(group, "the index was copied");
            // These runs are committed, so waiting pushes get their results immediately, as they do for order
            // events.
            for (log, from, runs) in std::mem::take(&mut copy.awaited) {
                self.on_records_ordered(log, from, &runs);
            }
            let copied = std::mem::take(&mut copy.copied);
            self.catalog.stage_copy(group, copied, &mut rows, &mut settled);
        }
        self.index_copies.insert(group, copy);
        self.apply_staged(rows, settled);
        self.batcher.hold_permit(permit);
    }

    fn apply_part(&mut self, copy: &mut IndexCopy, part: IndexPart, rows: &mut Vec<RowWrite>) {
        self.purges.on_copy_applied();
        copy.copied.incarnations_ended.extend(part.incarnations_ended);
        copy.copied.durable_everywhere = copy.copied.durable_everywhere.max(part.everywhere);
        copy.copied.event_index = part.event_index;
        // The copy replaces the producer state of these topics.
        rows.extend(part.topics.iter().map(|topic| RowWrite::ForgetProducers(topic.topic)));
        copy.copied.topics.extend(part.topics);
        for SourceSequences { topic, first, first_id, count } in part.sequences {
            rows.push(RowWrite::Sequences { topic, first, first_id, count });
            let sequences = copy.copied.producers.entry((topic, first.producer)).or_default();
            sequences.insert(first.sequence..first.sequence + count);
        }
        rows.extend(part.times.into_iter().map(|(topic, id, ms)| RowWrite::CommitTime { topic, id, ms }));
        for copied_log in part.logs {
            // A log that is already closed here is also ordered to its end here.
            if !self.catalog.is_closed(&copied_log.name) {
                let log = self.catalog.open_log(copied_log.name, copied_log.predecessor, rows);
                copy.numbers.insert(copied_log.stream_number, log);
                let (number, ordered) = (copied_log.number, copied_log.ordered);
                copy.copied.logs.push(store::CopiedLog { log, number, ordered });
            }
        }
        for ordered in part.ordered {
            let Some(&log) = copy.numbers.get(&ordered.stream_number) else { continue };
            let mut seq = ordered.from;
            // Delete the local rows first. If the source has merged its trimmed prefix, finer local rows
            // would otherwise remain and take precedence.
            let upto = seq + ordered.runs.iter().map(|run| run.count).sum::<u64>();
            self.batcher.edit_batch(|batch| {
                batch.delete_range(keys::ORDERS, keys::record_key(log, seq), keys::record_key(log, upto));
            });
            for &run in &ordered.runs {
                rows.push(RowWrite::Order { log, seq, run });
                // If the source gives no event index for a discarded run, it has already purged the run.
                // Index 0 lets this store purge it too, whether it has the records now or receives them
                // later.
                let already_purged = (run.first_id == 0).then_some(&0);
                if let Some(&index) = ordered.discarded_runs.get(&seq).or(already_purged) {
                    let discarded = Discarded { count: run.count, group: copy.group, index };
                    rows.push(RowWrite::Discarded { log, seq, discarded });
                }
                if run.first_id != 0 {
                    let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                    rows.push(RowWrite::Index { topic: run.topic, run: indexed });
                }
                seq += run.count;
            }
            if self.coordinator.waits_below(log, seq) {
                copy.awaited.push((log, ordered.from, ordered.runs));
            }
        }
    }

    /// Finishes the copy after all buckets have reached at least `event_index`. A new session then streams
    /// the events that follow.
    pub(crate) fn on_copy_ended(&mut self, group: u16, event_index: u64) {
        if self.index_copies.remove(&group).is_some() {
            let (mut rows, mut settled) = (Vec::new(), Vec::new());
            self.catalog.end_copy(group, event_index, &mut rows, &mut settled);
            self.apply_staged(rows, settled);
            self.outbound.index_copies.remove(&group);
            self.sessions.end_copying(group);
        }
    }
}
