//! The worker's end of the `Append` streams: their unsent results, and the batches that they may no longer append.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use trunkline_types::Bucket;
use trunkline_wire::internal::{AppendResponse, AppendResult, append_result};

use super::stopped::{Flow, StoppedFlows};
use crate::error::StoreError;
use crate::layout::Layout;
use crate::mailbox::stream_queue::StreamTx;

/// The maximum number of unsent results per stream. A stream that exceeds it is closed.
const UNSENT_RESULTS_MAX: usize = 1 << 17;

/// Identifies a push (one batch or barrier) by its stream ID and its first tag in that stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PushId {
    pub(super) stream: u64,
    pub(super) tag: u64,
}

#[derive(Debug)]
struct AppendStream {
    tx: StreamTx<AppendResponse>,
    results: Vec<AppendResult>,
    /// For each bucket, the highest `push_stream` of which a record was rejected because this store was not a replica.
    /// Later records of that client stream would overtake the rejected one (I8).
    rejected: BTreeMap<Bucket, u64>,
    stopped: StoppedFlows,
    /// When the last message arrived. `None` until the caller has shown that it sends heartbeats.
    contact_at: Option<Duration>,
}

/// The open `Append` streams, by their IDs. Results for any other stream are dropped.
#[derive(Debug, Default)]
pub(super) struct OpenStreams {
    streams: BTreeMap<u64, AppendStream>,
    /// The highest ID of a stream that [`Self::fail_all`] has closed.
    failed_through: u64,
    /// Streams that have unsent results, or lack the count of foreign writes.
    due: BTreeSet<u64>,
}

impl OpenStreams {
    /// Adds a stream. `foreign_writes` is the current count of such writes.
    pub(super) fn open(&mut self, id: u64, tx: StreamTx<AppendResponse>, foreign_writes: u64) {
        let (results, rejected, stopped) = Default::default();
        self.streams.insert(id, AppendStream { tx, results, rejected, stopped, contact_at: None });
        if foreign_writes > 0 {
            self.due.insert(id);
        }
    }

    pub(super) fn is_open(&self, id: u64) -> bool {
        self.streams.contains_key(&id)
    }

    pub(super) fn on_heartbeat(&mut self, id: u64, now: Duration) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.contact_at = Some(now);
        }
    }

    pub(super) fn on_frame(&mut self, id: u64, now: Duration) {
        if let Some(at) = self.streams.get_mut(&id).and_then(|stream| stream.contact_at.as_mut()) {
            *at = now;
        }
    }

    pub(super) fn close(&mut self, id: u64) {
        self.streams.remove(&id);
    }

    /// Closes a stream whose caller sends heartbeats, and has sent nothing from the time `since` on.
    pub(super) fn close_if_silent(&mut self, id: u64, since: Duration) {
        if self.streams.get(&id).and_then(|stream| stream.contact_at).is_some_and(|at| at < since) {
            self.close(id);
        }
    }

    /// Removes the streams whose tasks have ended.
    pub(super) fn remove_closed(&mut self) {
        self.streams.retain(|_, stream| !stream.tx.is_closed());
    }

    /// Closes all streams, because records were withheld.
    pub(super) fn fail_all(&mut self) {
        self.failed_through = self.streams.keys().copied().fold(self.failed_through, u64::max);
        self.streams.clear();
    }

    /// Returns whether the queued batches of a stream must be dropped after [`Self::fail_all`].
    pub(super) fn has_failed(&self, id: u64) -> bool {
        id <= self.failed_through && !self.is_open(id)
    }

    /// Returns the stopped flows of a stream, or `None` if it is closed.
    pub(super) fn stopped(&mut self, id: u64) -> Option<&mut StoppedFlows> {
        self.streams.get_mut(&id).map(|stream| &mut stream.stopped)
    }

    /// Rejects the further batches of these flows, each of which comes with its stream.
    pub(super) fn stop_flows(&mut self, flows: Vec<(u64, Flow)>) {
        for (id, flow) in flows {
            if let Some(stopped) = self.stopped(id) {
                stopped.stop(flow);
            }
        }
    }

    /// Checks that this store has been a replica of `bucket` for all earlier records of a client stream.
    pub(super) fn check_push_stream(
        &mut self,
        layout: &Layout,
        id: u64,
        bucket: Bucket,
        push_stream: u64,
    ) -> Result<(), StoreError> {
        if push_stream == 0 {
            return Ok(());
        }
        // The rejections of a closed stream are forgotten, and its results are not sent.
        let rejected = &mut self.streams.get_mut(&id).ok_or(StoreError::SlowCaller)?.rejected;
        if !layout.is_replica(bucket) {
            let highest = rejected.entry(bucket).or_default();
            *highest = push_stream.max(*highest);
        }
        if rejected.get(&bucket).is_some_and(|highest| push_stream <= *highest) {
            return Err(StoreError::NotReplica);
        }
        Ok(())
    }

    /// Queues one result for the records at `offsets` of a push.
    pub(super) fn queue_result(&mut self, push: PushId, offsets: Range<u64>, kind: append_result::Kind) {
        let Some(stream) = self.streams.get_mut(&push.stream) else { return };
        let count =
            u32::try_from(offsets.end - offsets.start).expect("a batch counts its records in 32 bits");
        stream.results.push(AppendResult {
            tag: push.tag.wrapping_add(offsets.start),
            count,
            kind: Some(kind),
        });
        self.due.insert(push.stream);
    }

    /// Makes the next [`Self::flush`] send the count of foreign writes on all streams.
    pub(super) fn notify_all(&mut self) {
        self.due.extend(self.streams.keys());
    }

    /// Sends `response` ahead of the queued results, unless the stream is full.
    pub(super) fn try_send(&self, id: u64, response: AppendResponse) {
        if let Some(stream) = self.streams.get(&id).filter(|stream| stream.tx.has_capacity()) {
            stream.tx.send(response);
        }
    }

    /// Sends the queued results. Drops streams that are closed or too far behind.
    pub(super) fn flush(&mut self, foreign_writes: u64) {
        let Self { streams, due, .. } = self;
        due.retain(|id| {
            let Some(stream) = streams.get_mut(id) else { return false };
            if stream.tx.is_closed() || stream.results.len() > UNSENT_RESULTS_MAX {
                streams.remove(id);
                return false;
            }
            if !stream.tx.has_capacity() {
                return true;
            }
            let results = std::mem::take(&mut stream.results);
            stream.tx.send(AppendResponse { results, foreign_writes, ..AppendResponse::default() });
            false
        });
    }
}
