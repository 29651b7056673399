//! Follows the cluster map, and compares the disks and the Raft groups with it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_placement::{is_moving, replicas, voters};
use trunkline_types::{Bucket, ClusterMap, Node, Phase, Role};

use super::Run;
use crate::check::DELETIONS_REACH_THE_STORAGE;
use crate::oracle::{Copies, MessageNumber, MissingCopies, RunRecord, Violation, deleted_data, leftovers};

/// Time limit for the stores to copy what they lack and delete what they have dropped, after everything is ordered.
const TIDY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Run {
    /// Records every version of the map, and inspects the disks whenever a change ends. Never returns.
    pub(super) async fn follow_maps(&self) {
        let mut maps = self.cluster().maps();
        let mut previous = maps.borrow_and_update().clone();
        let (mut started_at, mut switched_at) = (Duration::ZERO, Duration::ZERO);
        loop {
            let map = maps
                .wait_for(|map| map.version > previous.version)
                .await
                .expect("the cluster exists")
                .clone();
            let now = self.oracle.now();
            self.oracle.with(|record| record.deployment.record_map(now, &map));
            self.world.log(format_args!(
                "map version {}: {}",
                map.version,
                map.phase().map_or("stable", Phase::as_str)
            ));
            if previous.phase() == Some(Phase::Verify) && map.phase() != Some(Phase::Verify) {
                self.inspect_end_of_change(&previous, started_at, switched_at).await;
            }
            if previous.change.is_none() {
                started_at = now;
            }
            if previous.phase() == Some(Phase::Vote) {
                switched_at = now;
            }
            previous = map;
        }
    }

    /// Records the messages that the replicas lack although the leavers may now delete them. `map` is the last one of
    /// the change.
    async fn inspect_end_of_change(&self, map: &ClusterMap, started_at: Duration, switched_at: Duration) {
        let (copies, now) = (self.read_copies().await, self.oracle.now());
        self.oracle.with(|record| {
            // A disk may have been destroyed after its store reported that it was complete.
            if record
                .faults
                .iter()
                .any(|fault| fault.kind.destroys_records() && fault.overlaps(started_at, now))
            {
                return;
            }
            let mut missing =
                self.missing_copies(record, map, &copies, switched_at, |bucket| is_moving(map, bucket));
            let ids = record.ids();
            let is_short = |&message: &MessageNumber| {
                let Some(push) = record.push(message).filter(|push| push.producer_seq.is_none()) else {
                    return false;
                };
                let stores = replicas(map, self.oracle.bucket(push.topic));
                let count = stores.iter().filter(|store| has_copy(record, &copies, store, message)).count();
                record.must_survive(message)
                    && count < record.deployment.redundancy(push.sent, now).stores_min()
                    && (ids.contains_key(&message) || !self.has_unseen_archived_ids(record, push.topic))
            };
            let messages: Vec<_> = record.messages().map(|(message, _)| message).filter(is_short).collect();
            if !messages.is_empty() {
                missing.push(MissingCopies {
                    at: now,
                    place: "the replicas that an ack requires".to_owned(),
                    messages,
                });
            }
            record.changes.missing.extend(missing);
        });
    }

    /// Returns, per replica of the selected buckets, the messages that were seen with an ID before `seen_before` and are
    /// not on its disk.
    fn missing_copies(
        &self,
        record: &RunRecord,
        map: &ClusterMap,
        copies: &BTreeMap<MessageNumber, Copies>,
        seen_before: Duration,
        is_selected: impl Fn(Bucket) -> bool,
    ) -> Vec<MissingCopies> {
        let mut missing: BTreeMap<&str, Vec<MessageNumber>> = BTreeMap::new();
        for topic in (0..self.plan.topics).filter(|topic| is_selected(self.oracle.bucket(*topic))) {
            let stores = replicas(map, self.oracle.bucket(topic));
            let sightings =
                record.sightings.iter().filter(|(name, _)| name.topic == topic).flat_map(|(_, seen)| seen);
            for seen in sightings.filter(|seen| seen.at < seen_before) {
                for store in stores.iter().filter(|store| !has_copy(record, copies, store, seen.message)) {
                    missing.entry(&store.name).or_default().push(seen.message);
                }
            }
        }
        let at = self.oracle.now();
        missing
            .into_iter()
            .map(|(store, messages)| MissingCopies { at, place: store.to_owned(), messages })
            .collect()
    }

    /// Waits until the disks and the Raft groups match the map and have no deleted messages. Records the differences that
    /// remain at the timeout.
    pub(super) async fn inspect_final_placement(&self) {
        let until = Instant::now() + TIDY_TIMEOUT;
        loop {
            let copies = self.read_copies().await;
            let map = self.cluster().map();
            let missing = self
                .oracle
                .with(|record| self.missing_copies(record, &map, &copies, Duration::MAX, |_| true));
            let (mut found, mut deleted) = (self.wrong_memberships(&map), Vec::new());
            for store in map.nodes_of(Role::MessageStore) {
                found.extend(self.leftovers_of(&map, store).await);
                let disk = self.cluster().disk(&store.name).reopen();
                deleted.extend(deleted_data(&map, store, &disk).await);
            }
            if (missing.is_empty() && found.is_empty() && deleted.is_empty()) || Instant::now() >= until {
                let violation =
                    |description| Violation { invariant: DELETIONS_REACH_THE_STORAGE, description };
                return self.oracle.with(|record| {
                    record.changes.missing.extend(missing);
                    record.changes.leftovers = found;
                    record.violations.extend(deleted.into_iter().map(violation));
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn leftovers_of(&self, map: &ClusterMap, store: &Node) -> Vec<String> {
        let (disk, starts) = {
            let cluster = self.cluster();
            (cluster.disk(&store.name).reopen(), cluster.incarnation_of(store.id))
        };
        // A store that was restored may have a saved role under which it must keep a bucket (I10).
        let was_restored = self.oracle.with(|record| record.was_restored(&store.name));
        // A restart ends the pass that reclaims space.
        if was_restored { Vec::new() } else { leftovers(map, store, &disk, starts == Some(1)).await }
    }

    fn wrong_memberships(&self, map: &ClusterMap) -> Vec<String> {
        let mut found = Vec::new();
        for group in map.groups() {
            let wanted = voters(map, group);
            for voter in &wanted {
                let groups = self.cluster().status(&voter.name).unwrap_or_default().groups;
                let count = groups
                    .iter()
                    .find(|status| status.group == group.to_u32())
                    .map_or(0, |status| status.voters);
                if count as usize != wanted.len() {
                    found.push(format!(
                        "{} has {count} voters in {group} instead of {}",
                        voter.name,
                        wanted.len()
                    ));
                }
            }
        }
        found
    }
}

fn has_copy(
    record: &RunRecord,
    copies: &BTreeMap<MessageNumber, Copies>,
    store: &Node,
    message: MessageNumber,
) -> bool {
    let index = record.deployment.store_index(store);
    copies.get(&message).is_some_and(|copies| copies.0.iter().any(|copy| Some(*copy) == index))
}
