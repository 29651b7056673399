//! The times of a message that depend on its commit time.
//!
//! - If its push server did not know the commit time, its delay and its TTL count from there. So does the TTL of a transaction's
//!   message.
//! - Its TTL does not run while an open transaction holds it back.

use std::ops::Range;

use crate::internal::{CommitTimeRow, Hold, PropertyRun, ReadResponse, RecordProperties};

impl RecordProperties {
    /// Returns whether [`ReadResponse::resolve_times`] must complete the record's times. `may_be_held` is whether its ID is below
    /// `held_below`. The times in a compacted log are complete.
    pub fn has_unresolved_times(&self, may_be_held: bool) -> bool {
        self.relative_times.is_some() || (may_be_held && self.expire_time_ms > 0)
    }
}

impl ReadResponse {
    /// Replaces the `relative_times` of the records with a due time and the end of a TTL, and extends the TTLs of the records in
    /// `holds`. `rows` has the commit times of the records. Both are in the order of their IDs. The records of one batch have the
    /// same commit time and the same hold.
    ///
    /// Returns `false` if such a record is left unchanged, because it is corrupt or has no commit time.
    pub fn resolve_times(&mut self, rows: &[CommitTimeRow], holds: &[Hold]) -> bool {
        let (mut is_complete, mut next_id) = (true, self.first_id);
        for selected in &mut self.batches {
            let id = next_id;
            next_id = id.saturating_add(selected.count());
            let Some(batch) = &mut selected.batch else { continue };
            let hold =
                holds.get(holds.partition_point(|hold| hold.end_id <= id)).filter(|hold| hold.first_id <= id);
            let runs = batch.property_runs().unwrap_or_default();
            if !runs.iter().any(|(_, properties)| properties.has_unresolved_times(hold.is_some())) {
                continue;
            }
            let row = rows[..rows.partition_point(|row| row.first_id <= id)].last();
            let Some(row) = row.filter(|_| batch.verify().is_ok()) else {
                is_complete = false;
                continue;
            };
            let held_ms = hold.map_or(0, |hold| hold.ended_ms.saturating_sub(row.commit_time_ms));
            batch.set_properties(
                runs.into_iter().map(|run| resolve(run, row.commit_time_ms, held_ms)).collect(),
            );
        }
        is_complete
    }
}

fn resolve(
    (offsets, mut properties): (Range<u32>, RecordProperties),
    commit_time_ms: u64,
    held_ms: u64,
) -> PropertyRun {
    if let Some(times) = properties.relative_times.take() {
        if properties.due_ms > 0 {
            properties.due_ms = properties.due_ms.max(commit_time_ms.saturating_add(times.delay_ms));
        }
        if times.ttl_ms > 0 {
            properties.expire_time_ms = commit_time_ms.saturating_add(times.ttl_ms);
        }
    }
    if properties.expire_time_ms > 0 {
        properties.expire_time_ms = properties.expire_time_ms.saturating_add(held_ms);
    }
    PropertyRun { count: offsets.end - offsets.start, properties: Some(properties) }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::Compression;
    use trunkline_types::TopicId;

    use super::*;
    use crate::convert::StoredMessage;
    use crate::internal::{RelativeTimes, SelectedBatch, StoredBatch};

    fn message(due_ms: u64, expire_time_ms: u64, relative: Option<(u64, u64)>) -> StoredMessage {
        let relative_times = relative.map(|(delay_ms, ttl_ms)| RelativeTimes { delay_ms, ttl_ms });
        let properties =
            RecordProperties { due_ms, expire_time_ms, relative_times, ..RecordProperties::default() };
        StoredMessage { properties, ..StoredMessage::default() }
    }

    fn batch(messages: &[StoredMessage]) -> SelectedBatch {
        SelectedBatch::whole(StoredBatch::encode(TopicId(1), messages, Compression::Unspecified))
    }

    #[test]
    fn relative_times_count_from_the_commit_time() {
        let mut corrupt = batch(&[message(0, 0, Some((0, 50)))]);
        corrupt.batch.as_mut().unwrap().checksum ^= 1;
        let batches = vec![
            batch(&[message(0, 0, Some((0, 50))), message(5, 6, None)]),
            batch(&[message(1, 0, Some((20, 50))), message(9_000, 0, Some((0, 0)))]),
            corrupt.clone(),
        ];
        let mut response = ReadResponse { first_id: 4, batches, ..ReadResponse::default() };
        let row = |first_id, commit_time_ms| CommitTimeRow { first_id, commit_time_ms };
        assert!(!response.resolve_times(&[row(2, 1_000), row(6, 2_000)], &[]));
        let expected = [
            batch(&[message(0, 1_050, None), message(5, 6, None)]),
            batch(&[message(2_020, 2_050, None), message(9_000, 0, None)]),
            corrupt,
        ];
        assert_eq!(response.batches, expected);
    }

    #[test]
    fn ttl_does_not_run_during_a_hold() {
        let (relative, absolute) = (message(0, 0, Some((0, 50))), message(0, 2_040, None));
        let messages =
            [absolute.clone(), relative.clone(), absolute, relative.clone(), message(0, 0, None), relative];
        let batches = messages.iter().map(|message| batch(std::slice::from_ref(message))).collect();
        let mut response = ReadResponse { first_id: 1, batches, ..ReadResponse::default() };
        let rows = [(1, 1_000), (3, 2_000), (4, 8_000)]
            .map(|(first_id, commit_time_ms)| CommitTimeRow { first_id, commit_time_ms });
        assert!(response.resolve_times(&rows, &[Hold { first_id: 2, end_id: 6, ended_ms: 9_000 }]));
        let expected =
            [2_040, 9_050, 9_040, 9_050, 0, 8_050].map(|end_ms| batch(&[message(0, end_ms, None)]));
        assert_eq!(response.batches, expected);
    }
}
