//! The objects that the ordering groups have committed, and the rules for committing and deleting objects.

use std::collections::BTreeMap;

use trunkline_ordering::group::OrderEvent;
use trunkline_types::archive::{ArchiveState, ArchivedObject, ObjectName};
use trunkline_types::{MessageId, TopicId};

/// The committed objects of all partitions that exist. It follows the order events.
#[derive(Clone, Debug, Default)]
pub struct CommittedObjects {
    partitions: BTreeMap<TopicId, CommittedPartition>,
}

/// The archive of one partition.
#[derive(Clone, Debug, Default)]
pub struct CommittedPartition {
    /// The name of the partition.
    pub name: String,
    /// The newest committed state.
    pub state: ArchiveState,
    /// The objects that have not expired, by the ID after their last one.
    objects: BTreeMap<MessageId, ArchivedObject>,
}

impl CommittedPartition {
    /// Returns the object from which `id` is read, if it is archived.
    pub fn object_of(&self, id: MessageId) -> Option<&ArchivedObject> {
        let (_, object) = self.objects.range(id + 1..).next()?;
        (self.state.ids().contains(&id) && object.first <= id).then_some(object)
    }

    /// Returns the first archived ID that no object has.
    fn first_gap(&self) -> Option<MessageId> {
        let mut next = self.state.first()?;
        while next < self.state.below {
            let Some(object) = self.object_of(next) else { return Some(next) };
            next = object.end;
        }
        None
    }

    fn update(&mut self, state: ArchiveState, objects: &[ArchivedObject]) -> Option<String> {
        let before = std::mem::replace(&mut self.state, state);
        self.objects.extend(objects.iter().map(|object| (object.end, *object)));
        self.objects.retain(|end, _| state.first().is_some_and(|first| *end > first));
        let unused = before.next_serial..state.next_serial;
        if state.next_serial < before.next_serial || objects.iter().any(|new| !unused.contains(&new.serial)) {
            return Some(format!("{} has used a serial below {} again", self.name, before.next_serial));
        }
        self.first_gap().map(|id| format!("ID {id} of {} is archived, but no object has it", self.name))
    }
}

impl CommittedObjects {
    /// Applies a committed event. Returns a description if it drops messages that no object has, or uses a serial twice.
    pub(crate) fn apply(&mut self, event: &OrderEvent) -> Option<String> {
        match event {
            OrderEvent::TopicCreated { topic, name, .. } => {
                self.partitions.entry(*topic).or_default().name.clone_from(name);
                None
            }
            OrderEvent::TopicDeleted { topic } => {
                self.partitions.remove(topic);
                None
            }
            OrderEvent::Archived { topic, state, objects } => {
                self.partitions.entry(*topic).or_default().update(*state, objects)
            }
            OrderEvent::Trimmed { topic, below } => {
                let CommittedPartition { name, state, .. } = self.partitions.get(topic)?;
                (state.first().is_some() && *below > state.below).then(|| {
                    format!("{name} is trimmed below ID {below}, but its objects end at {}", state.below)
                })
            }
            _ => None,
        }
    }

    /// Returns the reason why the object `name` must not be deleted now, if there is one.
    pub(super) fn need_for(&self, name: ObjectName) -> Option<&'static str> {
        let partition = self.partitions.get(&name.topic)?;
        if name.serial >= partition.state.next_serial {
            return Some("can still be committed");
        }
        let committed = partition.objects.get(&(name.last + 1))?;
        (committed.name(name.topic) == name).then_some("is committed and has not expired")
    }

    /// Returns the partition with this ID, unless it is deleted.
    pub fn partition(&self, topic: TopicId) -> Option<&CommittedPartition> {
        self.partitions.get(&topic)
    }

    /// Returns the partition with this name, and its ID.
    pub fn find(&self, name: &str) -> Option<(TopicId, &CommittedPartition)> {
        self.partitions.iter().find(|(_, partition)| partition.name == name).map(|(id, found)| (*id, found))
    }

    /// Returns the names of all objects that have not expired.
    pub fn names(&self) -> impl Iterator<Item = ObjectName> {
        self.partitions
            .iter()
            .flat_map(|(topic, partition)| partition.objects.values().map(|object| object.name(*topic)))
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::Bucket;

    use super::*;

    fn topic() -> TopicId {
        TopicId::new(1, Bucket(0))
    }

    fn object(serial: u64, first: u64, end: u64) -> ArchivedObject {
        ArchivedObject { serial, first: MessageId(first), end: MessageId(end), ..ArchivedObject::default() }
    }

    fn archived(next_serial: u64, earliest: u64, below: u64, objects: &[ArchivedObject]) -> OrderEvent {
        let state = ArchiveState { next_serial, earliest: MessageId(earliest), below: MessageId(below) };
        OrderEvent::Archived { topic: topic(), state, objects: objects.to_vec() }
    }

    fn two_objects() -> CommittedObjects {
        let mut committed = CommittedObjects::default();
        assert_eq!(committed.apply(&archived(1, 1, 9, &[object(0, 1, 5), object(0, 5, 9)])), None);
        committed
    }

    #[test]
    fn object_is_needed_until_it_expires_or_is_replaced_or_its_topic_is_deleted() {
        let mut committed = two_objects();
        let objects = [object(0, 1, 5), object(0, 5, 9), object(0, 1, 7), object(1, 6, 9)];
        let needed =
            |committed: &CommittedObjects| objects.map(|one| committed.need_for(one.name(topic())).is_some());
        assert_eq!(needed(&committed), [true, true, false, true]);
        assert_eq!(committed.apply(&archived(1, 6, 9, &[])), None);
        assert_eq!(needed(&committed), [false, true, false, true]);
        assert_eq!(committed.apply(&archived(2, 6, 9, &objects[3..])), None);
        assert_eq!(needed(&committed), [false, false, false, true]);
        assert_eq!(Vec::from_iter(committed.names()), [objects[3].name(topic())]);
        committed.apply(&OrderEvent::TopicDeleted { topic: topic() });
        assert_eq!(needed(&committed), [false; 4]);
    }

    #[test]
    fn detects_gaps_and_reused_serials() {
        for (event, expected) in [
            (archived(2, 1, 12, &[object(1, 10, 12)]), "no object has it"),
            (archived(2, 1, 12, &[object(0, 9, 12)]), "has used a serial below 1 again"),
            (OrderEvent::Trimmed { topic: topic(), below: MessageId(10) }, "its objects end at 9"),
        ] {
            let finding = two_objects().apply(&event).unwrap_or_default();
            assert!(finding.contains(expected), "{event:?}: {finding}");
        }
    }
}
