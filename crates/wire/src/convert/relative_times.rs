//! The delay and the TTL of a message whose push server did not know the commit time.

use trunkline_api::Message as _;
use trunkline_types::checksum;

use crate::internal::{CommitTimeRow, ReadResponse, RecordBody};

impl ReadResponse {
    /// Returns the ID of the last record. The response must have one.
    pub fn last_id(&self) -> u64 {
        self.first_id.saturating_add(self.records.len() as u64).saturating_sub(1)
    }

    /// Replaces the `relative_times` of the records with a due time and the end of a TTL. `rows` has the commit times
    /// of the records, in the order of their IDs.
    ///
    /// Returns `false` if such a record is left unchanged, because it is corrupt or has no commit time.
    pub fn resolve_times(&mut self, rows: &[CommitTimeRow]) -> bool {
        let mut is_complete = true;
        for (id, record) in (self.first_id..=u64::MAX).zip(&mut self.records) {
            let Ok(mut body) = RecordBody::decode(record.body.clone()) else { continue };
            let Some(times) = body.relative_times.take() else { continue };
            let row = rows[..rows.partition_point(|row| row.first_id <= id)].last();
            let Some(row) = row.filter(|_| checksum(&record.body) == record.checksum) else {
                is_complete = false;
                continue;
            };
            if body.due_ms > 0 {
                body.due_ms = body.due_ms.max(row.commit_time_ms.saturating_add(times.delay_ms));
            }
            if times.ttl_ms > 0 {
                body.expire_time_ms = row.commit_time_ms.saturating_add(times.ttl_ms);
            }
            record.body = body.encode_to_vec().into();
            record.checksum = checksum(&record.body);
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::{Record, RelativeTimes};

    fn record(due_ms: u64, expire_time_ms: u64, relative: Option<(u64, u64)>) -> Record {
        let relative_times = relative.map(|(delay_ms, ttl_ms)| RelativeTimes { delay_ms, ttl_ms });
        let body =
            RecordBody { due_ms, expire_time_ms, relative_times, ..RecordBody::default() }.encode_to_vec();
        Record { checksum: checksum(&body), body: body.into(), ..Record::default() }
    }

    #[test]
    fn relative_times_count_from_the_commit_time() {
        let corrupt = Record { checksum: 7, ..record(0, 0, Some((0, 50))) };
        let records = vec![
            record(0, 0, Some((0, 50))),
            record(1, 0, Some((20, 50))),
            record(9_000, 0, Some((0, 0))),
            record(5, 6, None),
            corrupt.clone(),
        ];
        let mut response = ReadResponse { first_id: 4, records, ..ReadResponse::default() };
        let row = |first_id, commit_time_ms| CommitTimeRow { first_id, commit_time_ms };
        assert!(!response.resolve_times(&[row(2, 1_000), row(5, 2_000)]));
        let expected = [
            record(0, 1_050, None),
            record(2_020, 2_050, None),
            record(9_000, 0, None),
            record(5, 6, None),
            corrupt,
        ];
        assert_eq!(response.records, expected);
    }
}
