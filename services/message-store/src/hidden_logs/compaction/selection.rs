//! Applies the rules of [`CompactionPlan`] to the entries of a key index.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use roaring::RoaringTreemap;
use tokio::task::yield_now;
use trunkline_ports::StorageError;
use trunkline_types::MessageId;
use trunkline_wire::internal::CompactionPlan;

use crate::hidden_logs::compaction::entry::{Deletes, Entry};
use crate::hidden_logs::compaction::index::Snapshot;

/// The bytes that a compaction of a partition with ongoing writes must remove, and the least growth between two scans.
pub(super) const WORTHWHILE_BYTES: u64 = 1 << 20;
/// The number of IDs that are skipped before other tasks run.
const IDS_PER_YIELD: u64 = 1 << 12;

/// Whether a compaction keeps or removes a message, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The message is not below the compaction's bound.
    Beyond,
    Expired,
    /// The message is removed, because its key has this higher ID.
    Replaced(MessageId),
    /// The message deletes its key, and is removed.
    Deleted,
    /// The message deletes its key, and is kept for readers that are behind.
    Retained,
    Kept,
}

/// The IDs of the old tombstones and ended TTLs that may be removed. `None` means all.
pub(super) type Removable = Option<Arc<RoaringTreemap>>;

/// Returns the IDs of the tombstones and ended TTLs whose retention is over.
pub(super) async fn old_deletions(
    snapshot: &Snapshot,
    plan: CompactionPlan,
) -> Result<RoaringTreemap, StorageError> {
    let (mut merge, mut ids) = (snapshot.entries().await, RoaringTreemap::new());
    let mut rules = Rules { plan, previous: None, removable: None };
    while let Some(entries) = merge.next().await? {
        for entry in entries {
            if rules.verdict(entry) == Verdict::Deleted {
                ids.insert(entry.id().0);
            }
        }
    }
    Ok(ids)
}

/// Takes the entries of an index in ascending order.
struct Rules {
    removable: Removable,
    plan: CompactionPlan,
    /// The last entry below the bound.
    previous: Option<Entry>,
}

impl Rules {
    fn verdict(&mut self, entry: Entry) -> Verdict {
        let (plan, id) = (&self.plan, entry.id());
        if id.0 >= plan.below {
            return Verdict::Beyond;
        }
        let newer =
            self.previous.replace(entry).filter(|newer| newer.hash() == entry.hash() && newer.id() > id);
        let deletes = entry.deletes_at(plan.commit_time_ms);
        match newer {
            _ if id.0 < plan.earliest => Verdict::Expired,
            Some(newer) => Verdict::Replaced(newer.id()),
            None if !deletes || id.0 + 1 == plan.below => Verdict::Kept,
            None if id.0 >= plan.tombstones_below => Verdict::Retained,
            None if self.removable.as_ref().is_none_or(|ids| ids.contains(id.0)) => Verdict::Deleted,
            None => Verdict::Kept,
        }
    }
}

/// The effect that a compaction would have. Sizes are without compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Estimate {
    /// The number of unexpired entries below the bound.
    pub(super) entries: u64,
    pub(super) kept_bytes: u64,
    pub(super) removable_bytes: u64,
    /// Whether the topic's options require a compaction, however little it removes.
    pub(super) is_required: bool,
    /// Whether a later scan can have another result, because of a TTL or of a value in another partition.
    pub(super) can_change: bool,
    /// Whether a tombstone or an ended TTL would be removed.
    pub(super) has_old_deletions: bool,
}

impl Estimate {
    /// Scans an index that has reached `plan.below`. `compacted_below` is the bound of the previous compaction, or 0.
    /// `lag_max` is the topic's maximum compaction lag.
    pub(super) async fn scan(
        snapshot: &Snapshot,
        plan: CompactionPlan,
        compacted_below: MessageId,
        lag_max: Duration,
        removable: Removable,
    ) -> Result<Self, StorageError> {
        let (mut merge, mut rules) = (snapshot.entries().await, Rules { plan, previous: None, removable });
        let mut estimate = Self::default();
        if snapshot.totals.last_keyless.0 >= plan.earliest {
            estimate.kept_bytes = snapshot.totals.keyless_bytes;
        }
        while let Some(entries) = merge.next().await? {
            for entry in entries {
                let is_overdue = entry.id().0 < plan.overdue_below;
                let verdict = rules.verdict(entry);
                estimate.entries += u64::from(!matches!(verdict, Verdict::Beyond | Verdict::Expired));
                estimate.has_old_deletions |= verdict == Verdict::Deleted;
                let is_required = match verdict {
                    Verdict::Beyond | Verdict::Expired => continue,
                    Verdict::Replaced(newer) => newer.0 < plan.overdue_below,
                    Verdict::Deleted => match entry.deletes() {
                        // TTLs end all the time. Counting the lag from the end allows only one copy per lag.
                        Deletes::AtMs(end_ms) => {
                            estimate.can_change = true;
                            Duration::from_millis(plan.commit_time_ms - end_ms) >= lag_max
                        }
                        Deletes::Always | Deletes::Never => true,
                    },
                    // A tombstone's retention starts with the first compaction that covers it.
                    Verdict::Retained if entry.id() >= compacted_below => is_overdue,
                    Verdict::Retained | Verdict::Kept => {
                        estimate.kept_bytes += entry.bytes();
                        estimate.can_change |= matches!(entry.deletes(), Deletes::AtMs(_));
                        continue;
                    }
                };
                estimate.removable_bytes += entry.bytes();
                estimate.is_required |= is_required;
            }
        }
        Ok(estimate)
    }

    /// Counts aborted records, and expired or abandoned messages of the compacted log, which only a compaction frees. They are
    /// assumed to have the mean size.
    pub(super) fn add_expired(&mut self, messages: u64) {
        let mean_bytes = (self.kept_bytes + self.removable_bytes) / self.entries.max(1);
        self.removable_bytes = self.removable_bytes.saturating_add(messages.saturating_mul(mean_bytes));
    }

    /// Returns whether to compact.
    pub(super) fn is_due(&self, is_idle: bool) -> bool {
        let (removable, kept) = (self.removable_bytes, self.kept_bytes);
        self.is_required
            || removable >= kept.max(WORTHWHILE_BYTES)
            || (is_idle && removable > 0 && removable >= kept / 9)
    }
}

/// The messages that a compaction removes. It has those of one *window* of IDs in memory.
pub(super) struct Selection {
    snapshot: Snapshot,
    plan: CompactionPlan,
    removable: Removable,
    bytes_max: usize,
    window: Range<MessageId>,
    removed: RoaringTreemap,
}

impl Selection {
    /// `snapshot` must have reached `plan.below`. A window takes about `bytes_max` of memory at most.
    pub(super) fn new(
        snapshot: Snapshot,
        plan: CompactionPlan,
        removable: Removable,
        bytes_max: usize,
    ) -> Self {
        assert!(snapshot.totals.end.0 >= plan.below, "the index must have reached the compaction's bound");
        Self {
            snapshot,
            plan,
            removable,
            bytes_max,
            window: MessageId(0)..MessageId(0),
            removed: RoaringTreemap::new(),
        }
    }

    /// Returns whether the message `id` is removed. Scans the index if `id` is outside the window, so the IDs should ascend.
    pub(super) async fn removes(&mut self, id: MessageId) -> Result<bool, StorageError> {
        if !self.window.contains(&id) {
            self.scan(id).await?;
        }
        Ok(self.removed.contains(id.0))
    }

    /// Returns the first ID from `id` on that is not removed.
    pub(super) async fn skip_removed(&mut self, mut id: MessageId) -> Result<MessageId, StorageError> {
        while self.removes(id).await? {
            id += 1;
            if id.0.is_multiple_of(IDS_PER_YIELD) {
                yield_now().await;
            }
        }
        Ok(id)
    }

    async fn scan(&mut self, from: MessageId) -> Result<(), StorageError> {
        let (mut merge, mut rules) = (
            self.snapshot.entries().await,
            Rules { plan: self.plan, previous: None, removable: self.removable.clone() },
        );
        (self.window, self.removed) = (from..from, RoaringTreemap::new());
        let (mut window, mut unmeasured) = (from..MessageId::MAX, 0);
        while let Some(entries) = merge.next().await? {
            for entry in entries {
                let is_removed = matches!(rules.verdict(entry), Verdict::Replaced(_) | Verdict::Deleted);
                if is_removed && window.contains(&entry.id()) {
                    self.removed.insert(entry.id().0);
                    unmeasured += 1;
                }
            }
            // Measuring takes a time that is proportional to the size.
            if unmeasured > self.bytes_max / 256 {
                unmeasured = 0;
                while self.removed.serialized_size() > self.bytes_max
                    && self.removed.len() > 1
                    && let Some(middle) = self.removed.select(self.removed.len() / 2)
                {
                    self.removed.remove_range(middle..);
                    window.end = MessageId(middle);
                }
            }
        }
        self.window = window;
        Ok(())
    }
}
