//! What pop servers ask: messages from an ID on, from memory where they are fresh; where a record is.
//!
//! Reads of a Reads stream are looked up only when they can be answered and there is room for the answer: until then a
//! read is no more than its question, so what a slow reader can hold of this store's memory is bounded by its window.

mod queue;
mod streams;
mod turns;
mod waiting;

use std::sync::Arc;

use tokio::sync::oneshot;
use trunkline_ordering::store::{LogNo, Topic};
use trunkline_types::limits::{READ_BYTES_MAX, READ_MESSAGES_MAX};
use trunkline_types::{LogName, TopicId};
use trunkline_wire::Message as _;
use trunkline_wire::internal::{ReadRequest, ReadResponse, Record};
use trunkline_wire::v1::TopicOptions;

use super::Worker;
use crate::handle::{Location, ReadAnswer};
use crate::layout::PeerStore;
pub(crate) use streams::Readers;
pub(crate) use turns::Turn;

impl Worker {
    /// The first ID of a topic that is still there; `None` where the topic is not.
    pub(super) fn earliest(&self, topic: TopicId) -> Option<u64> {
        self.catalog.topic(topic).filter(|topic| !topic.deleted).map(Topic::earliest)
    }

    /// As the topic's options say; 0 where the topic is not.
    pub(super) fn declared_lost_below(&self, topic: TopicId) -> u64 {
        let options =
            self.catalog.topic(topic).and_then(|topic| TopicOptions::decode(&topic.options[..]).ok());
        options.map_or(0, |options| options.declared_lost_below)
    }

    /// What there is, now.
    pub(super) fn answer_read(&self, request: &ReadRequest) -> ReadAnswer {
        let id = TopicId(request.topic_id);
        let mut response = ReadResponse { first_id: request.from, earliest: 1, ..ReadResponse::default() };
        response.topic_deleted = self.catalog.is_deleted(id);
        let Some(topic) = self.catalog.topic(id) else {
            response.unknown_topic = !response.topic_deleted;
            return ReadAnswer::Ready(response);
        };
        (response.watermark, response.indexed) = (topic.watermark(), topic.next() - 1);
        if response.topic_deleted {
            return ReadAnswer::Ready(response);
        }
        // What is expired is said so by where the answer begins.
        (response.earliest, response.first_id) = (topic.earliest(), request.from.max(topic.earliest()));
        let (messages, bytes_max) = bounds(request);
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
            return ReadAnswer::Cold { found: response, runs };
        }
        self.metrics.reads.inc();
        ReadAnswer::Ready(response)
    }

    /// The index in memory reaches as far back as the records there. Due when some of a topic leave, and when some
    /// become readable, which may have left before.
    pub(super) fn forget_cold_runs(&mut self, topic: TopicId) {
        self.catalog.forget_cold_runs(topic, |log, seq| self.recent.get(log, seq).is_some());
    }

    /// Who else may have a record, the nearest first; `None` if it was dropped here.
    pub(super) fn replicas(&self, log: &LogName, seq: u64) -> Option<Vec<Arc<str>>> {
        self.is_kept(log, seq).then(|| self.addresses(log))
    }

    /// The other replicas of a log's bucket, the nearest first.
    pub(super) fn addresses(&self, log: &LogName) -> Vec<Arc<str>> {
        let shares = |peer: &&PeerStore| self.layout.shares(peer.node, log.bucket);
        let mut peers: Vec<_> = self.layout.peers.iter().filter(shares).collect();
        peers.sort_by_key(|peer| (!peer.near, peer.round_trip, peer.node));
        peers.into_iter().map(|peer| peer.address.clone()).collect()
    }

    /// Writes a record again, unless it was dropped meanwhile.
    pub(super) fn rewrite(
        &mut self,
        log: LogName,
        (no, seq): (LogNo, u64),
        record: &Record,
        reply: oneshot::Sender<()>,
    ) {
        if self.is_kept(&log, seq) {
            self.commit.rewrite(no, seq, record, (log, reply));
        }
    }

    /// A record that was on disk here was not dropped: that happens only to what lies beyond a log's end.
    pub(super) fn is_kept(&self, log: &LogName, seq: u64) -> bool {
        self.catalog.find_log(log).is_none_or(|log| seq < self.catalog.log(log).durable())
    }

    pub(super) fn locate(&self, name: &LogName) -> Option<Location> {
        let log = self.catalog.find_log(name)?;
        let known = self.catalog.log(log);
        Some(Location { log, durable: known.durable(), ordered: known.ordered(), closed: known.closed })
    }
}

/// The messages and bytes that a read may answer with, 0 being the maximum; at least one message comes, whatever its size.
pub(crate) fn bounds(request: &ReadRequest) -> (usize, usize) {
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
