//! The liveness check: waits for messages to be ordered and delivered, and records those that miss the time
//! limit.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::Bucket;

use super::Run;
use crate::oracle::{LivenessResult, MessageNumber, Mode, RunRecord, StoreIndex};

/// Time limit for ordering and delivering everything after the last fault.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(60);
/// A subscription with a dead-letter policy delivers the messages of a failed batch one at a time, which can take longer
/// than [`LIVENESS_TIMEOUT`]. The check waits for as long as it delivers a new message this often.
const ONE_AT_A_TIME_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to keep running when progress is not guaranteed, so that safety violations can still show.
const NO_GUARANTEE_WAIT: Duration = Duration::from_secs(8);

impl Run {
    /// Waits until every acknowledged message on a live store is ordered and delivered to every subscription.
    /// If too few nodes are alive to guarantee that, it only waits for a fixed time.
    pub(super) async fn settle(&self, when: &str) {
        if !self.is_progress_guaranteed() {
            self.world.log(format_args!("{when}: no liveness guarantee applies"));
            sleep(NO_GUARANTEE_WAIT).await;
            return;
        }
        let started_at = Instant::now();
        let mut settled = self.outstanding_work(when);
        while !is_done(&settled) && (started_at.elapsed() < LIVENESS_TIMEOUT || self.is_retrying(&settled)) {
            sleep(POLL_INTERVAL).await;
            settled = self.outstanding_work(when);
        }
        settled.took = started_at.elapsed();
        self.world.log(format_args!(
            "{when}: done {} after {} ms",
            is_done(&settled),
            settled.took.as_millis()
        ));
        self.oracle.with(|record| record.settled.push(settled));
    }

    /// Returns whether all of `outstanding` belongs to subscriptions that have a dead-letter policy and have recently
    /// delivered a new message.
    fn is_retrying(&self, outstanding: &LivenessResult) -> bool {
        let now = self.oracle.now();
        let retrying: BTreeSet<String> = self.oracle.with(|record| {
            record
                .subscriptions
                .iter()
                .filter(|(_, state)| state.mode == Mode::Explicit)
                .filter(|(_, state)| state.delivered.values().any(|at| *at + ONE_AT_A_TIME_TIMEOUT > now))
                .map(|((topic, consumer), _)| subscription_name(*topic, consumer))
                .collect()
        });
        outstanding.not_ordered.is_empty()
            && outstanding.not_delivered.iter().all(|(name, _)| retrying.contains(name))
    }

    /// Returns whether every group has a quorum and enough stores are alive to meet the two-datacenter rule.
    fn is_progress_guaranteed(&self) -> bool {
        let cluster = self.cluster();
        let map = cluster.map();
        let is_running = |name: &str| cluster.is_running(name);
        let mut quorums = map.groups().map(|group| {
            let voters = trunkline_placement::voters(&map, group);
            2 * voters.iter().filter(|node| is_running(&node.name)).count() > voters.len()
        });
        let mut buckets = (0..u16::try_from(map.buckets).unwrap_or(u16::MAX)).map(|bucket| {
            let all = trunkline_placement::replicas(&map, Bucket(bucket));
            let stores: Vec<_> = all.iter().filter(|node| is_running(&node.name)).collect();
            let datacenters: BTreeSet<_> = stores.iter().map(|node| &node.datacenter).collect();
            datacenters.len() >= map.datacenters.len().min(2) && stores.len() >= all.len().min(2)
        });
        quorums.all(|quorum| quorum) && buckets.all(|has_enough| has_enough)
    }

    fn outstanding_work(&self, when: &str) -> LivenessResult {
        let live_stores: BTreeSet<StoreIndex> = {
            let cluster = self.cluster();
            let live = cluster.live().into_iter().map(|name| cluster.node(name));
            self.oracle.with(|record| live.filter_map(|node| record.deployment.store_index(node)).collect())
        };
        let disks = self.oracle.disks();
        self.oracle.with(|record| {
            let ordered = record.ordered();
            let is_on_live_store = |message: MessageNumber| {
                disks.copies(message).0.iter().any(|store| live_stores.contains(store))
            };
            let not_ordered = record
                .messages()
                .filter(|(message, _)| {
                    record.must_survive(*message) && !ordered.contains(message) && is_on_live_store(*message)
                })
                .map(|(message, _)| message)
                .collect();
            let (when, took) = (when.to_owned(), Duration::ZERO);
            LivenessResult { when, took, not_ordered, not_delivered: not_delivered(record) }
        })
    }
}

fn is_done(settled: &LivenessResult) -> bool {
    settled.not_ordered.is_empty() && settled.not_delivered.is_empty()
}

fn subscription_name(topic: usize, consumer: &str) -> String {
    format!("{consumer} of topic {topic}")
}

/// Returns, per subscription, the observed IDs after its start that were neither delivered nor dead-lettered.
fn not_delivered(record: &RunRecord) -> Vec<(String, Vec<u64>)> {
    let mut missing = Vec::new();
    for ((topic, consumer), subscription) in &record.subscriptions {
        let Some((_, base)) = subscription.began else { continue };
        if subscription.mode == Mode::Immediate {
            continue;
        }
        let ids =
            record.sightings.keys().filter(|name| name.topic == *topic && name.id > base).map(|name| name.id);
        let is_delivered =
            |id: &u64| subscription.delivered.contains_key(id) || subscription.dead_letters.contains_key(id);
        let undelivered: Vec<u64> = ids.filter(|id| !is_delivered(id)).collect();
        if !undelivered.is_empty() {
            missing.push((subscription_name(*topic, consumer), undelivered));
        }
    }
    for ((topic, consumer), replayed) in &record.replayed {
        let ids = record.sightings.keys().filter(|name| name.topic == *topic).map(|name| name.id);
        let undelivered = replayed.undelivered(ids);
        if !undelivered.is_empty() {
            missing.push((subscription_name(*topic, consumer), undelivered));
        }
    }
    missing
}
