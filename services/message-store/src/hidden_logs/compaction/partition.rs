//! Keeps the key index of one partition current, and finds keys with it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use trunkline_ports::{Batch, StorageError};
use trunkline_types::compaction::Compaction;
use trunkline_types::{MessageId, MutexExt as _, TopicId};
use trunkline_wire::internal::{FindKeyRequest, FoundKey, ReadRequest};

use crate::disk::keys;
use crate::error::StoreError;
use crate::hidden_logs::compaction::budget::is_paced;
use crate::hidden_logs::compaction::context::CompactionContext;
use crate::hidden_logs::compaction::entry::Entry;
use crate::hidden_logs::compaction::index::{KeyIndex, MergePolicy};
use crate::hidden_logs::compaction::source;
use crate::read::cold;

/// How long a search or a compaction waits for the index.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// How often it checks meanwhile whether the missing messages have arrived.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The time without a new message after which a partition is idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The number of IDs that an index adds at full speed when it starts. It covers the entries that a restart loses.
const BACKLOG_MIN: u64 = 1 << 18;
/// The bytes that a search reads of the records that an open transaction holds back.
const HELD_BYTES_MAX: u64 = 8 << 20;

/// The compactor's latest decision on whether a partition is due for compaction.
#[derive(Clone, Copy, PartialEq)]
enum Due {
    Unknown,
    No,
    Since(Instant),
}

struct State {
    index: Arc<KeyIndex>,
    readable_end: MessageId,
    /// The index adds the IDs below this one within the budget. It never rises, so the index keeps up with new messages.
    backlog_end: MessageId,
    /// When `readable_end` has last changed.
    written_at: Instant,
    compaction: Option<Compaction>,
    due: Due,
    expirable_below: MessageId,
    options_version: u64,
    revision: u64,
}

/// A compacted partition. [`Self::follow`] and [`Self::maintain`] must run in the same task.
pub(super) struct Partition {
    pub(super) context: Arc<CompactionContext>,
    pub(super) topic: TopicId,
    state: Mutex<State>,
    follow_wanted: Notify,
    maintenance_wanted: Notify,
    /// Changes when the index has advanced.
    advanced: watch::Sender<()>,
}

/// Returns a value that identifies a partition's compaction, or 0 for none.
pub(super) fn end_position(compaction: Option<Compaction>) -> MessageId {
    compaction.map_or(MessageId(0), |compaction| compaction.end_position)
}

fn empty_index(context: &CompactionContext, compaction: Option<Compaction>) -> Arc<KeyIndex> {
    let process = &context.rpc.ctx.process;
    KeyIndex::new(&context.runs, [process.random(), process.random()], end_position(compaction))
}

/// Returns whether `index` was started after `compaction`, and so has no entries for removed messages.
pub(super) fn is_current(index: &KeyIndex, compaction: Option<Compaction>) -> bool {
    index.built_for >= end_position(compaction)
}

impl Partition {
    pub(super) fn new(
        context: Arc<CompactionContext>,
        topic: TopicId,
        readable_end: MessageId,
        compaction: Option<Compaction>,
        saved: Option<Arc<KeyIndex>>,
    ) -> Self {
        let index = saved.unwrap_or_else(|| empty_index(&context, compaction));
        Self {
            context,
            topic,
            state: Mutex::new(State {
                index,
                readable_end,
                backlog_end: readable_end.saturating_sub(BACKLOG_MIN),
                written_at: Instant::now(),
                compaction,
                due: Due::Unknown,
                expirable_below: MessageId::FIRST,
                options_version: 0,
                revision: 0,
            }),
            follow_wanted: Notify::new(),
            maintenance_wanted: Notify::new(),
            advanced: watch::Sender::new(()),
        }
    }

    pub(super) fn index(&self) -> Arc<KeyIndex> {
        self.state.locked().index.clone()
    }

    /// Returns a number that changes with the partition's readable IDs, its compaction and its options.
    pub(super) fn revision(&self) -> u64 {
        self.state.locked().revision
    }

    /// Returns the ID below which the messages are known to hide no older value in another partition.
    pub(super) fn expirable_below(&self) -> MessageId {
        self.state.locked().expirable_below
    }

    pub(super) fn raise_expirable_below(&self, id: MessageId) {
        let mut state = self.state.locked();
        state.expirable_below = state.expirable_below.max(id);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.state.locked().written_at.elapsed() >= IDLE_AFTER
    }

    /// Returns whether `index` will get no further runs for now.
    fn is_settled(&self, index: &KeyIndex) -> bool {
        let readable_end = self.state.locked().readable_end;
        self.is_idle() && index.totals().end >= readable_end
    }

    fn has_backlog(&self) -> bool {
        let backlog_end = self.state.locked().backlog_end;
        self.index().totals().end < backlog_end
    }

    fn merge_policy(&self, index: &KeyIndex) -> MergePolicy {
        // The first compaction replaces the index, so merging all its runs before would be wasted.
        let awaits_compaction = {
            let state = self.state.locked();
            state.compaction.is_none() && state.due != Due::No
        };
        if self.has_backlog() {
            MergePolicy::Backlog
        } else if self.is_settled(index) && !awaits_compaction {
            MergePolicy::Idle
        } else {
            MergePolicy::Normal
        }
    }

    /// Returns whether runs are added faster than they are merged, which slows down searches more and more.
    pub(super) fn are_merges_late(&self) -> bool {
        let index = self.index();
        !self.has_backlog() && !self.is_settled(&index) && index.are_merges_late()
    }

    /// Records whether the partition is due for compaction.
    pub(super) fn set_due(&self, is_due: bool) {
        let mut state = self.state.locked();
        state.due = match state.due {
            _ if !is_due => Due::No,
            Due::Since(since) => Due::Since(since),
            Due::Unknown | Due::No => Due::Since(Instant::now()),
        };
    }

    /// Returns the time for which the partition has been due for compaction.
    pub(super) fn waiting(&self) -> Duration {
        match self.state.locked().due {
            Due::Since(since) => since.elapsed(),
            Due::Unknown | Due::No => Duration::ZERO,
        }
    }

    /// Takes the partition's latest state, and wakes the parts of its task that have work. Returns the number of IDs that
    /// have become readable.
    pub(super) fn update(
        &self,
        readable_end: MessageId,
        compaction: Option<Compaction>,
        options_version: u64,
    ) -> u64 {
        let new_ids = {
            let mut state = self.state.locked();
            if (state.readable_end, state.compaction, state.options_version)
                != (readable_end, compaction, options_version)
            {
                state.revision += 1;
            }
            state.options_version = options_version;
            let previous_end = std::mem::replace(&mut state.readable_end, readable_end);
            if previous_end != readable_end {
                state.written_at = Instant::now();
            }
            state.compaction = compaction;
            readable_end.saturating_since(previous_end)
        };
        let (index, is_idle) = (self.index(), self.is_idle());
        if index.totals().end < readable_end || index.is_corrupt() || (is_idle && index.unflushed().is_some())
        {
            self.follow_wanted.notify_one();
        }
        if !is_current(&index, compaction) || !index.runs_to_merge(self.merge_policy(&index)).is_empty() {
            self.maintenance_wanted.notify_one();
        }
        new_ids
    }

    /// Waits until the index reflects all IDs below `end`.
    pub(super) async fn index_at(&self, end: MessageId) -> Arc<KeyIndex> {
        let mut advanced = self.advanced.subscribe();
        loop {
            let index = self.index();
            if index.complete_below() >= end && !index.is_corrupt() {
                return index;
            }
            self.follow_wanted.notify_one();
            let _ = timeout(RECHECK_INTERVAL, advanced.changed()).await;
        }
    }

    /// Returns the newest message of `key`. Waits until that reflects all IDs below `end`.
    pub(super) async fn find(&self, key: &[u8], mut end: MessageId) -> Result<FoundKey, StoreError> {
        let rpc = &self.context.rpc;
        // A search must not wait for the budget.
        self.state.locked().backlog_end = MessageId(0);
        loop {
            let index = self.index_at(end).await;
            let permit = rpc.acquire_disk_permit().await?;
            let found = index.find(key).await;
            drop(permit);
            let (id, below) = match found {
                Ok((id, below)) if below >= end => (id, below),
                // A corrupt index is replaced, and no message is lost.
                Ok(_) | Err(StorageError::Corrupt(_)) => {
                    sleep(RECHECK_INTERVAL).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            let absent = FoundKey { indexed_below: below.0, ..FoundKey::default() };
            let Some(id) = id else { return Ok(absent) };
            let request = ReadRequest {
                topic_id: self.topic.0,
                from: id.0,
                max_messages: 1,
                max_bytes: 1,
                ..ReadRequest::default()
            };
            let read = rpc.read_local(request).await?;
            let (first, has_expired) = (source::first_id(&read)?, read.first_id > id.0);
            if first == Some(id) || (read.lost && !has_expired) {
                return Ok(FoundKey { message_id: id.0, read: Some(read), ..absent });
            } else if read.topic_deleted {
                return Err(StoreError::TopicDeleted);
            } else if first.is_none() && !has_expired {
                sleep(RECHECK_INTERVAL).await;
            } else if read.compacted_below > below.0 {
                // A message that the index has not reached may have replaced this one.
                end = MessageId(read.compacted_below);
            } else {
                return Ok(absent);
            }
        }
    }

    /// Finds those of the request's `keys` that have a value from the ID `earliest` on. It reads no message.
    pub(super) async fn find_values(
        &self,
        request: &FindKeyRequest,
        earliest: MessageId,
        end: MessageId,
    ) -> Result<FoundKey, StoreError> {
        self.state.locked().backlog_end = MessageId(0);
        let index = self.index_at(end).await;
        let _permit = self.context.rpc.acquire_disk_permit().await?;
        let (entries, below) = index.find_all(&request.keys).await?;
        if below < end {
            return Err(StoreError::NotIndexed(end.saturating_sub(1)));
        }
        let is_value = |entry: Entry| entry.id() >= earliest && !entry.deletes_at(request.commit_time_ms);
        let values = (0_u32..).zip(entries).filter(|(_, entry)| entry.is_some_and(is_value));
        let with_values = values.map(|(index, _)| index).collect();
        Ok(FoundKey { indexed_below: below.0, with_values, ..FoundKey::default() })
    }

    /// Adds those of `keys` to `found` that occur between its end and `end`. An open transaction keeps these records from the
    /// index, and any of them can become a value (I10). If there are too many to read, all keys count.
    pub(super) async fn add_held_values(
        &self,
        keys: &[Bytes],
        found: FoundKey,
        end: MessageId,
    ) -> Result<FoundKey, StoreError> {
        let (mut absent, mut bytes) = (BTreeSet::<Bytes>::from_iter(keys.iter().cloned()), 0);
        let (topic_id, from) = (self.topic.0, found.indexed_below);
        let mut request = ReadRequest {
            topic_id,
            from,
            max_bytes: source::PAGE_BYTES,
            uncommitted: true,
            ..ReadRequest::default()
        };
        while request.from < end.0 && bytes < HELD_BYTES_MAX {
            let read = cold::read_own_log(&self.context.rpc, request).await?;
            if read.batches.is_empty() && read.aborted == 0 {
                sleep(RECHECK_INTERVAL).await;
            }
            request.from = read.first_id + read.count() + u64::from(read.lost) + read.aborted;
            for batch in read.batches.into_iter().filter_map(|selected| selected.batch) {
                bytes += u64::from(batch.uncompressed_bytes);
                let opened = batch.open()?;
                for key in (0..batch.count).filter_map(|offset| opened.records().get(offset).key) {
                    absent.remove(key);
                }
            }
        }
        let values = (0_u32..).zip(keys).filter(|(index, key)| {
            request.from < end.0 || !absent.contains(&key[..]) || found.with_values.contains(index)
        });
        let with_values = values.map(|(index, _)| index).collect();
        Ok(FoundKey { with_values, ..found })
    }

    /// Adds new messages to the index.
    pub(super) async fn follow(&self) -> Infallible {
        loop {
            self.follow_wanted.notified().await;
            if let Err(error) = self.catch_up().await {
                tracing::debug!(topic = %self.topic, %error, "failed to extend a key index");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn catch_up(&self) -> Result<(), StoreError> {
        if self.index().is_corrupt() {
            tracing::warn!(topic = %self.topic, "a key index is corrupt, and is being rebuilt");
            let compaction = self.state.locked().compaction;
            self.replace(empty_index(&self.context, compaction)).await?;
        }
        while self.has_backlog() {
            let index = self.index();
            // The backlog pauses during a merge, which limits the number of runs. It also keeps the merged blocks apart from
            // short-lived ones, so that the segment cleaner copies little. The next update resumes the backlog.
            if !index.runs_to_merge(MergePolicy::Backlog).is_empty() {
                return Ok(());
            }
            if !self.context.budget.run(self.extend(&index)).await? {
                break;
            }
        }
        while self.extend(&self.index()).await? {}
        let index = self.index();
        if self.is_idle() && index.unflushed().is_some() {
            self.flush(&index).await?;
        }
        Ok(())
    }

    /// Adds one read to `index`. Returns whether more messages are readable.
    async fn extend(&self, index: &KeyIndex) -> Result<bool, StoreError> {
        let turns = if is_paced() { &self.context.paced_read_turns } else { &self.context.read_turns };
        let _turn = turns.take().await;
        // After a failed flush, the entries in memory must not grow further.
        self.flush_if_full(index).await?;
        let from = index.totals().end;
        let page = source::read(&self.context.rpc, self.topic, from, false).await?;
        if page.next > Entry::ID_END {
            return Err(StoreError::Invalid("message ID", "must be below 2^48 in a compacted topic"));
        }
        if page.next > from {
            index.add(page.indexed(), page.next, page.compacted_below);
            self.advanced.send_replace(());
        }
        self.flush_if_full(index).await?;
        Ok(page.has_more)
    }

    async fn flush_if_full(&self, index: &KeyIndex) -> Result<(), StoreError> {
        let is_full = index.unflushed().is_some_and(|entries| entries >= self.context.pending_share());
        if is_full { self.flush(index).await } else { Ok(()) }
    }

    async fn flush(&self, index: &KeyIndex) -> Result<(), StoreError> {
        self.check_space(0)?;
        index.flush().await?;
        self.save().await
    }

    /// Merges the runs of the index, and rebuilds it after a compaction.
    pub(super) async fn maintain(&self) -> Infallible {
        // A rebuild that has failed continues where it stopped.
        let mut unfinished = None;
        loop {
            self.maintenance_wanted.notified().await;
            let turn = self.context.index_turns.take().await;
            let (index, compaction) = (self.index(), self.state.locked().compaction);
            let result = if is_current(&index, compaction) {
                unfinished = None;
                self.context.budget.run(self.merge(&index, self.merge_policy(&index))).await
            } else {
                self.context.budget.run(self.rebuild(compaction, &mut unfinished)).await
            };
            drop((turn, index));
            if let Err(error) = result {
                tracing::debug!(topic = %self.topic, %error, "failed to merge or rebuild a key index");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn merge(&self, index: &KeyIndex, policy: MergePolicy) -> Result<(), StoreError> {
        let runs = index.runs_to_merge(policy);
        if runs.is_empty() {
            return Ok(());
        }
        self.check_space(runs.iter().map(|run| run.entries * Entry::BYTES as u64).sum())?;
        let view = self.context.rpc.partition(self.topic).await?;
        index.merge(&runs, view.map_or(MessageId(0), |view| view.earliest)).await?;
        self.save().await
    }

    /// Builds an index of the messages that `compaction` has kept. The old one serves searches meanwhile.
    async fn rebuild(
        &self,
        compaction: Option<Compaction>,
        unfinished: &mut Option<Arc<KeyIndex>>,
    ) -> Result<(), StoreError> {
        self.check_space(0)?;
        unfinished.take_if(|index| index.is_corrupt() || !is_current(index, compaction));
        let index = unfinished.get_or_insert_with(|| empty_index(&self.context, compaction)).clone();
        while self.extend(&index).await? {
            self.merge(&index, MergePolicy::Normal).await?;
        }
        index.flush().await?;
        *unfinished = None;
        self.replace(index).await
    }

    async fn replace(&self, index: Arc<KeyIndex>) -> Result<(), StoreError> {
        // The old runs must outlive the row that lists them.
        let _old = std::mem::replace(&mut self.state.locked().index, index);
        self.save().await
    }

    /// Writes the row of the index that is in use.
    async fn save(&self) -> Result<(), StoreError> {
        let (rpc, mut batch) = (&self.context.rpc, Batch::new());
        batch.put(keys::KEY_INDEXES, keys::topic_key(self.topic), self.index().row());
        rpc.storage.write(batch).await.map_err(|error| rpc.on_write_error(error))
    }

    /// Fails unless the disk has space for `bytes` above its reserve.
    pub(super) fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        if self.context.rpc.space.allows_new(bytes) { Ok(()) } else { Err(StoreError::DiskFull) }
    }
}
