//! Reads log entries from the in-memory tail, or from disk if they have been evicted.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};

use bytes::Bytes;
use trunkline_ports::ScanLimit;
use trunkline_wire::convert::Malformed;

use super::RaftLog;
use crate::raft::{Entry, LeaderId, LogId, OptionalSend, RaftLogReader, Types, Vote};
use crate::{entry, keys};

/// Byte limit of a limited read, which corresponds to one append message.
const READ_BYTES_MAX: usize = 1 << 20;
const SCAN_LIMIT: ScanLimit = ScanLimit { rows: 1_024, bytes: READ_BYTES_MAX };

/// The next step of a read.
enum Source {
    /// The remaining entries were taken from memory, and the read is complete.
    Memory,
    /// The next entries must be read from disk, up to this index (exclusive).
    Disk(u64),
    /// No entries remain, or the byte limit is reached.
    Done,
}

impl RaftLog {
    /// Returns the entries in `from..to`, stopping once `bytes_max` is reached. Returns at least one entry if
    /// the range has any.
    async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let mut read = ReadCursor { entries: Vec::new(), next_index: from, to, bytes: 0, bytes_max };
        loop {
            match self.source(&mut read) {
                Source::Memory | Source::Done => return Ok(read.entries),
                Source::Disk(to) => {
                    let rows = self.scan(read.next_index, to).await?;
                    if rows.is_empty() && read.entries.is_empty() {
                        // These entries never existed, because the log starts at a later index.
                        read.next_index = to;
                    } else {
                        self.take_rows(rows, &mut read)?;
                    }
                }
            }
        }
    }

    /// Determines the next step of `read`. Entries in memory are taken under the same lock, so that they
    /// cannot be evicted in between.
    fn source(&self, read: &mut ReadCursor) -> Source {
        let inner = self.inner();
        let purged = inner.metadata.purged.map_or(0, |purged| purged.index() + 1);
        if read.entries.is_empty() {
            read.next_index = read.next_index.max(purged);
        }
        let to = read.to.min(inner.metadata.last_index().map_or(0, |last| last + 1));
        if read.next_index >= to || read.is_full() {
            return Source::Done;
        }
        if read.next_index < inner.tail.first() {
            return Source::Disk(to.min(inner.tail.first()));
        }
        while read.next_index < to {
            let Some(row) = inner.tail.get(read.next_index) else { break };
            let Some(leader) = inner.metadata.leader_of(read.next_index) else { break };
            if read.is_full() || read.push(leader, row.clone()).is_err() {
                break;
            }
        }
        Source::Memory
    }

    /// Decodes rows from disk into `read`. Fails if they leave a gap after an entry that was already read.
    fn take_rows(&self, rows: Vec<(u64, Bytes)>, read: &mut ReadCursor) -> io::Result<()> {
        if rows.is_empty() {
            return Err(io::Error::other(format!(
                "entry {} of {} is not on disk",
                read.next_index, self.0.group
            )));
        }
        for (index, row) in rows {
            if index != read.next_index && !read.entries.is_empty() {
                return Err(io::Error::other(format!(
                    "entry {} of {} is missing",
                    read.next_index, self.0.group
                )));
            }
            // Entries that are missing at the start were purged concurrently.
            read.next_index = index;
            let leader = self.inner().metadata.leader_of(index);
            let leader = leader.ok_or_else(|| {
                io::Error::other(format!("the log metadata has no leader for entry {index}"))
            })?;
            read.push(leader, row).map_err(io::Error::other)?;
            if read.is_full() {
                break;
            }
        }
        Ok(())
    }

    async fn scan(&self, from: u64, to: u64) -> io::Result<Vec<(u64, Bytes)>> {
        let (from, to) = (keys::entry(self.0.group, from), keys::entry(self.0.group, to));
        let rows = self.0.storage.scan(keys::LOG, from, to, SCAN_LIMIT).await.map_err(io::Error::other)?;
        rows.into_iter()
            .map(|(key, value)| keys::entry_index(&key).map(|index| (index, value)))
            .collect::<Option<Vec<_>>>()
            .ok_or_else(|| io::Error::other("a key of the Raft log has the wrong length"))
    }
}

/// The state of a read in progress.
struct ReadCursor {
    entries: Vec<Entry>,
    /// Index of the next entry to read.
    next_index: u64,
    /// End of the requested range (exclusive).
    to: u64,
    bytes: usize,
    bytes_max: usize,
}

impl ReadCursor {
    fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max && !self.entries.is_empty()
    }

    fn push(&mut self, leader: LeaderId, row: Bytes) -> Result<(), Malformed> {
        self.bytes += row.len();
        self.entries.push(entry::decode(LogId::new(leader, self.next_index), row)?);
        self.next_index += 1;
        Ok(())
    }
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(&from) => from,
            Bound::Excluded(&before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&last) => last.saturating_add(1),
            Bound::Excluded(&to) => to,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        self.read(from, to, READ_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.inner().vote)
    }

    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        Ok(self.inner().metadata.last_of_each_leader(*range.start(), *range.end()))
    }
}
