//! Serves reads from memory, and looks up records and logs for the RPC handlers.
//!
//! A read of a `Reads` stream is looked up only when it is ready and the stream has capacity for its result.
//! Until then only the request is kept, so the window bounds the memory that a slow reader can occupy.

mod disk_permits;
mod queue;
mod streams;
mod waiting;

use std::sync::Arc;

use tokio::sync::oneshot;
use trunkline_ordering::store::{LogNo, TopicIndex};
use trunkline_types::limits::{READ_BYTES_MAX, READ_MESSAGES_MAX};
use trunkline_types::{LogId, TopicId};
use trunkline_wire::Message as _;
use trunkline_wire::internal::{ReadRequest, ReadResponse, Record};
use trunkline_wire::v1::TopicOptions;

use super::Worker;
use crate::handle::{LogLocation, ReadLookup};
use crate::layout::PeerStore;
pub(crate) use disk_permits::DiskReadPermit;
pub(crate) use streams::Readers;

impl Worker {
    /// Returns a topic's lowest retained ID, or `None` if the topic is unknown or deleted.
    pub(super) fn earliest(&self, topic: TopicId) -> Option<u64> {
        self.catalog.topic(topic).filter(|topic| !topic.deleted).map(TopicIndex::earliest)
    }

    /// Returns the topic's `declared_lost_below` option, or 0 if the topic is unknown.
    pub(super) fn declared_lost_below(&self, topic: TopicId) -> u64 {
        let options =
            self.catalog.topic(topic).and_then(|topic| TopicOptions::decode(&topic.options[..]).ok());
        options.map_or(0, |options| options.declared_lost_below)
    }

    /// Looks up a read in memory, without waiting for new messages.
    pub(super) fn look_up_read(&self, request: &ReadRequest) -> ReadLookup {
        let id = TopicId(request.topic_id);
        let mut response = ReadResponse { first_id: request.from, earliest: 1, ..ReadResponse::default() };
        response.topic_deleted = self.catalog.is_deleted(id);
        let Some(topic) = self.catalog.topic(id) else {
            response.unknown_topic = !response.topic_deleted;
            return ReadLookup::Ready(response);
        };
        (response.watermark, response.indexed) = (topic.watermark(), topic.next_id() - 1);
        if response.topic_deleted {
            return ReadLookup::Ready(response);
        }
        // A `first_id` above the requested ID tells the caller that the IDs in between have expired.
        (response.earliest, response.first_id) = (topic.earliest(), request.from.max(topic.earliest()));
        let (messages, bytes_max) = read_limits(request);
        let mut bytes = 0;
        let mut next = response.first_id;
        while next <= topic.watermark() && response.records.len() < messages {
            let found = topic.find(next).and_then(|run| self.recent.get(run.log, run.seq_of(next)));
            let Some(record) = found else { break };
            bytes += record.body.len();
            if bytes > bytes_max && !response.records.is_empty() {
                break;
            }
            response.records.push(record.clone());
            next += 1;
        }
        if response.records.is_empty() && response.first_id <= topic.watermark() {
            self.metrics.cold_reads.inc();
            let runs = topic.runs_from(response.first_id, messages);
            return ReadLookup::Cold { response, runs };
        }
        self.metrics.reads.inc();
        ReadLookup::Ready(response)
    }

    /// Drops the topic's index runs whose records have left the cache. Called after an eviction, and when
    /// messages become readable, because those may have been evicted earlier.
    pub(super) fn forget_cold_runs(&mut self, topic: TopicId) {
        self.catalog.evict_cold_runs(topic, |log, seq| self.recent.get(log, seq).is_some());
    }

    /// Returns the addresses of a record's other replicas, nearest first, or `None` if the record was dropped
    /// here.
    pub(super) fn replicas(&self, log: &LogId, seq: u64) -> Option<Vec<Arc<str>>> {
        self.is_kept(log, seq).then(|| self.replica_addresses(log))
    }

    /// Returns the addresses of the other replicas of a log's bucket, nearest first.
    pub(super) fn replica_addresses(&self, log: &LogId) -> Vec<Arc<str>> {
        let shares = |peer: &&PeerStore| self.layout.is_replica(peer.node, log.bucket);
        let mut peers: Vec<_> = self.layout.peers.iter().filter(shares).collect();
        peers.sort_by_key(|peer| (!peer.is_local, peer.round_trip, peer.node));
        peers.into_iter().map(|peer| peer.address.clone()).collect()
    }

    /// Writes a repaired record, unless it has been dropped in the meantime.
    pub(super) fn rewrite(
        &mut self,
        log: LogId,
        (log_no, seq): (LogNo, u64),
        record: &Record,
        reply: oneshot::Sender<()>,
    ) {
        if self.is_kept(&log, seq) {
            self.batcher.rewrite(log_no, seq, record, (log, reply));
        }
    }

    /// Returns `false` if a formerly durable record was dropped because it lay beyond its log's end.
    pub(super) fn is_kept(&self, log: &LogId, seq: u64) -> bool {
        self.catalog.find_log(log).is_none_or(|log| seq < self.catalog.log(log).durable_end())
    }

    pub(super) fn locate(&self, name: &LogId) -> Option<LogLocation> {
        let log = self.catalog.find_log(name)?;
        let state = self.catalog.log(log);
        Some(LogLocation {
            log,
            durable: state.durable_end(),
            ordered: state.ordered_end(),
            closed: state.closed,
        })
    }
}

/// Returns the message and byte limits of a read. A requested limit of 0 selects the maximum. The first
/// message is returned regardless of its size.
pub(crate) fn read_limits(request: &ReadRequest) -> (usize, usize) {
    let messages = match usize::try_from(request.max_messages).unwrap_or(usize::MAX) {
        0 => READ_MESSAGES_MAX,
        messages => messages.min(READ_MESSAGES_MAX),
    };
    let bytes = match usize::try_from(request.max_bytes).unwrap_or(usize::MAX) {
        0 => READ_BYTES_MAX,
        bytes => bytes.min(READ_BYTES_MAX),
    };
    (messages, bytes)
}
