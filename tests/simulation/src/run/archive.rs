//! The steps of a run whose cluster archives.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::archive::ObjectName;
use trunkline_types::{MessageId, Role};

use super::Run;
use crate::check::LOCATIONS_ARE_EXACT;
use crate::load::SHORT_RETENTION_TOPIC;
use crate::oracle::{Archive, Copies, MessageNumber, RunRecord, StoreIndex, Violation};

/// Time limit for archiving all messages and freeing their space, after they are ordered.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Run {
    /// Scans the disks, and returns the current copies of every message. Instead of its local copies, an archived message of a
    /// regular topic has one on each store whose datacenter's location has received its object.
    pub(super) async fn read_copies(&self) -> BTreeMap<MessageNumber, Copies> {
        // The disks come first, because a commit precedes the deletion of the local copies.
        let mut copies = self.oracle.disks().read().await;
        let Some(archive) = self.oracle.archive() else { return copies };
        self.oracle.with(|record| {
            let mut served = BTreeMap::new();
            for (message, object) in self.archived_messages(archive, record) {
                let stores = served.entry(object).or_insert_with(|| stores_with(archive, record, object));
                copies.insert(message, stores.clone());
            }
        });
        copies
    }

    /// Returns the archived messages of the regular topics whose IDs a client has seen, each with its object.
    fn archived_messages(
        &self,
        archive: &Archive,
        record: &RunRecord,
    ) -> BTreeMap<MessageNumber, ObjectName> {
        archive.committed(|committed| {
            let topics =
                Vec::from_iter((0..self.plan.topics).map(|topic| committed.find(&self.plan.topic(topic))));
            let archived = record.sightings.iter().filter_map(|(name, seen)| {
                let (topic, partition) = topics[name.topic]?;
                Some((seen.first()?.message, partition.object_of(MessageId(name.id))?.name(topic)))
            });
            archived.collect()
        })
    }

    /// Returns whether a regular topic has archived IDs that no client has seen, so that their messages are unknown.
    pub(super) fn has_unseen_archived_ids(&self, record: &RunRecord, topic: usize) -> bool {
        let below = self.oracle.archived_below(&self.plan.topic(topic));
        let seen = record.sightings.keys().filter(|seen| seen.topic == topic && seen.id < below).count();
        seen as u64 + 1 < below
    }

    /// Waits until all messages of the regular topics are archived and have left the disks, so that the final reads use
    /// the objects. Reports those that remain at the timeout.
    pub(super) async fn wait_until_archived(&self) {
        let Some(archive) = self.oracle.archive() else { return };
        let until = Instant::now() + ARCHIVE_TIMEOUT;
        loop {
            let on_disk = self.oracle.messages_on_disk().await;
            let finding = self.oracle.with(|record| {
                let archived = self.archived_messages(archive, record);
                record.sightings.iter().find_map(|(name, seen)| {
                    let message = seen.first()?.message;
                    if !archived.contains_key(&message) {
                        return Some(format!("{name} is not archived"));
                    }
                    on_disk.contains(&message).then(|| format!("{name} is archived, and still on a disk"))
                })
            });
            let Some(description) = finding else { return };
            if Instant::now() >= until {
                let violation = Violation { invariant: LOCATIONS_ARE_EXACT, description };
                return self.oracle.with(|record| record.violations.push(violation));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the archived messages of the topic with the short retention, if it has any.
    pub(super) fn unexpired_archive(&self) -> Option<String> {
        let archive = self.oracle.archive()?;
        let ids =
            archive.committed(|committed| Some(committed.find(SHORT_RETENTION_TOPIC)?.1.state.ids()))?;
        (!ids.is_empty()).then(|| format!("the archived IDs from {} below {}", ids.start, ids.end))
    }

    /// Checks that each location has exactly the committed objects. All clients must have stopped.
    pub(super) async fn inspect_locations(&self) {
        let Some(archive) = self.oracle.archive() else { return };
        let violations = archive.wait_until_exact().await;
        self.oracle.with(|record| record.violations.extend(violations));
    }
}

/// Returns the stores of the datacenters whose location has received `object`.
fn stores_with(archive: &Archive, record: &RunRecord, object: ObjectName) -> Copies {
    let (map, mut locations) = (archive.map(), archive.locations());
    locations.retain(|_, location| {
        location.previous_url.iter().chain([&location.url]).any(|url| archive.has_received(url, object))
    });
    let stores = map.members_of(Role::MessageStore).filter(|store| locations.contains_key(&store.datacenter));
    let mut stores: Vec<StoreIndex> =
        stores.filter_map(|store| record.deployment.store_index(store)).collect();
    stores.sort_unstable();
    stores.dedup();
    Copies(stores)
}
