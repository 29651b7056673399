//! A fake message-id service: one in-memory orderer that serves the sessions of all voters.

mod compactions;
mod ordering;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use trunkline_api::v1::{Topic, TopicOptions, TopicRestore};
use trunkline_rpc::Router;
use trunkline_types::compaction::Compaction;
use trunkline_types::{Bucket, ClusterMap, LogId, NodeId, ProducerId, ProducerSeq, TopicId, TopicName};
use trunkline_wire::internal::{
    Compacted, DurableEverywhere, EntryEvents, GetReleasesResponse, LogClosed, Predecessor,
    ProducersForgotten, StoreProgress, TopicConfigured, TopicCreated, TopicDeleted, TopicProgress, Trimmed,
    order_event, order_service,
};

#[derive(Debug, Default)]
struct Log {
    number: u32,
    ordered: u64,
    predecessor: Option<Predecessor>,
    durable_ends: BTreeMap<NodeId, u64>,
    /// The topic, deduplication key and `seen_below` of each record, by sequence.
    records: BTreeMap<u64, (u64, Option<ProducerSeq>, u64)>,
}

#[derive(Debug, Default)]
struct Group {
    events: Vec<EntryEvents>,
    /// Events below this index are no longer retained.
    kept_from: u64,
    logs: BTreeMap<LogId, Log>,
    next_id: BTreeMap<u64, u64>,
    /// The highest ID of each topic and log number.
    last_ids: BTreeMap<(u64, u32), u64>,
    /// The topics and deduplication keys that have IDs.
    producer_seq: BTreeSet<(u64, ProducerSeq)>,
    counter: u64,
    numbers: u32,
    /// The bucket of each log number.
    buckets: BTreeMap<u32, Bucket>,
    /// The map version of the latest cutover.
    cutover: u64,
    closed: BTreeSet<LogId>,
    progress: BTreeMap<NodeId, StoreProgress>,
    /// For each node, the counter below which its incarnations have ended, and the index of that event.
    ended: BTreeMap<NodeId, (u32, u64)>,
    deleted: BTreeSet<u64>,
}

#[derive(Debug)]
struct State {
    map: ClusterMap,
    groups: BTreeMap<u16, Group>,
    sessions: u64,
    paused: bool,
    closing: bool,
    /// Sent as the running hash at every index.
    hash: u64,
    topic_progress: BTreeMap<(NodeId, u64), TopicProgress>,
    compactions: BTreeMap<TopicId, compactions::Compactions>,
}

/// The fake ordering service. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Orderer {
    state: Arc<Mutex<State>>,
    changed: watch::Sender<u64>,
}

impl Orderer {
    pub(crate) fn new(map: &ClusterMap) -> Self {
        let state = State {
            map: map.clone(),
            groups: BTreeMap::new(),
            sessions: 0,
            paused: false,
            closing: false,
            hash: 1,
            topic_progress: BTreeMap::new(),
            compactions: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), changed: watch::channel(0).0 }
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let result = act(&mut self.state.lock().unwrap());
        self.changed.send_modify(|version| *version += 1);
        result
    }

    /// Sets the running hash, which starts as 1. With 0, it behaves like a voter that no longer has the hashes.
    pub(crate) fn set_hash(&self, hash: u64) {
        self.with(|state| state.hash = hash);
    }

    pub(crate) fn create_topic(&self, name: &str) -> TopicId {
        self.create_with(name, None)
    }

    /// Creates a topic for a restore of the IDs from `first_id` up to and including `last_id`.
    pub(crate) fn restore_topic(&self, name: &str, first_id: u64, last_id: u64) -> TopicId {
        let restore = Some(TopicRestore { first_id, last_id, ..TopicRestore::default() });
        self.create_with(name, Some(TopicOptions { restore, ..TopicOptions::default() }))
    }

    /// Makes records with this key duplicates, without an event.
    pub(crate) fn restore_key(&self, topic: TopicId, key: ProducerSeq) {
        self.with(|state| {
            let group = state.map.ordering_group(topic.bucket()).number;
            state.groups.entry(group).or_default().producer_seq.insert((topic.0, key));
        });
    }

    pub(crate) fn create_with(&self, name: &str, options: Option<TopicOptions>) -> TopicId {
        let name = TopicName::new(name).unwrap();
        self.with(|state| {
            let bucket = name.bucket(state.map.buckets);
            let group = state.groups.entry(state.map.ordering_group(bucket).number).or_default();
            group.counter += 1;
            let id = TopicId::new(group.counter, bucket);
            group.next_id.extend(options.as_ref().map(|options| (id.0, options.first_id().0)));
            let topic = Topic { name: name.to_string(), topic_id: id.0, options };
            group.emit(vec![order_event::Kind::TopicCreated(TopicCreated { topic: Some(topic) })]);
            id
        })
    }

    /// Creates the delay log of `topic`, and returns its ID.
    pub(crate) fn create_delay_log(&self, topic: TopicId) -> TopicId {
        let log = Topic { topic_id: topic.delay_log().0, ..Topic::default() };
        self.emit_for_topic(topic, order_event::Kind::TopicCreated(TopicCreated { topic: Some(log) }));
        topic.delay_log()
    }

    /// Creates the compacted log of `topic`.
    pub(crate) fn create_compacted_log(&self, topic: TopicId) {
        let log = Topic { topic_id: topic.compacted_log().0, ..Topic::default() };
        self.emit_for_topic(topic, order_event::Kind::TopicCreated(TopicCreated { topic: Some(log) }));
    }

    /// Replaces the topic's compaction, and trims both of its logs.
    pub(crate) fn set_compaction(&self, topic: TopicId, compaction: Compaction) {
        let compacted = Compacted { topic_id: topic.0, compaction: Some(compaction.into()) };
        let events = vec![
            order_event::Kind::Compacted(compacted),
            order_event::Kind::Trimmed(Trimmed { topic_id: topic.0, below: compaction.below.0 }),
            order_event::Kind::Trimmed(Trimmed {
                topic_id: topic.compacted_log().0,
                below: compaction.first_position.0,
            }),
        ];
        self.with(|state| {
            let group = state.map.ordering_group(topic.bucket()).number;
            state.groups.entry(group).or_default().emit(events);
        });
    }

    /// Creates a topic in the bucket of `other`, so that the two share origin logs. Its name starts with `prefix`.
    pub(crate) fn create_topic_beside(&self, prefix: &str, other: TopicId) -> TopicId {
        let buckets = self.with(|state| state.map.buckets);
        let mut names = (0..u32::MAX).map(|n| format!("{prefix}-{n}"));
        let name = names.find(|name| TopicName::new(name).unwrap().bucket(buckets) == other.bucket());
        self.create_topic(&name.unwrap())
    }

    fn emit_for_topic(&self, topic: TopicId, kind: order_event::Kind) -> u64 {
        self.with(|state| {
            let group = state.map.ordering_group(topic.bucket()).number;
            let group = state.groups.entry(group).or_default();
            group.emit(vec![kind]);
            group.events.len() as u64
        })
    }

    /// Trims the topic's messages below the ID `below`.
    pub(crate) fn trim(&self, topic: TopicId, below: u64) {
        self.emit_for_topic(topic, order_event::Kind::Trimmed(Trimmed { topic_id: topic.0, below }));
    }

    /// Deletes the topic and returns the index of that event. Its records get no IDs from then on.
    pub(crate) fn delete_topic(&self, topic: TopicId) -> u64 {
        self.with(|state| {
            let group = state.map.ordering_group(topic.bucket()).number;
            state.groups.entry(group).or_default().deleted.insert(topic.0);
        });
        self.emit_for_topic(topic, order_event::Kind::TopicDeleted(TopicDeleted { topic_id: topic.0 }))
    }

    /// Announces that every datacenter has the events of the topic's group up to `index` on disk.
    pub(crate) fn everywhere(&self, topic: TopicId, index: u64) {
        self.emit_for_topic(topic, order_event::Kind::DurableEverywhere(DurableEverywhere { index }));
    }

    /// Sets the topic's retention size limit.
    pub(crate) fn limit_bytes(&self, topic: TopicId, retention_bytes: u64) {
        self.configure(topic, TopicOptions { retention_bytes, ..TopicOptions::default() });
    }

    pub(crate) fn configure(&self, topic: TopicId, options: TopicOptions) {
        let configured = TopicConfigured { topic_id: topic.0, options: Some(options) };
        self.emit_for_topic(topic, order_event::Kind::TopicConfigured(configured));
    }

    /// Returns a store's last reported progress for a topic.
    pub(crate) fn topic_progress(&self, store: NodeId, topic: TopicId) -> Option<TopicProgress> {
        self.with(|state| state.topic_progress.get(&(store, topic.0)).copied())
    }

    /// Pauses or resumes ordering.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.with(|state| {
            state.paused = paused;
            state.order_all();
        });
    }

    /// Drops all events, so that a store that lacks them must copy the index.
    pub(crate) fn drop_events(&self) {
        self.with(|state| {
            for group in state.groups.values_mut() {
                group.kept_from = group.events.len() as u64 + 1;
            }
        });
    }

    /// Restores all events, like a lagging voter that has not dropped them yet.
    pub(crate) fn restore_events(&self) {
        self.with(|state| state.groups.values_mut().for_each(|group| group.kept_from = 0));
    }

    /// Drops the events that stores in two datacenters have on disk.
    pub(crate) fn drop_replicated_events(&self) {
        self.with(|state| {
            for group in state.groups.values_mut() {
                let mut ends: Vec<u64> = state
                    .map
                    .datacenters
                    .iter()
                    .map(|datacenter| {
                        let is_in_datacenter = |node: &NodeId| {
                            state.map.node(*node).is_some_and(|node| node.datacenter == datacenter.name)
                        };
                        let reported = group.progress.iter().filter(|(node, _)| is_in_datacenter(node));
                        reported.map(|(_, report)| report.event_index).max().unwrap_or(0)
                    })
                    .collect();
                ends.sort_unstable_by_key(|end| std::cmp::Reverse(*end));
                group.kept_from = group.kept_from.max(ends[1] + 1);
            }
        });
    }

    /// Forgets a producer's deduplication keys in a topic.
    pub(crate) fn forget_producer(&self, topic: TopicId, producer: ProducerId) {
        self.with(|state| {
            let group = state.groups.get_mut(&state.map.ordering_group(topic.bucket()).number).unwrap();
            group.producer_seq.retain(|(id, key)| *id != topic.0 || key.producer != producer);
            let producer_ids = vec![producer.0.to_vec().into()];
            let forgotten = ProducersForgotten { topic_id: topic.0, producer_ids };
            group.emit(vec![order_event::Kind::ProducersForgotten(forgotten)]);
        });
    }

    /// Closes every log at its ordered end.
    pub(crate) fn close_all(&self) {
        self.with(|state| {
            for group in state.groups.values_mut() {
                let closed: Vec<_> = group.logs.values().map(|log| (log.number, log.ordered)).collect();
                group.closed.extend(std::mem::take(&mut group.logs).into_keys());
                for (number, end) in closed {
                    group.emit(vec![order_event::Kind::LogClosed(LogClosed { number, end })]);
                }
            }
        });
    }

    /// Adopts a new map, and commits its cutover in every group.
    pub(crate) fn set_map(&self, map: &ClusterMap) {
        self.with(|state| {
            state.map = map.clone();
            for group in 0..map.ordering_groups {
                state.groups.entry(group).or_default().cutover(map);
            }
            state.order_all();
        });
    }

    /// From now on, closes each ended log once every replica reports exactly its ordered records.
    pub(crate) fn close_ended(&self) {
        self.with(|state| state.closing = true);
    }

    /// Returns the number of closed logs.
    pub(crate) fn closed(&self) -> usize {
        self.with(|state| state.groups.values().map(|group| group.closed.len()).sum())
    }

    /// Returns the IDs and ordered ends of the open logs.
    pub(crate) fn logs(&self) -> Vec<(LogId, u64)> {
        self.with(|state| {
            let logs = state.groups.values().flat_map(|group| group.logs.iter());
            logs.map(|(name, log)| (*name, log.ordered)).collect()
        })
    }

    /// Returns a store's last progress report for each group.
    pub(crate) fn progress_reports(&self, store: NodeId) -> Vec<StoreProgress> {
        self.with(|state| {
            state.groups.values().filter_map(|group| group.progress.get(&store).cloned()).collect()
        })
    }

    pub(crate) fn router(&self) -> Router {
        let (orderer, compacting) = (self.clone(), self.clone());
        // No delayed message is ever released.
        let releases = Router::new()
            .unary(order_service::GET_RELEASES, |_, _| async { Ok(GetReleasesResponse::default()) });
        let unary = releases.unary(order_service::COMPACT, move |_, request| {
            std::future::ready(Ok(compacting.compact(&request)))
        });
        unary.streaming(order_service::SESSION, move |_, requests, responses| {
            orderer.clone().session(requests, responses)
        })
    }
}
