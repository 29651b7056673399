//! Builds the messages to followers: new records first, then a bounded share of catch-up.

use std::time::Duration;

use trunkline_ordering::store::LogNo;
use trunkline_types::{Lane, NodeId};
use trunkline_wire::internal::{LogEnd, LogRecords, LogSkip, Record, ReplicateResponse};

use super::Follower;
use crate::convert;
use crate::worker::Worker;

/// The target size of the records in one message. A single larger record is sent alone.
const FRAME_BYTES: usize = 512 << 10;
/// The target size of one log's records before the next log gets a turn.
const TURN_BYTES: usize = 128 << 10;
/// Sending new records pauses while a follower has this many unacknowledged bytes.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The maximum number of announcements per message.
const ANNOUNCEMENTS_MAX: usize = 1_000;

impl Worker {
    /// Returns whether records for a follower are waiting for a tick.
    pub(in crate::worker) fn source_needs_tick(&self) -> bool {
        let waits = |follower: &Follower| !follower.fresh.is_empty() && !follower.urgent;
        self.followers.values().any(|follower| waits(follower) && !follower.tx.is_closed())
    }

    pub(in crate::worker) fn flush_followers(&mut self) {
        let nodes: Vec<NodeId> = self.followers.keys().copied().collect();
        let now = self.now();
        for node in nodes {
            while self.send_to_follower(node, now) {}
        }
    }

    /// Sends one message if one is due and the stream has capacity. Returns whether it did.
    fn send_to_follower(&mut self, node: NodeId, now: Duration) -> bool {
        let Some(follower) = self.followers.get(&node) else { return false };
        let may_send = follower.urgent || self.flush_timer.is_linger_over(now, follower.sent_at);
        let records = (may_send && !follower.fresh.is_empty())
            || !follower.catch_up_queue.is_empty()
            || follower.loaded.is_some();
        let due = follower.announcements.is_due() || records || !follower.skips.is_empty();
        if !follower.ready || !due || !follower.tx.has_capacity() {
            return false;
        }
        let mut frame = ReplicateResponse::default();
        self.put_announcements(node, &mut frame);
        let mut bytes = 0;
        while bytes < FRAME_BYTES && self.put_fresh(node, &mut frame, &mut bytes) {}
        while bytes < FRAME_BYTES && self.put_catch_up(node, &mut frame, &mut bytes) {}
        if let Some(follower) = self.followers.get_mut(&node) {
            frame.skips = std::mem::take(&mut follower.skips);
            // This batch has already lingered, so send the rest immediately.
            follower.urgent = !follower.fresh.is_empty();
        }
        if frame.records.is_empty() && frame.ends.is_empty() && frame.skips.is_empty() && !frame.announced {
            return false;
        }
        let Some(follower) = self.followers.get_mut(&node) else { return false };
        follower.sent_at = now;
        if !follower.is_local {
            self.metrics.wan_bytes.inc_by(bytes as u64);
        }
        self.metrics.replicated_out_bytes.inc_by(bytes as u64);
        follower.tx.send(frame);
        true
    }

    fn put_announcements(&mut self, node: NodeId, frame: &mut ReplicateResponse) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        let (logs, completes) = follower.announcements.take(ANNOUNCEMENTS_MAX);
        let end = |log| {
            let state = self.catalog.log(log);
            let (log, predecessor) = (Some(state.log_id.into()), convert::to_predecessor(state.predecessor));
            LogEnd { log, predecessor, end: state.durable_end() }
        };
        frame.ends = logs.into_iter().map(end).collect();
        frame.announced = completes;
    }

    /// Adds records of the next log in the fresh queue. Returns whether to continue.
    fn put_fresh(&mut self, node: NodeId, frame: &mut ReplicateResponse, bytes: &mut usize) -> bool {
        let Some(follower) = self.followers.get_mut(&node) else { return false };
        if follower.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return false;
        }
        let Some(log) = follower.fresh.pop_front() else { return false };
        let Some(next) = follower.next_to_send(log) else { return true };
        let records = self.recent_records(log, next);
        if records.is_empty() {
            // The records have left the cache, so read them from disk as catch-up.
            if let Some(follower) = self.followers.get_mut(&node) {
                follower.catch_up_queue.push_back(log);
            }
            return true;
        }
        *bytes += self.put_records(node, frame, log, records, false);
        true
    }

    /// Adds records of the next log in the catch-up queue, or starts reading them from disk. Returns whether
    /// to continue.
    fn put_catch_up(&mut self, node: NodeId, frame: &mut ReplicateResponse, bytes: &mut usize) -> bool {
        let Some(follower) = self.followers.get_mut(&node) else { return false };
        if follower.catch_up_bytes >= self.options.catch_up_bytes || follower.loading.is_some() {
            return false;
        }
        if let Some((log, from, records)) = follower.loaded.take() {
            match follower.next_to_send(log) {
                Some(next) if next == from => *bytes += self.put_records(node, frame, log, records, true),
                // The follower has requested another position in the meantime.
                Some(_) => follower.catch_up_queue.push_back(log),
                None => {}
            }
            return true;
        }
        let Some(log) = follower.catch_up_queue.pop_front() else { return false };
        let Some(next) = follower.next_to_send(log) else { return true };
        let records = self.recent_records(log, next);
        if !records.is_empty() {
            *bytes += self.put_records(node, frame, log, records, true);
            return true;
        }
        let Some(follower) = self.followers.get_mut(&node) else { return false };
        let (stream, durable) = (follower.stream, self.catalog.log(log).durable_end());
        if next < durable {
            follower.loading = Some(log);
            self.loads.records(node, stream, log, next, durable, TURN_BYTES);
            return false;
        }
        follower.unqueue(log);
        true
    }

    /// Returns about [`TURN_BYTES`] of cached records, starting at `next`.
    fn recent_records(&self, log: LogNo, next: u64) -> Vec<Record> {
        let accepted = self.catalog.log(log).accepted_end();
        let (mut records, mut bytes) = (Vec::new(), 0);
        for seq in next..accepted {
            let recent = self.recent.get(log, seq).or_else(|| self.large.record(log, seq));
            let Some(record) = recent.filter(|_| bytes < TURN_BYTES) else { break };
            bytes += record.body.len();
            records.push(record.clone());
        }
        records
    }

    fn put_records(
        &mut self,
        node: NodeId,
        frame: &mut ReplicateResponse,
        log: LogNo,
        records: Vec<Record>,
        catch_up: bool,
    ) -> usize {
        let now = self.now();
        let Some(follower) = self.followers.get_mut(&node) else { return 0 };
        let Some(send_state) = follower.logs.get_mut(&log) else { return 0 };
        let (from, end) = (send_state.next, send_state.next + records.len() as u64);
        (send_state.next, send_state.queued) = (end, false);
        let bytes: usize = records.iter().map(|record| record.body.len() + 64).sum();
        let state = self.catalog.log(log);
        // Lane 1 records do not count against the window, because the follower may wait minutes for their
        // payloads.
        if state.log_id.lane != Lane::LARGE {
            follower.sent(log, end, bytes, catch_up, now);
        }
        frame.records.push(LogRecords {
            log: Some(state.log_id.into()),
            predecessor: convert::to_predecessor(state.predecessor),
            from,
            records,
        });
        self.offer(node, log);
        bytes
    }

    /// Sends a skip for the trimmed records `from..to`, and pauses the log until the follower requests the
    /// rest.
    pub(in crate::worker) fn send_skip(&mut self, node: NodeId, stream: u64, log: LogNo, from: u64, to: u64) {
        let state = self.catalog.log(log);
        let skip = LogSkip {
            log: Some(state.log_id.into()),
            predecessor: convert::to_predecessor(state.predecessor),
            from,
            to,
        };
        let Some(follower) = self.followers.get_mut(&node).filter(|f| f.stream == stream) else { return };
        // Earlier records must be sent first. The trimmed range is then detected again.
        let Some(send_state) = follower.logs.get_mut(&log).filter(|send_state| send_state.next == from)
        else {
            return;
        };
        (send_state.next, send_state.awaits_skip) = (to, true);
        follower.skips.push(skip);
    }

    /// Handles records that were read from disk for a follower's catch-up. `records` is empty if the first
    /// one is unreadable.
    pub(in crate::worker) fn on_records_loaded(
        &mut self,
        node: NodeId,
        stream: u64,
        log: LogNo,
        from: u64,
        records: Vec<Record>,
    ) {
        let Some(follower) = self.followers.get_mut(&node).filter(|f| f.stream == stream) else { return };
        follower.loading = None;
        if records.is_empty() {
            // Unless the record is trimmed, the follower will switch to another source.
            follower.unqueue(log);
        } else {
            follower.loaded = Some((log, from, records));
        }
    }
}
