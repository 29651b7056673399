//! Discards a stranded push, so that it cannot follow a later write of its producer (I13).
//!
//! A push at `ORDERED` or above is not acknowledged before it has IDs. If it stays without them, its producer gives up, and
//! continues through another store. Its batch therefore has an [`Expiry`]. The group discards the batch if both of these hold:
//!
//! - It is *late*: its expiry has passed, or its primary has restarted.
//! - Another origin log has got an ID in the partition that the primary had not seen. That may be the later write.
//!
//! Concurrent producers in a healthy cluster are not late, and a single producer in a slow cluster meets no other log.
//!
//! A client stream has further batches in flight behind a discarded one, and they must not get IDs either. Each batch of a
//! stream therefore has a [`Generation`]. A discard ends the generation, for the whole bucket of that primary. When the primary
//! learns of that, it stops the streams that have batches in flight, and starts the next generation.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use trunkline_types::{LogId, MessageId};

use super::assignment::Assignment;
use super::commit_time::EntryTime;
use super::report::Run;

/// Distinguishes an expiry from the `seen_below` of a conditional push. No ID has this bit.
const MARK: u64 = 1 << 63;
const GENERATION_BITS: u32 = 4;
const TICK_BITS: u32 = 26;
const ID_BITS: u32 = 33;
/// The resolution of an expiry. Batches within one tick can share a run. The ticks wrap after 49 days.
const TICK_MS: u64 = 64;
/// An expiry that is further ahead than this has wrapped, or comes from a wrong clock. It counts as passed.
const TICKS_AHEAD_MAX: u64 = 120_000 / TICK_MS;

fn low_bits(value: u64, bits: u32) -> u64 {
    value & ((1 << bits) - 1)
}

/// Counts the discards of streamed batches in one bucket of one primary, from 1 to 15 and then from 1 again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Generation(#[n(0)] u8);

impl Generation {
    /// The generation with which a store starts.
    pub const FIRST: Self = Self(1);

    /// Returns the generation after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 % ((1 << GENERATION_BITS) - 1) + 1)
    }
}

/// The condition of a batch whose push waits for its IDs. It takes the place of [`Run::seen_below`], with these bits:
///
/// | bits | content |
/// |---|---|
/// | 63 | always 1 |
/// | 59 to 62 | the [`Generation`], or 0 if the batch belongs to no stream |
/// | 33 to 58 | the low bits of the commit time at which the batch becomes late, in ticks of 64 ms |
/// | 0 to 32 | the low bits of the partition's next ID, as far as the primary knew it |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry(u64);

impl Expiry {
    /// Returns the condition of a batch that is late from the commit time `expires_ms` on.
    pub fn new(expires_ms: u64, seen_below: MessageId, generation: Option<Generation>) -> Self {
        let generation = generation.map_or(0, |generation| u64::from(generation.0));
        let tick = low_bits(expires_ms / TICK_MS, TICK_BITS);
        Self(
            MARK | (generation << (TICK_BITS + ID_BITS))
                | (tick << ID_BITS)
                | low_bits(seen_below.0, ID_BITS),
        )
    }

    /// Returns the expiry of `run`, if it has one.
    pub fn of(run: &Run) -> Option<Self> {
        (run.seen_below.0 & MARK != 0 && run.transaction().is_none()).then_some(Self(run.seen_below.0))
    }

    /// Removes the expiries from `assignment`, because feature version 1 cannot store their effects. A push server can learn
    /// of the next version before the leader does.
    pub fn remove_all(assignment: &mut Assignment) {
        let runs = assignment.logs.iter_mut().flat_map(|part| &mut part.runs);
        runs.filter(|run| run.seen_below.0 & MARK != 0).for_each(|run| run.seen_below = MessageId(0));
    }

    /// Returns the value for [`Run::seen_below`].
    pub fn encoded(self) -> MessageId {
        MessageId(self.0)
    }

    /// Returns `None` if the batch belongs to no stream.
    pub fn generation(self) -> Option<Generation> {
        let number = low_bits(self.0 >> (TICK_BITS + ID_BITS), GENERATION_BITS);
        u8::try_from(number).ok().filter(|number| *number > 0).map(Generation)
    }

    /// Returns whether the expiry has passed by both bounds of `time`. They differ much only while the voters' clocks do.
    pub(super) fn has_passed(self, time: EntryTime) -> bool {
        let tick = low_bits(self.0 >> ID_BITS, TICK_BITS);
        let is_ahead = |now_ms: u64| {
            (1..=TICKS_AHEAD_MAX).contains(&low_bits(tick.wrapping_sub(now_ms / TICK_MS), TICK_BITS))
        };
        !is_ahead(time.commit_ms) && !is_ahead(time.commit_ms.saturating_sub(time.ahead_ms))
    }

    /// Returns the partition's next ID as the primary knew it. `next_id` is the current one, which is never lower.
    pub(super) fn seen_below(self, next_id: MessageId) -> MessageId {
        MessageId(next_id.0.saturating_sub(low_bits(next_id.0.wrapping_sub(self.0), ID_BITS)))
    }
}

/// The generation whose streamed batches get IDs, for each store and bucket that has had a discard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Generations {
    /// Maps the node ID and the bucket to the counter of the store's incarnation, and its generation.
    #[n(0)]
    current: BTreeMap<(u64, u16), (u32, Generation)>,
}

impl Generations {
    /// Returns whether a batch of `log` with this `expiry` may get IDs. `is_stranded` is set if it is late, and has missed
    /// an ID of another log. The batch then ends its generation.
    pub(super) fn admit(&mut self, log: &LogId, expiry: Expiry, is_stranded: bool) -> bool {
        let Some(generation) = expiry.generation() else { return !is_stranded };
        let (key, incarnation) = ((log.node.0, log.bucket.0), log.incarnation.counter);
        let is_current = match self.current.get(&key) {
            Some(&current) if current.0 >= incarnation => current == (incarnation, generation),
            _ => generation == Generation::FIRST,
        };
        if is_current && is_stranded {
            self.current.insert(key, (incarnation, generation.next()));
        }
        is_current && !is_stranded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn expiry_passes_at_its_time_and_stays_passed() {
        let expiry = Expiry::new(NOW_MS, MessageId(1), None);
        for (case, commit_ms, ahead_ms, expected) in [
            ("before", NOW_MS - TICK_MS, 0, false),
            ("at its time", NOW_MS, 0, true),
            ("a month later", NOW_MS + 30 * DAY_MS, 0, true),
            ("from a clock that is a day ahead", NOW_MS - DAY_MS, 0, true),
            ("one voter's clock is a day ahead", NOW_MS + DAY_MS, DAY_MS + 1_000, false),
        ] {
            assert_eq!(
                expiry.has_passed(EntryTime { commit_ms, retention_ms: 0, ahead_ms }),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn fields_survive_the_encoding() {
        let generations = std::iter::successors(Some(Generation::FIRST), |previous| Some(previous.next()));
        for generation in generations.take(20).map(Some).chain([None]) {
            for (seen_below, next_id) in [(0, 1), (7, 7), (7, 900), ((1 << 40) - 3, (1 << 40) + 5)] {
                let expiry = Expiry::new(NOW_MS, MessageId(seen_below), generation);
                assert_eq!(
                    (expiry.generation(), expiry.seen_below(MessageId(next_id)).0),
                    (generation, seen_below)
                );
            }
        }
    }
}
