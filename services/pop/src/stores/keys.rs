//! Looks up a key in the partitions of a compacted topic, at several stores at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_cluster::peers::{Candidate, has_reached};
use trunkline_delivery::dispatcher::pack;
use trunkline_types::{MessageId, NodeId, Partition, TopicId};
use trunkline_wire::internal::store_service::FIND_KEY;
use trunkline_wire::internal::{FindKeyRequest, FoundKey, KeyPartition};

use super::batches::SharedResponse;
use super::memory::CachedMessage;
use super::{Form, ReadOutcome, ReadRange, StoreClient};
use crate::error::PopError;

/// The maximum number of partitions in one call.
const PARTITIONS_PER_CALL_MAX: usize = 64;
/// The maximum number of concurrent calls of one lookup to one store. Each response has up to about 1 MiB.
const CALLS_PER_STORE_MAX: usize = 4;
/// How long a store waits for its key index.
const INDEX_WAIT: Duration = Duration::from_secs(1);

/// The result of a lookup in some partitions.
#[derive(Default)]
pub(crate) struct KeyLookup {
    /// The key's current message. If several partitions have the key, the latest push time wins, and then the highest partition.
    newest: Option<(Partition, CachedMessage)>,
    /// For each partition that was searched, the ID below which the result reflects all messages.
    indexed_below: BTreeMap<u64, u64>,
    /// The cause of a failure that a retry cannot fix.
    error: Option<PopError>,
    /// A call has timed out, and the retry budget does not allow another.
    is_abandoned: bool,
}

impl KeyLookup {
    /// Returns whether the result reflects the wanted IDs of all `partitions`.
    pub(crate) fn covers(&self, partitions: &[KeyPartition]) -> bool {
        partitions.iter().all(|wanted| self.indexed_below.get(&wanted.topic_id) >= Some(&wanted.at_least))
    }

    /// Returns the key's newest message, which can be a tombstone.
    pub(crate) fn into_newest(self) -> Option<CachedMessage> {
        self.newest.map(|(_, message)| message)
    }

    fn add(&mut self, found: Option<(Partition, CachedMessage)>) {
        let found = found.filter(|(_, one)| !one.is_tombstone_copy());
        let both = self.newest.take().into_iter().chain(found);
        self.newest = both.max_by_key(|(partition, message)| (message.properties().push_time_ms, *partition));
    }
}

impl StoreClient {
    /// Searches all `partitions` for `key`. A partition whose store fails is searched at its next replica.
    ///
    /// # Errors
    /// If no replica could search one of them.
    pub(crate) async fn find_key(
        &self,
        key: &Bytes,
        partitions: &[KeyPartition],
        deadline: Instant,
    ) -> Result<KeyLookup, PopError> {
        let mut pending = Vec::from_iter(
            partitions.iter().map(|wanted| (*wanted, self.candidates(TopicId(wanted.topic_id)))),
        );
        let (mut total, mut rank) = (KeyLookup::default(), 0);
        while !pending.is_empty() {
            let mut by_store = BTreeMap::<NodeId, (Candidate, Vec<KeyPartition>)>::new();
            for (wanted, candidates) in &pending {
                let Some(store) = candidates.get(rank).filter(|_| Instant::now() < deadline) else {
                    return Err(total.error.unwrap_or(PopError::StoresUnreadable));
                };
                by_store.entry(store.node).or_insert_with(|| (store.clone(), Vec::new())).1.push(*wanted);
            }
            let mut calls = Vec::new();
            for (store, partitions) in by_store.values() {
                let share = partitions.len().div_ceil(CALLS_PER_STORE_MAX);
                for part in partitions.chunks(share.next_multiple_of(PARTITIONS_PER_CALL_MAX)) {
                    calls.push(self.find_key_at(store, key, part, deadline));
                }
            }
            for part in join_all(calls).await {
                if part.is_abandoned {
                    return Err(PopError::StoresUnreadable);
                }
                total.add(part.newest);
                total.indexed_below.extend(part.indexed_below);
                total.error = total.error.or(part.error);
            }
            pending.retain(|(wanted, _)| !total.indexed_below.contains_key(&wanted.topic_id));
            rank += 1;
        }
        Ok(total)
    }

    /// Searches as many of `partitions` as `store` can serve, with one call at a time.
    async fn find_key_at(
        &self,
        store: &Candidate,
        key: &Bytes,
        mut partitions: &[KeyPartition],
        deadline: Instant,
    ) -> KeyLookup {
        let mut lookup = KeyLookup::default();
        while !partitions.is_empty() {
            let asked = &partitions[..partitions.len().min(PARTITIONS_PER_CALL_MAX)];
            let envelope = Some(self.peers.ctx().envelope());
            let request = FindKeyRequest {
                envelope,
                key: key.clone(),
                partitions: asked.to_vec(),
                ..Default::default()
            };
            let (started_at, until) = (Instant::now(), deadline.min(self.failure_deadline() + INDEX_WAIT));
            let results = match self.peers.call(std::slice::from_ref(store), FIND_KEY, &request, until).await
            {
                Ok(response) if !response.results.is_empty() => response.results,
                Err(error) if error.code() == Code::DataLoss => {
                    return KeyLookup { error: Some(error.into()), ..lookup };
                }
                Err(_) if until < deadline && has_reached(until) => {
                    lookup.is_abandoned = !self.peers.may_repeat(store.node, FIND_KEY.path(), started_at);
                    break;
                }
                Ok(_) | Err(_) => break,
            };
            partitions = &partitions[results.len().min(asked.len())..];
            for (wanted, found) in asked.iter().zip(results) {
                let (topic, indexed_below) = (TopicId(wanted.topic_id), found.indexed_below);
                match self.open_found(store, topic, found).await {
                    Ok(message) if indexed_below >= wanted.at_least => {
                        lookup.add(message.map(|message| (topic.partition(), message)));
                        lookup.indexed_below.insert(topic.0, indexed_below);
                    }
                    Err(error @ PopError::Corrupt(_)) => lookup.error = Some(error),
                    Ok(_) | Err(_) => {}
                }
            }
        }
        self.count_if_remote(store);
        lookup
    }

    /// Verifies and returns the message that `store` has found, if there is one.
    async fn open_found(
        &self,
        store: &Candidate,
        topic: TopicId,
        found: FoundKey,
    ) -> Result<Option<CachedMessage>, PopError> {
        if found.message_id == 0 {
            return Ok(None);
        }
        let (from, response) =
            (MessageId(found.message_id), SharedResponse::new(found.read.unwrap_or_default(), 1));
        // A store of feature version 1 also finds the keys of redriven copies.
        let range = ReadRange {
            includes_redriven: true,
            ..ReadRange::one(topic, None, from, Duration::ZERO, Instant::now())
        };
        let mut outcome = self.decode(range, Form::Opened, &response, store);
        if matches!(&outcome, ReadOutcome::Batch(batch) if batch.has_unresolved_times) {
            let resolved =
                Box::pin(self.resolve_times(topic, response.response(), self.failure_deadline())).await?;
            outcome = self.decode(range, Form::Opened, &resolved, store);
        }
        match outcome {
            ReadOutcome::Batch(mut batch) if !batch.lost => {
                let message = batch.messages.pop().filter(|message| message.id() == from);
                message.map(Some).ok_or(PopError::StoresUnreadable)
            }
            ReadOutcome::Batch(_) | ReadOutcome::Corrupt(_) => {
                Err(PopError::Corrupt(pack(topic.partition(), from)))
            }
            _ => Err(PopError::StoresUnreadable),
        }
    }
}
