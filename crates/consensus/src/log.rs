//! The Raft log of one group. Appended entries are readable from memory immediately, and become durable when
//! the node's shared writer has synced them.

mod read;
mod shape;
mod tail;

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use prost::Message as _;
use trunkline_ports::{Batch, ConsensusError, ScanLimit, Storage, StorageError};
use trunkline_types::GroupId;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal as wire;

use crate::raft::{Entry, Flushed, LogId, LogState, OptionalSend, RaftLogStorage, Types, Vote};
use crate::writer::Writer;
use crate::{convert, entry, keys};
use shape::Shape;
use tail::Tail;

/// A handle to one group's Raft log, which openraft appends to and reads from. Clones share the state.
#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

struct Shared {
    group: GroupId,
    storage: Arc<dyn Storage>,
    writer: Writer,
    inner: Mutex<Inner>,
}

struct Inner {
    vote: Option<Vote>,
    committed: Option<LogId>,
    shape: Shape,
    tail: Tail,
    /// Number of appends so far. It identifies the write that makes an entry durable.
    writes: u64,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Log").field(&self.0.group).finish()
    }
}

impl Log {
    /// Loads the vote, the commit index and the log metadata, but no entries. `tail_bytes_max` limits the
    /// cache of entries that are already durable.
    pub(crate) async fn open(
        group: GroupId,
        storage: Arc<dyn Storage>,
        writer: Writer,
        tail_bytes_max: usize,
    ) -> Result<Self, ConsensusError> {
        let row = async |what| storage.get(keys::STATE, keys::state(group, what)).await;
        let vote = row(keys::State::Vote).await?.map(decode_vote).transpose().map_err(corrupt)?;
        let committed = row(keys::State::Committed).await?.map(decode_log_id).transpose().map_err(corrupt)?;
        let last = {
            let (from, to) = (keys::entry(group, 0), keys::entries_end(group));
            let rows = storage.scan_back(keys::LOG, from, to, ScanLimit::rows(1)).await?;
            rows.first().and_then(|(key, _)| keys::entry_index(key))
        };
        let shape = match row(keys::State::LogShape).await? {
            Some(bytes) => wire::RaftLogShape::decode(bytes).map_err(|_| corrupt(Malformed("log shape")))?,
            None => wire::RaftLogShape::default(),
        };
        let shape = Shape::from_message(&shape, last).map_err(corrupt)?;
        // A stray key would move the end of the log far out, and openraft would scan the whole gap at the start.
        if let Some(middle) = shape.middle()
            && storage.get(keys::LOG, keys::entry(group, middle)).await?.is_none()
        {
            return Err(corrupt(Malformed("entries have a gap")));
        }
        let next = shape.last().map_or(0, |last| last.index() + 1);
        let inner = Inner { vote, committed, shape, tail: Tail::new(next, tail_bytes_max), writes: 0 };
        Ok(Self(Arc::new(Shared { group, storage, writer, inner: Mutex::new(inner) })))
    }

    /// Returns `true` if the log has no entries and none were purged.
    pub(crate) fn is_pristine(&self) -> bool {
        self.inner().shape.last().is_none()
    }

    /// Returns the ID of the last entry of the durable prefix, or of the last purged entry if that prefix is
    /// empty.
    pub(crate) fn last_on_disk(&self) -> Option<LogId> {
        let inner = self.inner();
        let index = inner.shape.last_index().and_then(|last| last.checked_sub(inner.tail.unwritten()));
        let on_disk =
            index.and_then(|index| inner.shape.leader_of(index).map(|leader| LogId::new(leader, index)));
        on_disk.max(inner.shape.purged)
    }

    /// Returns whether the log has an entry with exactly this leader and index. May also be `true` for a
    /// purged entry.
    pub(crate) fn contains(&self, log_id: &LogId) -> bool {
        let inner = self.inner();
        let is_there = inner.shape.last_index().is_some_and(|last| log_id.index() <= last);
        is_there && inner.shape.leader_of(log_id.index()) == Some(*log_id.committed_leader_id())
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds `entries` to the in-memory tail. Returns the batch that persists them, and its write number.
    fn admit(&self, entries: impl IntoIterator<Item = Entry>) -> (Batch, u64) {
        let mut inner = self.inner();
        inner.writes += 1;
        let number = inner.writes;
        let mut batch = Batch::new();
        let mut shape_changed = false;
        for entry in entries {
            let index = entry.log_id.index();
            let bytes = entry::encode(&entry);
            shape_changed |= inner.shape.push(&entry.log_id);
            inner.tail.push(index, &bytes, number);
            batch.put(keys::LOG, keys::entry(self.0.group, index), bytes);
        }
        if shape_changed {
            self.put_shape(&inner.shape, &mut batch);
        }
        (batch, number)
    }

    fn put_shape(&self, shape: &Shape, batch: &mut Batch) {
        let key = keys::state(self.0.group, keys::State::LogShape);
        batch.put(keys::STATE, key, shape.to_message().encode_to_vec());
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState> {
        let inner = self.inner();
        Ok(LogState { last_purged_log_id: inner.shape.purged, last_log_id: inner.shape.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.inner().vote = Some(*vote);
        let mut batch = Batch::new();
        let key = keys::state(self.0.group, keys::State::Vote);
        batch.put(keys::STATE, key, convert::from_vote(vote).encode_to_vec());
        self.0.writer.write(batch).await;
        Ok(())
    }

    /// Saves the commit index with the next write, because it is not worth its own fsync. A voter that
    /// restarts with an older value applies the rest of its log once a leader reports it as committed.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.inner().committed = committed;
        if let Some(committed) = committed {
            let key = keys::state(self.0.group, keys::State::Committed);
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
        let (batch, number) = self.admit(entries);
        let log = self.clone();
        let done = Box::new(move || {
            log.inner().tail.written(number);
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
            if inner.shape.truncate(from) {
                self.put_shape(&inner.shape, &mut batch);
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
            inner.shape.purge(upto);
            self.put_shape(&inner.shape, &mut batch);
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
