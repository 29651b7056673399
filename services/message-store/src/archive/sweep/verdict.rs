//! Decides whether an object is garbage.
//!
//! Each condition, once true in a committed state, is true in all later ones. A stale store therefore only deletes less.

use trunkline_types::archive::{ArchiveState, ArchivedObject, ObjectName};

/// The committed facts that a store has about the partition of an object. They must all be from one moment.
#[derive(Clone, Copy, Debug)]
pub(super) enum Evidence {
    /// The store has not received the partition's creation.
    UnknownTopic,
    DeletedTopic,
    /// `row` is the store's row for the object's last ID, if it has one.
    Partition {
        state: ArchiveState,
        row: Option<ArchivedObject>,
    },
}

/// The result of [`judge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No reader will ever need the object.
    Garbage,
    /// This row names the object.
    Needed(ArchivedObject),
    /// The object has the partition's next serial, so its upload is running or abandoned.
    Uncommitted,
    /// The store does not know the object's partition.
    Unknown,
    /// The store's state is too old or too incomplete to decide.
    Undecided,
}

pub(super) fn judge(name: ObjectName, evidence: Evidence) -> Verdict {
    let (state, row) = match evidence {
        Evidence::UnknownTopic => return Verdict::Unknown,
        // A topic's ID is never used again.
        Evidence::DeletedTopic => return Verdict::Garbage,
        Evidence::Partition { state, row } => (state, row),
    };
    if name.serial >= state.next_serial {
        return if name.serial == state.next_serial { Verdict::Uncommitted } else { Verdict::Undecided };
    }
    // The serial is used up, so the object is committed already or never will be. If it is, its last ID is in the archived range
    // until that ID expires.
    if !state.ids().contains(&name.last) {
        return Verdict::Garbage;
    }
    match row {
        Some(row) if row.name(name.topic) == name => Verdict::Needed(row),
        // An ID only ever moves to an object with a higher serial.
        Some(row) if row.serial >= name.serial => Verdict::Garbage,
        Some(_) | None => Verdict::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::archive::ObjectDigest;
    use trunkline_types::{MessageId, TopicId};

    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);

    fn object(serial: u64, first: u64, end: u64, digest: u8) -> ArchivedObject {
        let (first, end, digest) = (MessageId(first), MessageId(end), ObjectDigest([digest; 16]));
        ArchivedObject { serial, first, end, digest, ..ArchivedObject::default() }
    }

    fn state(next_serial: u64, earliest: u64, below: u64) -> ArchiveState {
        ArchiveState { next_serial, earliest: MessageId(earliest), below: MessageId(below) }
    }

    fn verdict(object: ArchivedObject, state: ArchiveState, rows: &[ArchivedObject]) -> Verdict {
        let name = object.name(TOPIC);
        let row = rows.iter().find(|row| row.ids().contains(&name.last)).copied();
        judge(name, Evidence::Partition { state, row })
    }

    #[test]
    fn every_object_of_a_deleted_topic_is_garbage() {
        assert_eq!(judge(object(99, 1, 9, 0).name(TOPIC), Evidence::DeletedTopic), Verdict::Garbage);
    }

    #[test]
    fn object_of_an_unknown_topic_is_kept() {
        assert_eq!(judge(object(0, 1, 9, 0).name(TOPIC), Evidence::UnknownTopic), Verdict::Unknown);
    }

    #[test]
    fn object_is_needed_until_its_last_id_expires() {
        let row = object(0, 1, 10, 1);
        assert_eq!(verdict(row, state(1, 9, 10), &[row]), Verdict::Needed(row));
        assert_eq!(verdict(row, state(1, 10, 10), &[]), Verdict::Garbage);
    }

    #[test]
    fn object_above_the_archived_range_is_garbage_once_its_serial_is_used_up() {
        let uploaded = object(3, 10, 20, 1);
        assert_eq!(verdict(uploaded, state(2, 1, 10), &[]), Verdict::Undecided);
        assert_eq!(verdict(uploaded, state(3, 1, 10), &[]), Verdict::Uncommitted);
        assert_eq!(verdict(uploaded, state(4, 1, 10), &[]), Verdict::Garbage);
    }

    #[test]
    fn object_is_garbage_if_another_with_the_same_or_a_higher_serial_has_its_last_id() {
        let loser = object(3, 1, 10, 1);
        for row in [object(3, 1, 10, 2), object(3, 1, 15, 2), object(4, 5, 10, 2)] {
            assert_eq!(verdict(loser, state(5, 5, row.end.0), &[row]), Verdict::Garbage);
        }
    }

    #[test]
    fn missing_or_outdated_row_proves_nothing() {
        let (replaced, replacement) = (object(0, 1, 10, 1), object(4, 5, 10, 2));
        assert_eq!(verdict(replacement, state(5, 5, 10), &[]), Verdict::Undecided);
        assert_eq!(verdict(replacement, state(5, 5, 10), &[replaced]), Verdict::Undecided);
    }

    /// The store may have any state of the history, with the rows of any earlier one or with none.
    #[test]
    fn no_stale_store_condemns_an_object_that_is_or_will_be_in_use() {
        let (a, b, c) = (object(0, 1, 10, 1), object(0, 10, 20, 2), object(2, 20, 30, 3));
        let (new_b, d) = (object(3, 15, 20, 4), object(4, 35, 50, 5));
        let history = [
            (ArchiveState::default(), vec![]),
            (state(1, 1, 20), vec![a, b]),
            (state(2, 1, 20), vec![a, b]),
            (state(3, 1, 30), vec![a, b, c]),
            (state(3, 15, 30), vec![b, c]),
            (state(4, 15, 30), vec![new_b, c]),
            (state(4, 30, 30), vec![]),
            (state(5, 40, 50), vec![d]),
        ];
        for (step, (state, _)) in history.iter().enumerate() {
            for (_, rows) in &history[..=step] {
                for live in history[step..].iter().flat_map(|(_, rows)| rows) {
                    assert_ne!(verdict(*live, *state, rows), Verdict::Garbage, "{live:?} in step {step}");
                }
            }
        }
        for gone in [a, b, c, new_b] {
            assert_eq!(verdict(gone, history[7].0, &history[7].1), Verdict::Garbage);
        }
    }
}
