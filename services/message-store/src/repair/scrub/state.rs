//! The scrubber's schedule, pace and results. This is a pure state machine, and is saved as one row.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trunkline_api::admin_v1::{ScrubPass, ScrubStatus};
use trunkline_ports::storage::Verified;

use crate::error::RepairError;
use crate::repair::Item;

/// The lowest rate of a pass in bytes per second. A small store finishes early and then waits.
const RATE_MIN: u64 = 1 << 20;
/// The maximum number of failed repairs that are remembered for a retry, which bounds the saved row to about 1 MiB.
/// Further ones are only counted, and are found again by the next pass.
const RETRIES_MAX: usize = 65_536;

/// Returns `item` as the state holds it. Its worker is in the highest byte of its position, which no log or payload reaches.
pub(super) fn with_worker(item: Item, worker: u8) -> Item {
    match item {
        Item::Record { log, seq } => Item::Record { log, seq: seq | (u64::from(worker) << 56) },
        Item::Chunk { payload, index } => Item::Chunk { payload, index: index | (u32::from(worker) << 24) },
    }
}

/// The inverse of [`with_worker`].
pub(super) fn split_worker(item: Item) -> (u8, Item) {
    match item {
        Item::Record { log, seq } => (seq.to_be_bytes()[0], Item::Record { log, seq: seq & (u64::MAX >> 8) }),
        Item::Chunk { payload, index } => {
            (index.to_be_bytes()[0], Item::Chunk { payload, index: index & (u32::MAX >> 8) })
        }
    }
}

/// The persistent state of the scrubber. Times are wall-clock milliseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ScrubState {
    /// The number of the newest pass, or 0 before the first.
    passes: u64,
    started_ms: u64,
    /// The end of the last complete pass, or the creation of this state.
    completed_ms: u64,
    running: Option<Pass>,
    /// The last pass that has ended. It is complete unless `index_corrupt` is set.
    last: Option<Pass>,
    index_corrupt: bool,
    /// The items to retry, and whether each was found corrupt on every replica.
    failed: BTreeMap<Item, bool>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Pass {
    number: u64,
    /// The rate that an operator has requested in bytes per second, or 0.
    rate: u64,
    cursor: Option<Vec<u8>>,
    verified_bytes: u64,
    remaining_bytes: u64,
    corrupt: u64,
    repaired: u64,
    /// The number of failed repairs beyond [`RETRIES_MAX`].
    untracked: u64,
}

/// The outcome of a series of repairs, in items. Items that were deleted meanwhile are not counted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    /// Items that were not known to be corrupt.
    pub(super) new: u64,
    pub(super) repaired: u64,
    pub(super) failed: u64,
    /// Items that were not known to be corrupt on every replica.
    pub(super) newly_lost: u64,
}

impl ScrubState {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { completed_ms: now_ms, ..Self::default() }
    }

    /// Starts a pass in place of a running one, and returns its number.
    pub(super) fn start_pass(&mut self, now_ms: u64, rate: u64) -> u64 {
        (self.passes, self.started_ms) = (self.passes.saturating_add(1), now_ms);
        self.running = Some(Pass { number: self.passes, rate, ..Pass::default() });
        self.passes
    }

    /// Starts a pass if one is due. Returns the number and the cursor of the running pass.
    pub(super) fn next_page(&mut self, now_ms: u64, interval: Duration) -> Option<(u64, Option<Bytes>)> {
        // After the clock has gone back, the time since the last pass is unknown.
        let elapsed = now_ms.checked_sub(self.started_ms).map(Duration::from_millis);
        let is_due = self.passes == 0 || elapsed.is_none_or(|elapsed| elapsed >= interval);
        // Repairs work again, but only a pass can find the items that were not remembered.
        let can_repair_more = self.untracked() > 0 && self.failed.is_empty() && !self.index_corrupt;
        if self.running.is_none() && (is_due || can_repair_more) {
            self.start_pass(now_ms, 0);
        }
        self.running.as_ref().map(|pass| (pass.number, pass.cursor.clone().map(Bytes::from)))
    }

    /// Moves the pass `number` past `page`, unless it was replaced. Returns the time that the page should take at the
    /// rate of the pass, or `None` if the pass has ended.
    pub(super) fn advance(
        &mut self,
        number: u64,
        page: &Verified,
        now_ms: u64,
        interval: Duration,
    ) -> Option<Duration> {
        let pass = self.running.as_mut().filter(|pass| pass.number == number)?;
        pass.verified_bytes = pass.verified_bytes.saturating_add(page.bytes);
        pass.remaining_bytes = page.remaining_bytes;
        pass.cursor = page.next.as_ref().map(|next| next.to_vec());
        if page.next.is_none() {
            (self.last, self.completed_ms, self.index_corrupt) = (self.running.take(), now_ms, false);
            return None;
        }
        let total = pass.verified_bytes.saturating_add(pass.remaining_bytes);
        let rate = total.div_ceil(interval.as_secs().max(1)).max(pass.rate).max(RATE_MIN);
        Some(Duration::from_micros(page.bytes.saturating_mul(1_000_000) / rate))
    }

    /// Ends the pass `number` at a corrupt row of the index, which the cursor cannot pass.
    pub(super) fn abort_pass(&mut self, number: u64) {
        self.index_corrupt = true;
        if let Some(pass) = self.running.take_if(|pass| pass.number == number) {
            self.last = Some(pass);
        }
    }

    pub(super) fn items_to_retry(&self) -> Vec<Item> {
        self.failed.keys().copied().collect()
    }

    /// Records the results of repairs and adds them to `tally`. `found_by` is the number of the pass that has found the
    /// items, or `None` for retries.
    pub(super) fn record_repairs(
        &mut self,
        results: Vec<(Item, Result<(), RepairError>)>,
        found_by: Option<u64>,
        tally: &mut Tally,
    ) {
        let mut replaced = Pass::default();
        let pass = self.running.as_mut().filter(|pass| found_by.is_none_or(|number| number == pass.number));
        let pass = pass.unwrap_or(&mut replaced);
        for (item, result) in results {
            let was_lost = self.failed.remove(&item);
            if result == Err(RepairError::Deleted) {
                continue;
            }
            tally.new += u64::from(was_lost.is_none());
            pass.corrupt = pass.corrupt.saturating_add(found_by.is_some().into());
            let Err(error) = result else {
                tally.repaired += 1;
                pass.repaired = pass.repaired.saturating_add(1);
                continue;
            };
            let (is_lost, was_lost) = (error == RepairError::Lost, was_lost == Some(true));
            tally.failed += 1;
            tally.newly_lost += u64::from(is_lost && !was_lost);
            if self.failed.len() < RETRIES_MAX {
                self.failed.insert(item, is_lost || was_lost);
            } else {
                pass.untracked = pass.untracked.saturating_add(1);
            }
        }
    }

    /// Returns the time since the last complete pass, or since the creation of the state.
    pub(super) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.completed_ms))
    }

    pub(super) fn status(&self, now_ms: u64) -> ScrubStatus {
        let convert = |pass: &Pass| ScrubPass {
            number: pass.number,
            verified_bytes: pass.verified_bytes,
            remaining_bytes: pass.remaining_bytes,
            corrupt: pass.corrupt,
            repaired: pass.repaired,
        };
        ScrubStatus {
            running: self.running.as_ref().map(convert),
            last: self.last.as_ref().map(convert),
            age_seconds: self.age(now_ms).as_secs(),
            unrepaired: self.untracked().saturating_add(self.failed.len() as u64),
            index_corrupt: self.index_corrupt,
        }
    }

    /// Both passes count the same items, so their counts are not added.
    fn untracked(&self) -> u64 {
        self.running.iter().chain(&self.last).map(|pass| pass.untracked).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1_000);
    const MIB: u64 = 1 << 20;

    fn page(remaining_bytes: u64) -> Verified {
        let next = (remaining_bytes > 0).then(|| Bytes::from_static(b"next"));
        Verified { bytes: 4 * MIB, corrupt: Vec::new(), remaining_bytes, next }
    }

    #[test]
    fn items_keep_their_worker() {
        for item in
            [Item::Record { log: u32::MAX, seq: 1 << 48 }, Item::Chunk { payload: u64::MAX, index: 1 << 20 }]
        {
            assert_eq!(with_worker(item, 0), item, "the rows of a store with one worker do not change");
            assert_eq!(split_worker(with_worker(item, 255)), (255, item));
        }
    }

    #[test]
    fn rate_is_the_highest_of_schedule_request_and_floor() {
        for (requested, total, millis) in [(0, 8_000, 500), (0, 8, 4_000), (40, 8_000, 100), (2, 8_000, 500)]
        {
            let mut state = ScrubState::new(0);
            let pass = state.start_pass(0, requested * MIB);
            let pause = state.advance(pass, &page((total - 4) * MIB), 0, INTERVAL);
            assert_eq!(pause, Some(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn pass_is_due_after_the_interval_or_a_backward_jump() {
        for (now_ms, is_due) in [(5_999_999, false), (6_000_000, true), (4_000_000, true)] {
            let mut state = ScrubState::new(5_000_000);
            assert_eq!(state.next_page(5_000_000, INTERVAL), Some((1, None)));
            assert_eq!(state.advance(1, &page(0), 5_000_001, INTERVAL), None);
            assert_eq!(state.next_page(now_ms, INTERVAL).is_some(), is_due, "{now_ms}");
        }
    }

    #[test]
    fn replaced_pass_does_not_move_its_successor() {
        let mut state = ScrubState::new(0);
        let (old, new) = (state.start_pass(0, 0), state.start_pass(0, 0));
        state.advance(old, &page(0), 0, INTERVAL);
        assert_eq!(state.next_page(0, INTERVAL), Some((new, None)));
    }

    #[test]
    fn corrupt_index_is_reported_until_a_pass_completes() {
        let mut state = ScrubState::new(0);
        let pass = state.start_pass(0, 0);
        state.abort_pass(pass);
        assert!(state.status(0).index_corrupt && state.next_page(0, INTERVAL).is_none());
        let pass = state.start_pass(0, 0);
        state.advance(pass, &page(0), 0, INTERVAL);
        assert!(!state.status(0).index_corrupt);
    }

    #[test]
    fn damage_beyond_the_retry_limit_starts_another_pass() {
        let mut state = ScrubState::new(0);
        let pass = state.start_pass(0, 0);
        let items = (0..RETRIES_MAX as u64 + 5).map(|seq| Item::Record { log: 1, seq });
        let failed = items.map(|item| (item, Err(RepairError::Unreachable))).collect();
        state.record_repairs(failed, Some(pass), &mut Tally::default());
        state.advance(pass, &page(0), 0, INTERVAL);
        assert_eq!(
            (state.status(0).unrepaired, state.next_page(1, INTERVAL)),
            (RETRIES_MAX as u64 + 5, None)
        );
        let repaired = state.items_to_retry().into_iter().map(|item| (item, Ok(()))).collect();
        state.record_repairs(repaired, None, &mut Tally::default());
        assert_eq!((state.status(0).unrepaired, state.next_page(1, INTERVAL)), (5, Some((2, None))));
        state.advance(2, &page(0), 1, INTERVAL);
        assert_eq!(state.status(1).unrepaired, 0);
    }
}
