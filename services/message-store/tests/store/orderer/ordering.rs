//! The fake orderer's decisions: assigning IDs, ending incarnations and closing logs.

use trunkline_placement::BucketRole;
use trunkline_types::{Bucket, ClusterMap, LogId, NodeId, Phase, ProducerId, Role, TopicId};
use trunkline_wire::convert::from_producer_seq;
use trunkline_wire::internal::{
    EntryEvents, Fenced, IncarnationsEnded, LogClosed, LogOpened, OrderEvent, OrderedRun, RecordsOrdered,
    order_event,
};

use super::{Group, Log, State};

impl Group {
    pub(super) fn emit(&mut self, events: Vec<order_event::Kind>) {
        let events = events.into_iter().map(|kind| OrderEvent { kind: Some(kind) }).collect();
        let index = self.events.len() as u64 + 1;
        // The commit time advances one second per entry.
        self.events.push(EntryEvents { index, events, commit_time_ms: index * 1_000 });
    }

    pub(super) fn end_incarnations(&mut self, store: NodeId, counter: u32) {
        let previous = self.ended.get(&store).map_or(1, |(counter, _)| *counter);
        if counter > previous {
            self.emit(vec![order_event::Kind::IncarnationsEnded(IncarnationsEnded {
                node: store.0,
                counter,
            })]);
            self.ended.insert(store, (counter, self.events.len() as u64));
        }
    }

    /// Commits the cutover of `map`, if it is new: ends the incarnations of retired stores, and in `Verify` closes the logs
    /// of leavers.
    pub(super) fn cutover(&mut self, map: &ClusterMap) {
        if map.cutover <= self.cutover {
            return;
        }
        self.cutover = map.cutover;
        for (store, _) in map.retired_nodes(Role::MessageStore) {
            self.progress.remove(&store);
            self.end_incarnations(store, u32::MAX);
        }
        let is_left = |name: &LogId| {
            map.phase() == Some(Phase::Verify)
                && trunkline_placement::role(map, name.node, name.bucket) == Some(BucketRole::Leaver)
        };
        let mut events = Vec::new();
        for (name, log) in self.logs.extract_if(.., |name, log| log.number != 0 && is_left(name)) {
            self.closed.insert(name);
            events.push(order_event::Kind::LogClosed(LogClosed { number: log.number, end: log.ordered }));
        }
        events.push(order_event::Kind::Cutover(Fenced { map_version: map.cutover }));
        self.emit(events);
    }

    /// Returns whether a store that has requested `buckets` receives `event`.
    pub(super) fn is_for(&self, event: &OrderEvent, buckets: &[u32]) -> bool {
        use order_event::Kind;
        let of_topic = |topic_id| TopicId(topic_id).bucket();
        let bucket: Bucket = match event.kind.as_ref().unwrap() {
            Kind::TopicCreated(created) => of_topic(created.topic.as_ref().unwrap().topic_id),
            Kind::Compacted(event) => of_topic(event.topic_id),
            Kind::TopicDeleted(event) => of_topic(event.topic_id),
            Kind::TopicConfigured(event) => of_topic(event.topic_id),
            Kind::ProducersForgotten(event) => of_topic(event.topic_id),
            Kind::Trimmed(event) => of_topic(event.topic_id),
            Kind::LogOpened(LogOpened { number, .. })
            | Kind::Ordered(RecordsOrdered { number, .. })
            | Kind::LogClosed(LogClosed { number, .. }) => self.buckets[number],
            Kind::IncarnationsEnded(_) | Kind::DurableEverywhere(_) | Kind::Cutover(_) => return true,
        };
        buckets.contains(&bucket.0.into())
    }

    pub(super) fn close(&mut self, map: &ClusterMap) -> bool {
        let exact = |name: &LogId, log: &Log, store: NodeId, index: u64| {
            let progress = self.progress.get(&store).filter(|progress| progress.event_index >= index);
            progress.is_some_and(|progress| {
                let reported = progress
                    .ended
                    .iter()
                    .find(|reported| LogId::try_from(reported.log.unwrap()) == Ok(*name));
                reported.is_some_and(|reported| reported.durable_end == log.ordered)
            })
        };
        let closable = |(name, log): &(&LogId, &Log)| {
            let ended = self.ended.get(&name.node).filter(|(counter, _)| name.incarnation.counter < *counter);
            let replicas = trunkline_placement::replicas(map, name.bucket);
            let all = |index: u64| replicas.iter().all(|node| exact(name, log, node.id, index));
            log.number != 0 && ended.is_some_and(|(_, index)| all(*index))
        };
        let closable: Vec<LogId> = self.logs.iter().filter(closable).map(|(name, _)| *name).collect();
        for name in &closable {
            let log = self.logs.remove(name).unwrap();
            self.closed.insert(*name);
            self.emit(vec![order_event::Kind::LogClosed(LogClosed { number: log.number, end: log.ordered })]);
        }
        !closable.is_empty()
    }

    /// Orders as much as possible of the given logs and their successors.
    pub(super) fn order(&mut self, map: &ClusterMap, mut pending: Vec<LogId>) {
        while let Some(name) = pending.pop() {
            let ready = self.logs.get(&name).and_then(|log| {
                let end = orderable_end(map, name.bucket, log)
                    .min(log.records.last_key_value().map_or(1, |(seq, _)| seq + 1));
                let before = log.predecessor.filter(|before| !before.overtaking).is_none_or(|before| {
                    let name = LogId { ordinal: before.ordinal.into(), ..name };
                    self.logs.get(&name).is_some_and(|log| log.ordered >= before.end)
                });
                (end > log.ordered && before).then_some((name, end))
            });
            if let Some((name, end)) = ready {
                self.assign(name, end);
                pending.push(LogId { ordinal: trunkline_types::Ordinal(name.ordinal.0 + 1), ..name });
            }
        }
    }

    fn assign(&mut self, name: LogId, end: u64) {
        self.numbers += 1;
        let fresh = self.numbers;
        let log = self.logs.get_mut(&name).unwrap();
        let mut events = Vec::new();
        if log.number == 0 {
            log.number = fresh;
            self.buckets.insert(fresh, name.bucket);
            let (number, predecessor) = (log.number, log.predecessor);
            events.push(order_event::Kind::LogOpened(LogOpened {
                number,
                log: Some(name.into()),
                predecessor,
            }));
        }
        let (from, number) = (log.ordered, log.number);
        log.ordered = end;
        let mut runs: Vec<OrderedRun> = Vec::new();
        for seq in from..end {
            let (topic_id, key, seen_below) = log.records.remove(&seq).expect("the runs are dense");
            // The tests send restored and compacted records in order and only once.
            let key =
                key.filter(|key| ![ProducerId::RESTORE, ProducerId::COMPACTION].contains(&key.producer));
            let is_unseen = |(&(topic, log), &id): (&(u64, u32), &u64)| {
                topic == topic_id && log != number && id >= seen_below
            };
            let is_conflict = seen_below > 0 && self.last_ids.iter().any(is_unseen);
            let key = key.filter(|_| !is_conflict);
            let next = self.next_id.entry(topic_id).or_insert(1);
            let is_new = !self.deleted.contains(&topic_id)
                && !is_conflict
                && key.is_none_or(|key| self.producer_seq.insert((topic_id, key)));
            let (producer_id, producer_sequence) = from_producer_seq(key);
            let continues = |run: &&mut OrderedRun| {
                (run.topic_id, run.first_id > 0) == (topic_id, is_new)
                    && run.producer_id == producer_id
                    && (key.is_none() || run.producer_sequence + run.count == producer_sequence)
            };
            match runs.last_mut().filter(continues) {
                Some(run) => run.count += 1,
                None => {
                    let first_id = if is_new { *next } else { 0 };
                    runs.push(OrderedRun {
                        topic_id,
                        first_id,
                        count: 1,
                        producer_id,
                        producer_sequence,
                        discard_index: 0,
                    });
                }
            }
            if is_new {
                self.last_ids.insert((topic_id, number), *next);
                *next += 1;
            }
        }
        events.push(order_event::Kind::Ordered(RecordsOrdered { number, from, runs }));
        self.emit(events);
    }
}

impl State {
    pub(super) fn order_all(&mut self) {
        if !self.paused {
            for group in self.groups.values_mut() {
                let all = group.logs.keys().copied().collect();
                group.order(&self.map, all);
            }
        }
    }
}

/// Returns the end up to which a log is durable on enough stores and datacenters to be ordered.
fn orderable_end(map: &ClusterMap, bucket: Bucket, log: &Log) -> u64 {
    let counted =
        || log.durable_ends.iter().filter(|(node, _)| trunkline_placement::is_replica(map, **node, bucket));
    let mut ends: Vec<u64> = map
        .datacenters
        .iter()
        .map(|datacenter| {
            let local_stores = counted()
                .filter(|(node, _)| map.node(**node).is_some_and(|node| node.datacenter == datacenter.name));
            local_stores.map(|(_, &end)| end).max().unwrap_or(1)
        })
        .collect();
    ends.sort_unstable_by_key(|end| std::cmp::Reverse(*end));
    let mut stores: Vec<u64> = counted().map(|(_, &end)| end).collect();
    stores.sort_unstable_by_key(|end| std::cmp::Reverse(*end));
    ends[map.datacenters_needed() - 1].min(stores.get(1).copied().unwrap_or(1))
}
