//! The results that the writes to a compacted topic allow. A write without a known ID may have any ID, or none.

use std::time::Duration;

use crate::oracle::KeyWrite;

pub(super) const TOMBSTONE_RETENTION: Duration = Duration::from_secs(5);
/// The error of the cluster's retention time, which advances in steps.
const TIME_ERROR: Duration = Duration::from_secs(1);

/// Returns the highest known ID of `key`.
pub(super) fn newest_id(writes: &[KeyWrite], key: usize) -> Option<u64> {
    writes.iter().filter(|write| write.key == key).filter_map(|write| write.id).max()
}

/// Returns whether `key` can have the value with the ID `found`, or none, once the topic has the message `newest` of that key.
pub(super) fn allows_value(writes: &[KeyWrite], key: usize, newest: Option<u64>, found: Option<u64>) -> bool {
    let may_delete = |write: &KeyWrite| {
        write.key == key && write.is_tombstone && (write.id.is_none() || write.id >= newest)
    };
    match found {
        Some(_) => {
            found >= newest
                && writes.iter().any(|write| write.id == found && write.key == key && !write.is_tombstone)
        }
        None => newest.is_none() || writes.iter().any(may_delete),
    }
}

/// Describes the messages that were removed although they were neither replaced nor old tombstones.
pub(super) fn wrong_removals(writes: &[KeyWrite]) -> Vec<String> {
    let finding = |write: &KeyWrite| {
        let (id, removed_at) = write.id.zip(write.removed_at)?;
        let may_replace = |other: &KeyWrite| {
            other.key == write.key && other.sent <= removed_at && other.id.is_none_or(|other| other > id)
        };
        let age = removed_at.saturating_sub(write.sent);
        let has_expired = write.is_tombstone && age + TIME_ERROR >= TOMBSTONE_RETENTION;
        let kind = if write.is_tombstone { "tombstone" } else { "value" };
        (!has_expired && !writes.iter().any(may_replace))
            .then(|| format!("ID {id}, the newest {kind} of key {}, was removed after {age:?}", write.key))
    };
    writes.iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(id: u64) -> KeyWrite {
        KeyWrite { id: Some(id), ..KeyWrite::default() }
    }

    fn tombstone(id: u64) -> KeyWrite {
        KeyWrite { is_tombstone: true, ..value(id) }
    }

    #[test]
    fn rejects_stale_deleted_and_missing_values() {
        let writes = [value(1), tombstone(2), value(3)];
        let allowed =
            |newest| [None, Some(1), Some(2), Some(3)].map(|id| allows_value(&writes, 0, newest, id));
        assert_eq!(allowed(Some(1)), [true, true, false, true]);
        assert_eq!(allowed(Some(2)), [true, false, false, true]);
        assert_eq!(allowed(Some(3)), [false, false, false, true]);
    }

    #[test]
    fn detects_the_removal_of_a_newest_value_and_of_a_young_tombstone() {
        let removed = |write, seconds| KeyWrite { removed_at: Some(Duration::from_secs(seconds)), ..write };
        assert_eq!(wrong_removals(&[removed(value(1), 1), removed(tombstone(2), 5)]).len(), 0);
        assert_eq!(wrong_removals(&[value(1), removed(value(2), 9)]).len(), 1);
        assert_eq!(wrong_removals(&[removed(tombstone(1), 2)]).len(), 1);
    }
}
