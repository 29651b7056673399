//! The fake orderer's decisions: assigning IDs, ending incarnations and closing logs.

use trunkline_types::{ClusterMap, LogName, NodeId};
use trunkline_wire::convert::from_produced;
use trunkline_wire::internal::{
    BootEnded, Fact, FactsAt, LogClosed, LogOpened, OrderedRun, RecordsOrdered, fact,
};

use super::{Group, Log, State};

impl Group {
    pub(super) fn tell(&mut self, facts: Vec<fact::What>) {
        let facts = facts.into_iter().map(|what| Fact { what: Some(what) }).collect();
        let index = self.facts.len() as u64 + 1;
        // The commit time advances one second per entry.
        self.facts.push(FactsAt { index, facts, order_time_ms: index * 1_000 });
    }

    pub(super) fn end_boots(&mut self, store: NodeId, counter: u32) {
        let known = self.ended.get(&store).map_or(1, |(counter, _)| *counter);
        if counter > known {
            self.tell(vec![fact::What::BootEnded(BootEnded { node: store.0, counter })]);
            self.ended.insert(store, (counter, self.facts.len() as u64));
        }
    }

    pub(super) fn close(&mut self, map: &ClusterMap) -> bool {
        let exact = |name: &LogName, log: &Log, store: NodeId, index: u64| {
            let held = self.helds.get(&store).filter(|held| held.facts_index >= index);
            held.is_some_and(|held| {
                let said = held.ended.iter().find(|said| LogName::try_from(said.log.unwrap()) == Ok(*name));
                said.is_some_and(|said| said.held == log.ordered)
            })
        };
        let closable = |(name, log): &(&LogName, &Log)| {
            let ended = self.ended.get(&name.node).filter(|(counter, _)| name.boot.counter < *counter);
            let replicas = trunkline_placement::replicas(map, name.bucket);
            let all = |index: u64| replicas.iter().all(|node| exact(name, log, node.id, index));
            log.number != 0 && ended.is_some_and(|(_, index)| all(*index))
        };
        let closable: Vec<LogName> = self.logs.iter().filter(closable).map(|(name, _)| *name).collect();
        for name in &closable {
            let log = self.logs.remove(name).unwrap();
            self.closed.insert(*name);
            self.tell(vec![fact::What::LogClosed(LogClosed { number: log.number, end: log.ordered })]);
        }
        !closable.is_empty()
    }

    /// Orders as much as possible of the given logs and their successors.
    pub(super) fn order(&mut self, map: &ClusterMap, mut named: Vec<LogName>) {
        while let Some(name) = named.pop() {
            let ready = self.logs.get(&name).and_then(|log| {
                let end = evidence(map, log).min(log.kinds.last_key_value().map_or(1, |(seq, _)| seq + 1));
                let before = log.predecessor.filter(|before| !before.overtaking).is_none_or(|before| {
                    let name = LogName { ordinal: before.ordinal.into(), ..name };
                    self.logs.get(&name).is_some_and(|log| log.ordered >= before.end)
                });
                (end > log.ordered && before).then_some((name, end))
            });
            if let Some((name, end)) = ready {
                self.assign(name, end);
                named.push(LogName { ordinal: trunkline_types::Ordinal(name.ordinal.0 + 1), ..name });
            }
        }
    }

    fn assign(&mut self, name: LogName, end: u64) {
        self.numbers += 1;
        let fresh = self.numbers;
        let log = self.logs.get_mut(&name).unwrap();
        let mut facts = Vec::new();
        if log.number == 0 {
            log.number = fresh;
            let (number, predecessor) = (log.number, log.predecessor);
            facts.push(fact::What::LogOpened(LogOpened { number, log: Some(name.into()), predecessor }));
        }
        let (from, number) = (log.ordered, log.number);
        log.ordered = end;
        let mut runs: Vec<OrderedRun> = Vec::new();
        for seq in from..end {
            let (topic_id, of) = log.kinds.remove(&seq).expect("the runs are dense");
            let next = self.next_id.entry(topic_id).or_insert(1);
            let is_new =
                !self.deleted.contains(&topic_id) && of.is_none_or(|of| self.produced.insert((topic_id, of)));
            match runs
                .last_mut()
                .filter(|run| run.topic_id == topic_id && of.is_none() && run.producer_id.is_empty())
            {
                Some(run) => run.count += 1,
                None => {
                    let (producer_id, producer_sequence) = from_produced(of);
                    let first_id = if is_new { *next } else { 0 };
                    runs.push(OrderedRun {
                        topic_id,
                        first_id,
                        count: 1,
                        producer_id,
                        producer_sequence,
                        void_index: 0,
                    });
                }
            }
            *next += u64::from(is_new);
        }
        facts.push(fact::What::Ordered(RecordsOrdered { number, from, runs }));
        self.tell(facts);
    }
}

impl State {
    pub(super) fn order_all(&mut self) {
        if !self.stopped {
            for group in self.groups.values_mut() {
                let all = group.logs.keys().copied().collect();
                group.order(&self.map, all);
            }
        }
    }
}

/// Returns the end up to which a log is durable on enough stores and datacenters to be ordered.
fn evidence(map: &ClusterMap, log: &Log) -> u64 {
    let mut ends: Vec<u64> =
        map.datacenters
            .iter()
            .map(|datacenter| {
                let here = log.held.iter().filter(|(node, _)| {
                    map.node(**node).is_some_and(|node| node.datacenter == datacenter.name)
                });
                here.map(|(_, &held)| held).max().unwrap_or(1)
            })
            .collect();
    ends.sort_unstable_by_key(|end| std::cmp::Reverse(*end));
    let mut stores: Vec<u64> = log.held.values().copied().collect();
    stores.sort_unstable_by_key(|end| std::cmp::Reverse(*end));
    ends[map.datacenters_needed() - 1].min(stores.get(1).copied().unwrap_or(1))
}
