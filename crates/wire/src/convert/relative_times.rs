//! The delay and the TTL of a message whose push server did not know the commit time.

use std::ops::Range;

use crate::internal::{CommitTimeRow, PropertyRun, ReadResponse, RecordProperties};

impl ReadResponse {
    /// Replaces the `relative_times` of the records with a due time and the end of a TTL. `rows` has the commit times
    /// of the records, in the order of their IDs. The records of one batch have the same commit time.
    ///
    /// Returns `false` if such a record is left unchanged, because it is corrupt or has no commit time.
    pub fn resolve_times(&mut self, rows: &[CommitTimeRow]) -> bool {
        let (mut is_complete, mut next_id) = (true, self.first_id);
        for selected in &mut self.batches {
            let id = next_id;
            next_id = id.saturating_add(selected.count());
            let Some(batch) = &mut selected.batch else { continue };
            let runs = batch.property_runs().unwrap_or_default();
            if runs.iter().all(|(_, properties)| properties.relative_times.is_none()) {
                continue;
            }
            let row = rows[..rows.partition_point(|row| row.first_id <= id)].last();
            let Some(row) = row.filter(|_| batch.verify().is_ok()) else {
                is_complete = false;
                continue;
            };
            batch.set_properties(runs.into_iter().map(|run| resolve(run, row.commit_time_ms)).collect());
        }
        is_complete
    }
}

fn resolve((offsets, mut properties): (Range<u32>, RecordProperties), commit_time_ms: u64) -> PropertyRun {
    if let Some(times) = properties.relative_times.take() {
        if properties.due_ms > 0 {
            properties.due_ms = properties.due_ms.max(commit_time_ms.saturating_add(times.delay_ms));
        }
        if times.ttl_ms > 0 {
            properties.expire_time_ms = commit_time_ms.saturating_add(times.ttl_ms);
        }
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
        assert!(!response.resolve_times(&[row(2, 1_000), row(6, 2_000)]));
        let expected = [
            batch(&[message(0, 1_050, None), message(5, 6, None)]),
            batch(&[message(2_020, 2_050, None), message(9_000, 0, None)]),
            corrupt,
        ];
        assert_eq!(response.batches, expected);
    }
}
