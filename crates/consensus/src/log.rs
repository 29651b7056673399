//! The Raft log of one group. Appended entries are readable from memory immediately, and become durable when
//! the node's shared writer has synced them.

mod metadata;
mod read;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::{Batch, ConsensusError, ScanLimit, Storage, StorageError};
use trunkline_types::{GroupId, MutexExt as _};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal as wire;

use crate::raft::{Entry, Flushed, LogId, LogState, OptionalSend, RaftLogStorage, Types, Vote};
use crate::writer::Writer;
use crate::{convert, entry, keys};
use metadata::LogMetadata;

/// A handle to one group's Raft log, which openraft appends to and reads from. Clones share the state.
#[derive(Clone)]
pub(crate) struct RaftLog(Arc<Shared>);

struct Shared {
    group: GroupId,
    storage: Arc<dyn Storage>,
    writer: Writer,
    inner: Mutex<Inner>,
    durable_changes: watch::Sender<()>,
    appended_at: watch::Sender<Option<Instant>>,
}

struct Inner {
    vote: Option<Vote>,
    committed: Option<LogId>,
    metadata: LogMetadata,
    tail: Tail,
    /// Number of appends so far. It identifies the write that makes an entry durable.
    writes: u64,
}

impl Inner {
    fn last_durable(&self) -> Option<LogId> {
        let index = self.metadata.last_index().and_then(|last| last.checked_sub(self.tail.unsynced_len()));
        let durable =
            index.and_then(|index| self.metadata.leader_of(index).map(|leader| LogId::new(leader, index)));
        durable.max(self.metadata.purged)
    }
}

impl fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Log").field(&self.0.group).finish()
    }
}

impl RaftLog {
    /// Loads the vote, the commit index and the log metadata, but no entries. `tail_bytes_max` limits the
    /// cache of entries that are already durable.
    pub(crate) async fn open(
        group: GroupId,
        storage: Arc<dyn Storage>,
        writer: Writer,
        tail_bytes_max: usize,
    ) -> Result<Self, ConsensusError> {
        let row = async |kind| storage.get(keys::STATE, keys::state(group, kind)).await;
        let vote = row(keys::StateKey::Vote).await?.map(decode_vote).transpose().map_err(corrupt)?;
        let committed =
            row(keys::StateKey::Committed).await?.map(decode_log_id).transpose().map_err(corrupt)?;
        let last = {
            let (from, to) = (keys::entry(group, 0), keys::entries_end(group));
            let rows = storage.scan_reverse(keys::LOG, from, to, ScanLimit::rows(1)).await?;
            rows.first().and_then(|(key, _)| keys::entry_index(key))
        };
        let metadata = match row(keys::StateKey::LogMetadata).await? {
            Some(bytes) => {
                wire::RaftLogMetadata::decode(bytes).map_err(|_| corrupt(Malformed("log metadata")))?
            }
            None => wire::RaftLogMetadata::default(),
        };
        let metadata = LogMetadata::from_message(&metadata, last).map_err(corrupt)?;
        // A stray key would move the end of the log far out, and openraft would scan the whole gap at the start.
        if let Some(middle) = metadata.middle()
            && storage.get(keys::LOG, keys::entry(group, middle)).await?.is_none()
        {
            return Err(corrupt(Malformed("entries have a gap")));
        }
        let next = metadata.last().map_or(0, |last| last.index() + 1);
        let inner = Inner { vote, committed, metadata, tail: Tail::new(next, tail_bytes_max), writes: 0 };
        let (durable_changes, appended_at) = (watch::Sender::new(()), watch::Sender::new(None));
        let inner = Mutex::new(inner);
        Ok(Self(Arc::new(Shared { group, storage, writer, inner, durable_changes, appended_at })))
    }

    /// Returns the latest vote, which may not be durable yet.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.inner().vote
    }

    /// See [`Writer::is_stuck`].
    pub(crate) fn is_stuck(&self) -> bool {
        self.0.writer.is_stuck()
    }

    /// Returns `true` if the log has no entries and none were purged.
    pub(crate) fn is_pristine(&self) -> bool {
        self.inner().metadata.last().is_none()
    }

    /// Returns the ID of the last entry of the durable prefix, or of the last purged entry if that prefix is
    /// empty.
    pub(crate) fn last_durable(&self) -> Option<LogId> {
        self.inner().last_durable()
    }

    /// Returns the last durable entry, if the leader in this log's vote appended it.
    ///
    /// The entry and the vote are read under one lock, and a vote is recorded before it is granted. The entry was thus
    /// durable before any vote for a later leader (conditions 1 to 3 of ADR 42).
    pub(crate) fn durable_in_term(&self) -> Option<LogId> {
        let inner = self.inner();
        let leader = inner.vote?.leader_id;
        inner.last_durable().filter(|last| *last.committed_leader_id() == leader)
    }

    /// Returns a receiver that is notified whenever appended entries become durable.
    pub(crate) fn durable_changes(&self) -> watch::Receiver<()> {
        self.0.durable_changes.subscribe()
    }

    /// Watches the time of the last append since the log was opened.
    pub(crate) fn appended_at(&self) -> watch::Receiver<Option<Instant>> {
        self.0.appended_at.subscribe()
    }

    /// Returns the ID of the entry at `index`, if the log has it or it is the last purged one.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        let inner = self.inner();
        match inner.metadata.purged.filter(|purged| index <= purged.index()) {
            Some(purged) => (index == purged.index()).then_some(purged),
            None if inner.metadata.last_index().is_none_or(|last| last < index) => None,
            None => inner.metadata.leader_of(index).map(|leader| LogId::new(leader, index)),
        }
    }

    /// Returns the ID of the last entry that this voter knows to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.inner().committed
    }

    /// Returns whether the log has an entry with exactly this leader and index. May also be `true` for a
    /// purged entry.
    pub(crate) fn contains(&self, log_id: &LogId) -> bool {
        let inner = self.inner();
        let is_in_range = inner.metadata.last_index().is_some_and(|last| log_id.index() <= last);
        is_in_range && inner.metadata.leader_of(log_id.index()) == Some(*log_id.committed_leader_id())
    }

    /// Returns whether this log has, or had, another entry at the index of `log_id`, as far as that is still known.
    pub(crate) fn contradicts(&self, log_id: &LogId) -> bool {
        let inner = self.inner();
        match inner.metadata.purged.filter(|purged| log_id.index() <= purged.index()) {
            Some(purged) => *log_id > purged,
            None => inner
                .metadata
                .leader_of(log_id.index())
                .is_some_and(|own| own != *log_id.committed_leader_id()),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.locked()
    }

    /// Adds `entries` to the in-memory tail. Returns the batch that persists them, and its write number.
    fn stage(&self, entries: impl IntoIterator<Item = Entry>) -> (Batch, u64) {
        let mut inner = self.inner();
        inner.writes += 1;
        let number = inner.writes;
        let mut batch = Batch::new();
        let mut metadata_changed = false;
        for entry in entries {
            let index = entry.log_id.index();
            let bytes = entry::encode(&entry);
            metadata_changed |= inner.metadata.push(&entry.log_id);
            inner.tail.push(index, &bytes, number);
            batch.put(keys::LOG, keys::entry(self.0.group, index), bytes);
        }
        if metadata_changed {
            self.put_metadata(&inner.metadata, &mut batch);
        }
        (batch, number)
    }

    fn put_metadata(&self, metadata: &LogMetadata, batch: &mut Batch) {
        let key = keys::state(self.0.group, keys::StateKey::LogMetadata);
        batch.put(keys::STATE, key, metadata.to_message().encode_to_vec());
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState> {
        let inner = self.inner();
        Ok(LogState { last_purged_log_id: inner.metadata.purged, last_log_id: inner.metadata.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.inner().vote = Some(*vote);
        let mut batch = Batch::new();
        let key = keys::state(self.0.group, keys::StateKey::Vote);
        batch.put(keys::STATE, key, convert::from_vote(vote).encode_to_vec());
        self.0.writer.write(batch).await;
        Ok(())
    }

    /// Saves the commit index with the next write, because it is not worth its own fsync. A voter that
    /// restarts with an older value applies the rest of its log once a leader reports it as committed.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.inner().committed = committed;
        if let Some(committed) = committed {
            let key = keys::state(self.0.group, keys::StateKey::Committed);
            let value = convert::from_log_id(&committed).encode_to_vec();
            self.0.writer.write_lazily(key, value.into());
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.inner().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: Flushed) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (batch, number) = self.stage(entries);
        self.0.appended_at.send_replace(Some(Instant::now()));
        let log = self.clone();
        let done = Box::new(move || {
            log.inner().tail.mark_durable(number);
            log.0.durable_changes.send_replace(());
            callback.io_completed(Ok(()));
        });
        self.0.writer.queue(batch, Some(done)).await;
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |last| last.index() + 1);
        let mut batch = Batch::new();
        {
            let mut inner = self.inner();
            inner.tail.truncate(from);
            if inner.metadata.truncate(from) {
                self.put_metadata(&inner.metadata, &mut batch);
            }
        }
        batch.delete_range(keys::LOG, keys::entry(self.0.group, from), keys::entries_end(self.0.group));
        self.0.writer.queue(batch, None).await;
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let mut batch = Batch::new();
        {
            let mut inner = self.inner();
            inner.tail.purge(upto.index());
            inner.metadata.purge(upto);
            self.put_metadata(&inner.metadata, &mut batch);
        }
        let group = self.0.group;
        batch.delete_range(keys::LOG, keys::entry(group, 0), keys::entry(group, upto.index() + 1));
        self.0.writer.queue(batch, None).await;
        Ok(())
    }
}

fn decode_vote(bytes: Bytes) -> Result<Vote, Malformed> {
    let vote = wire::RaftVote::decode(bytes).map_err(|_| Malformed("vote"))?;
    convert::to_vote(Some(&vote))
}

fn decode_log_id(bytes: Bytes) -> Result<LogId, Malformed> {
    let log_id = wire::RaftLogId::decode(bytes).map_err(|_| Malformed("committed"))?;
    convert::to_log_id(&log_id)
}

fn corrupt(malformed: Malformed) -> ConsensusError {
    ConsensusError::Storage(StorageError::Corrupt(format!("the Raft log's {}", malformed.0)))
}

// An in-memory cache of the newest log entries. It makes them readable before they are durable, and saves a
// disk read afterwards.

/// Encoded entries, contiguous from index `first`. An entry is never evicted before it is durable.
#[derive(Debug)]
pub(crate) struct Tail {
    first: u64,
    /// Each entry with the number of the write that persists it.
    entries: VecDeque<(Bytes, u64)>,
    bytes: usize,
    bytes_max: usize,
    /// Number of the last write that is durable.
    durable_write: u64,
}

impl Tail {
    pub(crate) fn new(next: u64, bytes_max: usize) -> Self {
        Self { first: next, entries: VecDeque::new(), bytes: 0, bytes_max, durable_write: 0 }
    }

    /// Returns the index of the first cached entry, or of the next entry if the cache is empty.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Adds an entry that write number `write` will persist. Replaces the entries from `index` on, and clears
    /// the cache if `index` leaves a gap.
    ///
    /// The entry is copied, because a follower's entries are small slices of receive buffers and would keep
    /// those buffers alive.
    pub(crate) fn push(&mut self, index: u64, entry: &[u8], write: u64) {
        if index != self.next() {
            self.truncate(index);
            if index != self.next() {
                *self = Self { durable_write: self.durable_write, ..Self::new(index, self.bytes_max) };
            }
        }
        self.bytes += entry.len();
        self.entries.push_back((Bytes::copy_from_slice(entry), write));
    }

    /// Returns the entry at `index` if it is cached.
    pub(crate) fn get(&self, index: u64) -> Option<&Bytes> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.entries.get(offset).map(|(entry, _)| entry)
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate(&mut self, index: u64) {
        while self.next() > index && !self.entries.is_empty() {
            if let Some((entry, _)) = self.entries.pop_back() {
                self.bytes -= entry.len();
            }
        }
        self.first = self.first.min(index);
    }

    /// Removes the entries up to and including `upto`.
    pub(crate) fn purge(&mut self, upto: u64) {
        while self.first <= upto && self.drop_first() {}
        self.first = self.first.max(upto + 1);
    }

    /// Marks all writes up to number `write` as durable, and evicts durable entries while the cache exceeds
    /// its budget.
    pub(crate) fn mark_durable(&mut self, write: u64) {
        self.durable_write = self.durable_write.max(write);
        while self.bytes > self.bytes_max
            && self.entries.front().is_some_and(|&(_, write)| write <= self.durable_write)
        {
            self.drop_first();
        }
    }

    /// Returns the number of entries at the end that are not durable yet.
    pub(crate) fn unsynced_len(&self) -> u64 {
        self.entries.iter().rev().take_while(|&&(_, write)| write > self.durable_write).count() as u64
    }

    fn drop_first(&mut self) -> bool {
        let Some((entry, _)) = self.entries.pop_front() else { return false };
        self.bytes -= entry.len();
        self.first += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(indexes: std::ops::Range<u64>) -> Tail {
        let mut tail = Tail::new(indexes.start, 30);
        for index in indexes {
            tail.push(index, &[0; 10], index);
        }
        tail
    }

    #[test]
    fn unsynced_entries_are_never_evicted() {
        let mut tail = tail(5..15);
        assert_eq!((tail.first(), tail.unsynced_len()), (5, 10));
        tail.mark_durable(6);
        assert_eq!(tail.unsynced_len(), 8);
        assert_eq!((tail.first(), tail.get(6), tail.get(7).is_some()), (7, None, true));
        tail.mark_durable(14);
        assert_eq!((tail.first(), tail.bytes), (12, 30));
    }

    #[test]
    fn overwritten_entry_needs_its_own_write() {
        let mut tail = tail(5..15);
        tail.truncate(7);
        for index in 7..15 {
            tail.push(index, &[1; 10], 20);
        }
        tail.mark_durable(14);
        assert_eq!((tail.first(), tail.get(7).map(|entry| entry[0])), (7, Some(1)));
        tail.mark_durable(20);
        assert_eq!(tail.first(), 12);
    }

    #[test]
    fn purge_truncate_and_gap_update_bounds() {
        let mut tail = tail(5..10);
        tail.purge(6);
        assert_eq!((tail.first(), tail.get(7).is_some()), (7, true));
        tail.truncate(3);
        assert_eq!((tail.first(), tail.next(), tail.bytes), (3, 3, 0));
        tail.push(20, b"x", 1);
        assert_eq!((tail.first(), tail.next(), tail.bytes), (20, 21, 1));
        tail.purge(30);
        assert_eq!((tail.first(), tail.next()), (31, 31));
    }
}
