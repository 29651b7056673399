//! The liveness check: waits for messages to be ordered and delivered, and records those that miss the time
//! limit.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::{GroupId, Role};

use super::Run;
use crate::oracle::{Message, Mode, Record, Settled};

/// Time limit for ordering and delivering everything after the last fault.
const BOUND: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(500);
/// How long to keep running when progress is not guaranteed, so that safety violations can still show.
const NOTHING_PROMISED: Duration = Duration::from_secs(8);

impl Run {
    /// Waits until every acknowledged message on a live store is ordered and delivered to every subscription.
    /// If too few nodes are alive to guarantee that, it only waits for a fixed time.
    pub(super) async fn settle(&self, when: &str) {
        if !self.is_promised() {
            self.world.tell(format_args!("{when}: nothing is promised"));
            sleep(NOTHING_PROMISED).await;
            return;
        }
        let begun = Instant::now();
        let mut settled = self.look(when);
        while !is_done(&settled) && begun.elapsed() < BOUND {
            sleep(LOOK).await;
            settled = self.look(when);
        }
        settled.took = begun.elapsed();
        self.world.tell(format_args!(
            "{when}: done {} after {} ms",
            is_done(&settled),
            settled.took.as_millis()
        ));
        self.oracle.with(|record| record.settled.push(settled));
    }

    /// Returns whether every group has a quorum and enough stores are alive to meet the two-datacenter rule.
    fn is_promised(&self) -> bool {
        let cluster = self.cluster();
        let map = cluster.map();
        let lives = |name: &str| cluster.is_running(name);
        let groups = (0..map.ordering_groups)
            .map(GroupId::ordering)
            .chain((0..map.position_groups).map(GroupId::position))
            .chain([GroupId::MAP]);
        let mut quorums = groups.map(|group| {
            let voters = trunkline_placement::voters(map, group);
            2 * voters.iter().filter(|node| lives(&node.name)).count() > voters.len()
        });
        let stores: Vec<_> = map.nodes_of(Role::MessageStore).filter(|node| lives(&node.name)).collect();
        let datacenters: BTreeSet<_> = stores.iter().map(|node| &node.datacenter).collect();
        let all = map.nodes_of(Role::MessageStore).count();
        quorums.all(|quorum| quorum)
            && datacenters.len() >= map.datacenters.len().min(2)
            && stores.len() >= all.min(2)
    }

    fn look(&self, when: &str) -> Settled {
        let held: BTreeSet<(usize, usize)> = {
            let cluster = self.cluster();
            let places = self.oracle.with(|record| record.deployment.stores.clone());
            let places = (0..)
                .zip(places)
                .flat_map(|(at, here)| (0..).zip(here).map(move |(n, name)| ((at, n), name)));
            places.filter(|(_, name)| cluster.is_running(name)).map(|(place, _)| place).collect()
        };
        let disks = self.oracle.disks();
        self.oracle.with(|record| {
            let ordered = record.ordered();
            let is_held = |message: Message| disks.copies(message).0.iter().any(|place| held.contains(place));
            let not_ordered = record
                .messages()
                .filter(|(message, push)| {
                    push.is_durable() && !ordered.contains(message) && is_held(*message)
                })
                .map(|(message, _)| message)
                .collect();
            let (when, took) = (when.to_owned(), Duration::ZERO);
            Settled { when, took, not_ordered, not_delivered: not_delivered(record) }
        })
    }
}

fn is_done(settled: &Settled) -> bool {
    settled.not_ordered.is_empty() && settled.not_delivered.is_empty()
}

/// Returns, per subscription, the observed IDs after its start that were neither delivered nor dead-lettered.
fn not_delivered(record: &Record) -> Vec<(String, Vec<u64>)> {
    let mut missing = Vec::new();
    for ((topic, consumer), subscription) in &record.subscriptions {
        let Some((_, base)) = subscription.began else { continue };
        if subscription.mode == Mode::Immediate {
            continue;
        }
        let ids =
            record.named.keys().filter(|name| name.topic == *topic && name.id > base).map(|name| name.id);
        let is_there = |id: &u64| subscription.got.contains_key(id) || subscription.letters.contains_key(id);
        let lacks: Vec<u64> = ids.filter(|id| !is_there(id)).collect();
        if !lacks.is_empty() {
            missing.push((format!("{consumer} of topic {topic}"), lacks));
        }
    }
    for ((topic, consumer), replayed) in &record.replayed {
        let ids = record.named.keys().filter(|name| name.topic == *topic).map(|name| name.id);
        let lacks = replayed.lacks(ids);
        if !lacks.is_empty() {
            missing.push((format!("{consumer} of topic {topic}"), lacks));
        }
    }
    missing
}
