//! A fake message-id service: one in-memory orderer that serves the sessions of all voters.

mod ordering;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use trunkline_ports::Router;
use trunkline_types::{ClusterMap, LogName, NodeId, Produced, ProducerId, TopicId, TopicName};
use trunkline_wire::internal::{
    FactsAt, Held, KnownEverywhere, LogClosed, Predecessor, ProducersForgotten, TopicConfigured,
    TopicCreated, TopicDeleted, TopicHeld, Trimmed, fact, order_service,
};
use trunkline_wire::v1::{Topic, TopicOptions};

#[derive(Debug, Default)]
struct Log {
    number: u32,
    ordered: u64,
    predecessor: Option<Predecessor>,
    held: BTreeMap<NodeId, u64>,
    /// The topic and deduplication key of each record, by sequence.
    kinds: BTreeMap<u64, (u64, Option<Produced>)>,
}

#[derive(Debug, Default)]
struct Group {
    facts: Vec<FactsAt>,
    /// Events below this index are no longer retained.
    kept_from: u64,
    logs: BTreeMap<LogName, Log>,
    next_id: BTreeMap<u64, u64>,
    /// The topics and deduplication keys that have IDs.
    produced: BTreeSet<(u64, Produced)>,
    counter: u64,
    numbers: u32,
    closed: BTreeSet<LogName>,
    helds: BTreeMap<NodeId, Held>,
    /// For each node, the counter below which its incarnations have ended, and the index of that event.
    ended: BTreeMap<NodeId, (u32, u64)>,
    deleted: BTreeSet<u64>,
}

#[derive(Debug)]
struct State {
    map: ClusterMap,
    groups: BTreeMap<u16, Group>,
    sessions: u64,
    stopped: bool,
    closing: bool,
    /// Sent as the running hash at every index.
    hash: u64,
    topics_held: BTreeMap<(NodeId, u64), TopicHeld>,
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
            stopped: false,
            closing: false,
            hash: 1,
            topics_held: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), changed: watch::channel(0).0 }
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let answer = act(&mut self.state.lock().unwrap());
        self.changed.send_modify(|version| *version += 1);
        answer
    }

    /// Sets the running hash, which starts as 1. With 0, it behaves like a voter that no longer has the hashes.
    pub(crate) fn set_hash(&self, hash: u64) {
        self.with(|state| state.hash = hash);
    }

    pub(crate) fn create_topic(&self, name: &str) -> TopicId {
        let name = TopicName::new(name).unwrap();
        self.with(|state| {
            let bucket = name.bucket(state.map.buckets);
            let group = state.groups.entry(state.map.ordering_group(bucket).number).or_default();
            group.counter += 1;
            let id = TopicId::new(group.counter, bucket);
            let topic = Topic { name: name.to_string(), topic_id: id.0, options: None };
            group.tell(vec![fact::What::TopicCreated(TopicCreated { topic: Some(topic) })]);
            id
        })
    }

    fn group_tells(&self, topic: TopicId, what: fact::What) -> u64 {
        self.with(|state| {
            let group = state.map.ordering_group(topic.bucket()).number;
            let group = state.groups.entry(group).or_default();
            group.tell(vec![what]);
            group.facts.len() as u64
        })
    }

    /// Trims the topic's messages below the ID `below`.
    pub(crate) fn trim(&self, topic: TopicId, below: u64) {
        self.group_tells(topic, fact::What::Trimmed(Trimmed { topic_id: topic.0, below }));
    }

    /// Deletes the topic and returns the index of that event. Its records get no IDs from then on.
    pub(crate) fn delete_topic(&self, topic: TopicId) -> u64 {
        self.with(|state| {
            let group = state.map.ordering_group(topic.bucket()).number;
            state.groups.entry(group).or_default().deleted.insert(topic.0);
        });
        self.group_tells(topic, fact::What::TopicDeleted(TopicDeleted { topic_id: topic.0 }))
    }

    /// Announces that every datacenter has the events of the topic's group up to `index` on disk.
    pub(crate) fn everywhere(&self, topic: TopicId, index: u64) {
        self.group_tells(topic, fact::What::Everywhere(KnownEverywhere { index }));
    }

    /// Sets the topic's retention size limit.
    pub(crate) fn limit_bytes(&self, topic: TopicId, retention_bytes: u64) {
        self.configure(topic, TopicOptions { retention_bytes, ..TopicOptions::default() });
    }

    pub(crate) fn configure(&self, topic: TopicId, options: TopicOptions) {
        let configured = TopicConfigured { topic_id: topic.0, options: Some(options) };
        self.group_tells(topic, fact::What::TopicConfigured(configured));
    }

    /// Returns a store's last reported progress for a topic.
    pub(crate) fn topic_held(&self, store: NodeId, topic: TopicId) -> Option<TopicHeld> {
        self.with(|state| state.topics_held.get(&(store, topic.0)).copied())
    }

    /// Pauses or resumes ordering.
    pub(crate) fn stop(&self, stopped: bool) {
        self.with(|state| {
            state.stopped = stopped;
            state.order_all();
        });
    }

    /// Drops all events, so that a store that lacks them must copy the index.
    pub(crate) fn forget_facts(&self) {
        self.with(|state| {
            for group in state.groups.values_mut() {
                group.kept_from = group.facts.len() as u64 + 1;
            }
        });
    }

    /// Restores all events, like a lagging voter that has not dropped them yet.
    pub(crate) fn remember_facts(&self) {
        self.with(|state| state.groups.values_mut().for_each(|group| group.kept_from = 0));
    }

    /// Drops the events that stores in two datacenters have on disk.
    pub(crate) fn forget_settled_facts(&self) {
        self.with(|state| {
            for group in state.groups.values_mut() {
                let mut ends: Vec<u64> = state
                    .map
                    .datacenters
                    .iter()
                    .map(|datacenter| {
                        let here = |node: &NodeId| {
                            state.map.node(*node).is_some_and(|node| node.datacenter == datacenter.name)
                        };
                        let said = group.helds.iter().filter(|(node, _)| here(node));
                        said.map(|(_, held)| held.facts_index).max().unwrap_or(0)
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
            group.produced.retain(|(id, of)| *id != topic.0 || of.producer != producer);
            let producer_ids = vec![producer.0.to_vec().into()];
            let forgotten = ProducersForgotten { topic_id: topic.0, producer_ids };
            group.tell(vec![fact::What::ProducersForgotten(forgotten)]);
        });
    }

    /// Closes every log at its ordered end.
    pub(crate) fn close_all(&self) {
        self.with(|state| {
            for group in state.groups.values_mut() {
                let closed: Vec<_> = group.logs.values().map(|log| (log.number, log.ordered)).collect();
                group.closed.extend(std::mem::take(&mut group.logs).into_keys());
                for (number, end) in closed {
                    group.tell(vec![fact::What::LogClosed(LogClosed { number, end })]);
                }
            }
        });
    }

    /// Removes a replaced store's reports and ends all its incarnations.
    pub(crate) fn replaced(&self, store: NodeId, map: &ClusterMap) {
        self.with(|state| {
            state.map = map.clone();
            for group in state.groups.values_mut() {
                for log in group.logs.values_mut() {
                    log.held.remove(&store);
                }
                group.helds.remove(&store);
                group.end_boots(store, u32::MAX);
            }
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
    pub(crate) fn logs(&self) -> Vec<(LogName, u64)> {
        self.with(|state| {
            let logs = state.groups.values().flat_map(|group| group.logs.iter());
            logs.map(|(name, log)| (*name, log.ordered)).collect()
        })
    }

    /// Returns a store's last progress report for each group.
    pub(crate) fn held(&self, store: NodeId) -> Vec<Held> {
        self.with(|state| {
            state.groups.values().filter_map(|group| group.helds.get(&store).cloned()).collect()
        })
    }

    pub(crate) fn router(&self) -> Router {
        let orderer = self.clone();
        Router::new().streaming(order_service::SESSION, move |_, requests, responses| {
            orderer.clone().session(requests, responses)
        })
    }
}
