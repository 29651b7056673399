//! A store's decisions about the release of delayed messages: which messages form the next round, and when the store
//! takes over from another one.

use std::time::Duration;

use trunkline_types::limits::{RELEASE_CUTOFFS_MAX, RELEASE_ROUND_MESSAGES_MAX, RELEASES_PENDING_MAX};
use trunkline_types::releases::{Cutoff, DueKey, Releases, Round};
use trunkline_types::{MessageId, NodeId};

/// The number of round trips in which a healthy owner gives a due message its ID.
const RELEASE_ROUND_TRIPS: u32 = 4;
/// The additional wait for each rank, so that one replica takes over at a time.
const RANK_WAIT: Duration = Duration::from_millis(500);
/// The slowest expected copy of a large payload, in bytes per millisecond.
const LARGE_BYTES_PER_MS: u64 = 5_000;
/// How long an owner that is releasing other topics may take to propose a round.
const BUSY_ROUND_WAIT: Duration = Duration::from_secs(5);
/// How long an owner that is releasing other topics may take to copy a pending message.
const BUSY_COPY_WAIT: Duration = Duration::from_secs(60);

/// Selects the delayed messages of one topic that are due, for the next [round](crate#delays): the Raft entry that
/// releases them to the topic.
///
/// The caller passes the waiting messages to [`Self::offer`] in order of their due times, and then calls
/// [`Self::finish`].
#[derive(Debug)]
pub struct RoundBuilder<'a> {
    releases: &'a Releases,
    /// Covers the selected messages, and no other unreleased one that has been offered.
    cutoff: Option<Cutoff>,
    ids: Vec<MessageId>,
    ids_max: usize,
}

impl<'a> RoundBuilder<'a> {
    /// Starts to select the due messages of a topic's [delay log](crate#delays), the hidden topic in which delayed
    /// messages wait.
    ///
    /// `releases` describes the messages that earlier Raft entries have released. The caller must be able to offer
    /// every unreleased message whose ID in the delay log is below `indexed_end`. `now_ms` is an estimate of the Raft
    /// group's wall-clock time, in milliseconds since the Unix epoch.
    ///
    /// Returns `None` if an earlier entry was computed from more of the delay log than the caller has indexed.
    pub fn new(releases: &'a Releases, indexed_end: MessageId, now_ms: u64) -> Option<Self> {
        let ids_max =
            RELEASES_PENDING_MAX.saturating_sub(releases.pending.len()).min(RELEASE_ROUND_MESSAGES_MAX);
        // A cutoff with the same end replaces the last one, so it fits even at the limit.
        let end = if releases.cutoffs.len() < RELEASE_CUTOFFS_MAX { indexed_end } else { releases.end() };
        let cutoff = (ids_max > 0).then_some(Cutoff { end, last: DueKey { due_ms: now_ms, id: end } });
        (indexed_end >= releases.end()).then_some(Self { releases, cutoff, ids: Vec::new(), ids_max })
    }

    /// Considers the next waiting delayed message, and selects it if it is due and there is room. Messages must be
    /// offered in order of `key`, their due time and ID.
    ///
    /// Returns `false` once the selection is complete. The caller must continue until then, or until it has offered all
    /// due messages.
    pub fn offer(&mut self, key: DueKey) -> bool {
        let Some(cutoff) = self.cutoff.as_mut().filter(|cutoff| key <= cutoff.last) else { return false };
        if cutoff.covers(key) && !self.releases.is_released(key) {
            self.ids.push(key.id);
            if self.ids.len() == self.ids_max {
                cutoff.last = key;
            }
        }
        true
    }

    /// Returns `true` if the delayed message with this due time and ID must keep waiting, because neither this
    /// selection nor an earlier one releases it.
    pub fn leaves(&self, key: DueKey) -> bool {
        !self.releases.is_released(key) && !self.cutoff.is_some_and(|cutoff| cutoff.covers(key))
    }

    /// Returns the content of the Raft entry that releases the selected delayed messages. `proposer` is this store.
    /// `waiting_from` is the lowest ID of a message that [keeps waiting](Self::leaves), or `indexed_end` if there is
    /// none.
    pub fn finish(self, proposer: NodeId, waiting_from: MessageId) -> Round {
        Round { number: self.releases.round + 1, proposer, cutoff: self.cutoff, ids: self.ids, waiting_from }
    }
}

/// Decides when a store takes over the release of a topic's delayed messages from another replica.
///
/// One replica, the *owner*, releases the messages when they are due. The others only watch, and take over one at a
/// time if due messages get no IDs.
#[derive(Clone, Copy, Debug)]
pub struct ReleaseFailover {
    /// This store's place among the topic's replicas, by distance from the Raft leader. The nearest has 0.
    pub rank: u32,
    /// The longest round-trip time between two datacenters.
    pub round_trip: Duration,
}

impl ReleaseFailover {
    /// Returns how long this store waits for another replica to release due delayed messages, before it considers
    /// taking over. Stores farther from the Raft leader wait longer, so that one takes over at a time.
    pub fn patience(&self) -> Duration {
        self.round_trip * RELEASE_ROUND_TRIPS + RANK_WAIT * self.rank.max(1)
    }

    /// Returns `true` if this store must take over the release of delayed messages from their current owner, after
    /// messages have been due and none has got an ID for the time `stalled`.
    ///
    /// - `pending_bytes` is about the first message that is released but has no ID yet. It is the size of that
    ///   message's large payload, 0 if it has none, or `None` if there is no such message.
    /// - `owner_idle` is the time since the owner was last seen to release a message of any topic.
    pub fn takes_over(&self, stalled: Duration, pending_bytes: Option<u64>, owner_idle: Duration) -> bool {
        // The copies of a second store would only add to the load of an owner that works through a backlog.
        let backlog = match pending_bytes {
            _ if owner_idle > self.patience() => Duration::ZERO,
            Some(_) => BUSY_COPY_WAIT,
            None => BUSY_ROUND_WAIT,
        };
        let copy = Duration::from_millis(pending_bytes.unwrap_or(0) / LARGE_BYTES_PER_MS);
        stalled >= self.patience() + copy + backlog
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A delay log, its replicated state, and the messages that its rounds have listed.
    #[derive(Default)]
    struct Log {
        keys: BTreeSet<DueKey>,
        releases: Releases,
        released: Vec<MessageId>,
    }

    impl Log {
        fn end(&self) -> MessageId {
            MessageId::FIRST + self.keys.len() as u64
        }

        fn push(&mut self, due_ms: u64, count: usize) {
            for _ in 0..count {
                self.keys.insert(DueKey { due_ms, id: self.end() });
            }
        }

        /// Applies the next round, checks it, and returns the number of its messages.
        fn round(&mut self, now_ms: u64) -> usize {
            let mut builder = RoundBuilder::new(&self.releases, self.end(), now_ms).unwrap();
            let _ = self.keys.iter().all(|key| builder.offer(*key));
            let waiting_from = self.keys.iter().filter(|key| builder.leaves(**key)).map(|key| key.id).min();
            let round = builder.finish(NodeId(1), waiting_from.unwrap_or(self.end()));
            let before = self.releases.clone();
            assert!(self.releases.apply(&round, self.end(), now_ms), "{round:?} after {before:?}");
            let is_added = |key: &&DueKey| self.releases.is_released(**key) && !before.is_released(**key);
            let added: Vec<DueKey> = self.keys.iter().filter(is_added).copied().collect();
            assert_eq!(Vec::from_iter(added.iter().map(|key| key.id)), round.ids);
            assert!(added.iter().all(|key| key.due_ms <= now_ms), "a message is early");
            let mut trimmed = self.keys.iter().filter(|key| key.id < self.releases.copied_below());
            assert!(trimmed.all(|key| before.is_released(*key)), "a message is trimmed before its copy");
            self.released.extend(&round.ids);
            round.ids.len()
        }

        fn copy_all(&mut self) {
            self.releases.mark_copied(u64::MAX);
        }
    }

    #[test]
    fn backlog_is_released_in_bounded_rounds() {
        let mut log = Log::default();
        log.push(20, 5_000);
        log.push(10, 1);
        log.push(99, 1);
        assert_eq!([(); 6].map(|()| log.round(50)), [1_000, 1_000, 1_000, 1_000, 96, 0]);
        log.copy_all();
        assert_eq!(log.round(50), 905);
        assert_eq!((&log.released[..2], log.releases.cutoffs.len()), (&[5_001, 1].map(MessageId)[..], 1));
    }

    #[test]
    fn corrected_clock_neither_blocks_nor_hastens_messages() {
        let mut log = Log::default();
        log.push(500, 1);
        assert_eq!(log.round(1_000), 1, "the clocks are ahead");
        log.push(20, 1);
        assert_eq!([10, 20].map(|now_ms| log.round(now_ms)), [0, 1]);
        assert_eq!(log.releases.cutoffs.len(), 2);
    }

    #[test]
    fn rounds_continue_at_the_limit_of_cutoffs() {
        let mut log = Log::default();
        for due_ms in (1..=RELEASE_CUTOFFS_MAX as u64 + 2).rev() {
            log.push(due_ms, RELEASE_ROUND_MESSAGES_MAX + 1);
            assert!(log.round(100) > 0);
            log.copy_all();
        }
        while log.round(100) > 0 {
            log.copy_all();
        }
        assert_eq!((log.released.len(), log.releases.cutoffs.len()), (log.keys.len(), 1));
    }

    #[test]
    fn lagging_index_proposes_nothing() {
        let mut log = Log::default();
        log.push(1, 2);
        log.round(1);
        assert!(RoundBuilder::new(&log.releases, MessageId(2), 9).is_none());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn every_message_is_released_once(
            steps in prop::collection::vec((0_u64..50, 0_usize..700, 0_u64..50, any::<bool>()), 1..25),
        ) {
            let mut log = Log::default();
            for (due_ms, count, now_ms, copies) in steps {
                log.push(due_ms, count);
                log.round(now_ms);
                if copies {
                    log.copy_all();
                }
            }
            for _ in 0..25 {
                log.copy_all();
                log.round(50);
            }
            log.released.sort_unstable();
            prop_assert_eq!(&log.released, &Vec::from_iter(MessageId::FIRST.up_to(log.end())));
        }
    }

    #[test]
    fn takeover_waits_for_a_working_owner() {
        let (failover, ms) =
            (ReleaseFailover { rank: 1, round_trip: Duration::from_millis(100) }, Duration::from_millis);
        for (pending_bytes, owner_idle, wait) in [
            (None, Duration::MAX, ms(900)),
            (Some(0), Duration::MAX, ms(900)),
            (Some(100_000_000), Duration::MAX, ms(20_900)),
            (None, ms(100), ms(5_900)),
            (Some(0), ms(100), ms(60_900)),
        ] {
            let takes_over = |stalled| failover.takes_over(stalled, pending_bytes, owner_idle);
            assert_eq!([wait - ms(1), wait].map(takes_over), [false, true], "{wait:?}");
        }
    }
}
