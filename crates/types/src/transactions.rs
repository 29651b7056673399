//! The part of transactions that ordering groups and position groups share (ADR 46).
//!
//! A position group, the *transaction coordinator*, numbers and decides the transactions of a transactional ID. The Raft groups
//! that hold their records or offsets are its *participants*. A participant has one [`Slot`] for the ID, which admits the writes
//! of one transaction. An [`Advance`] ends that transaction, and admits the next.

use std::collections::BTreeMap;

use minicbor::{Decode, Decoder, Encode, decode};
use thiserror::Error;

use crate::ids::{GroupId, ProducerOwner};

/// Identifies a transaction in the whole cluster. Later transactions of a transactional ID have higher numbers. 0 stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct TransactionNumber(#[n(0)] pub u64);

impl TransactionNumber {
    /// Returns the number that the position group `coordinator` issues in its Raft entry `index`.
    pub fn new(coordinator: GroupId, index: u64) -> Self {
        Self(index << u16::BITS | u64::from(coordinator.number))
    }

    /// Returns the position group that has issued the number.
    #[allow(clippy::cast_possible_truncation, reason = "selects the low bits")]
    pub fn coordinator(self) -> GroupId {
        GroupId::position(self.0 as u16)
    }

    /// Returns the Raft index at which it was issued.
    pub fn index(self) -> u64 {
        self.0 >> u16::BITS
    }
}

/// The producer that holds a transactional ID (KIP-98).
// The order of the fields is part of the format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TransactionalProducer {
    /// The name that the application has chosen.
    #[n(0)]
    pub transactional_id: String,
    /// Kafka's producer ID.
    #[n(1)]
    pub id: i64,
    /// Kafka's producer epoch.
    #[n(2)]
    pub epoch: i16,
    /// The principal whose records the transaction admits. `None` without authentication.
    #[n(3)]
    pub owner: Option<ProducerOwner>,
}

/// The committed state of a transactional ID, as a Raft entry for its participants. It may be late or repeated.
// The order of the fields is part of the format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Advance {
    /// Identifies the slot. It is the first number of the transactional ID.
    #[n(0)]
    pub key: TransactionNumber,
    /// The open transaction, or else the next one. All lower ones have ended.
    #[n(1)]
    pub number: TransactionNumber,
    /// The transaction that was committed last. The coordinator commits another only when no slot has this one.
    #[n(2)]
    pub committed: TransactionNumber,
    /// Whether the participant admits `number`. Otherwise it removes the slot.
    #[n(3)]
    pub admits: bool,
    /// The coordinator's applied Raft index when this state was read.
    #[n(4)]
    pub as_of: u64,
    /// The producer of `number`.
    #[n(5)]
    pub producer: TransactionalProducer,
}

/// A participant's state for one transactional ID.
// The order of the fields is part of the format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Slot<T> {
    #[n(0)]
    key: TransactionNumber,
    /// The producer of the admitted transaction.
    #[n(1)]
    pub producer: TransactionalProducer,
    /// The records or offsets that the admitted transaction has written to this Raft group.
    #[n(2)]
    pub writes: T,
}

impl<T> Slot<T> {
    /// Returns the entry that aborts the admitted transaction and removes the slot, as if its coordinator had issued it at the
    /// Raft index `index`.
    pub fn abort(&self, index: u64) -> Advance {
        let (key, producer) = (self.key, self.producer.clone());
        Advance {
            key,
            number: TransactionNumber::new(key.coordinator(), index),
            producer,
            ..Advance::default()
        }
    }
}

/// A transaction that an [`Advance`] has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended<T> {
    /// Its number.
    pub number: TransactionNumber,
    /// `false` if it is aborted.
    pub is_committed: bool,
    /// Its producer.
    pub producer: TransactionalProducer,
    /// The records or offsets that the ended transaction wrote to this Raft group.
    pub writes: T,
}

/// The error for an [`Advance`] that could recreate a removed slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the state of the transactional ID may be outdated; read it again")]
pub struct Outdated;

/// The slots of one participant. `T` holds the writes of a transaction.
///
/// **Invariant** (I16): once a transaction has ended here, no slot admits it again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode)]
pub struct Slots<T> {
    #[n(0)]
    by_number: BTreeMap<TransactionNumber, Slot<T>>,
    /// The admitted transaction of each [`Advance::key`].
    #[cbor(skip)]
    numbers: BTreeMap<TransactionNumber, TransactionNumber>,
    /// By the number of the coordinator, the highest of its Raft indexes that has removed a slot. A state that was read at or
    /// after that index reflects all these removals, so they need no tombstones.
    #[n(1)]
    floors: BTreeMap<u16, u64>,
}

impl<T: Default> Slots<T> {
    /// Returns the slot that admits this transaction.
    pub fn get(&self, number: TransactionNumber) -> Option<&Slot<T>> {
        self.by_number.get(&number)
    }

    /// Like [`Self::get`], for adding a write.
    pub fn get_mut(&mut self, number: TransactionNumber) -> Option<&mut Slot<T>> {
        self.by_number.get_mut(&number)
    }

    /// Returns all slots, each with the transaction that it admits.
    pub fn iter(&self) -> impl Iterator<Item = (TransactionNumber, &Slot<T>)> {
        self.by_number.iter().map(|(number, slot)| (*number, slot))
    }

    /// Returns whether `advance` needs no Raft entry. A voter that lags may answer this, because slots never move back.
    pub fn is_applied(&self, advance: &Advance) -> bool {
        match self.numbers.get(&advance.key) {
            Some(number) => *number >= advance.number,
            None => !advance.admits && self.floor(advance) >= advance.number.index(),
        }
    }

    /// Applies `advance`, and returns the transaction that it has ended.
    ///
    /// # Errors
    /// [`Outdated`] if there is no slot, and one of the same coordinator was removed after [`Advance::as_of`].
    pub fn advance(&mut self, advance: &Advance) -> Result<Option<Ended<T>>, Outdated> {
        if self.is_applied(advance) {
            return Ok(None);
        }
        let Advance { key, number, committed, admits, as_of, .. } = *advance;
        let floor = self.floor(advance);
        let ended = self.numbers.remove(&key).and_then(|number| {
            let Slot { producer, writes, .. } = self.by_number.remove(&number)?;
            Some(Ended { number, is_committed: number == committed, producer, writes })
        });
        if !admits {
            self.floors.insert(key.coordinator().number, floor.max(number.index()));
        } else if ended.is_none() && as_of < floor {
            return Err(Outdated);
        } else {
            self.numbers.insert(key, number);
            self.by_number
                .insert(number, Slot { key, producer: advance.producer.clone(), writes: T::default() });
        }
        Ok(ended)
    }

    fn floor(&self, advance: &Advance) -> u64 {
        self.floors.get(&advance.key.coordinator().number).copied().unwrap_or(0)
    }
}

/// The stored fields of [`Slots`].
#[derive(Decode)]
struct StoredSlots<T> {
    #[n(0)]
    by_number: BTreeMap<TransactionNumber, Slot<T>>,
    #[n(1)]
    floors: BTreeMap<u16, u64>,
}

impl<'b, C, T: Decode<'b, C>> Decode<'b, C> for Slots<T> {
    fn decode(from: &mut Decoder<'b>, context: &mut C) -> Result<Self, decode::Error> {
        let StoredSlots { by_number, floors } = StoredSlots::<T>::decode(from, context)?;
        let numbers = by_number.iter().map(|(number, slot)| (slot.key, *number)).collect();
        Ok(Self { by_number, numbers, floors })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_transaction_is_never_admitted_again() {
        let at = |index| TransactionNumber::new(GroupId::position(3), index);
        let mut slots = Slots::<()>::default();
        // ((number, committed, admits, as of), the ended number and whether it is committed, the admitted number)
        for ((number, committed, admits, as_of), expected, admitted, why) in [
            ((1, 0, true, 2), Ok(None), Some(1), "the first use"),
            ((3, 1, true, 3), Ok(Some((1, true))), Some(3), "a commit"),
            ((3, 1, true, 4), Ok(None), Some(3), "a repeat"),
            ((1, 0, true, 2), Ok(None), Some(3), "a late entry"),
            ((5, 1, true, 5), Ok(Some((3, false))), Some(5), "an abort"),
            ((8, 5, false, 8), Ok(Some((5, true))), None, "a removal overtakes a commit"),
            ((5, 1, true, 6), Err(Outdated), None, "a late entry after the removal"),
            ((11, 5, false, 11), Ok(None), None, "a removal overtakes a creation"),
            ((8, 5, true, 9), Err(Outdated), None, "that creation"),
            ((11, 5, true, 12), Ok(None), Some(11), "the producer returns"),
            ((11, 5, false, 11), Ok(None), Some(11), "a late removal"),
        ] {
            let (number, committed) = (at(number), at(committed));
            let advance = Advance { key: at(1), number, committed, admits, as_of, ..Advance::default() };
            let result = slots.advance(&advance);
            assert_eq!(slots.is_applied(&advance), result.is_ok(), "{why}");
            let result = result.map(|ended| ended.map(|ended| (ended.number.index(), ended.is_committed)));
            assert_eq!(result, expected, "{why}");
            assert!(slots.iter().map(|(number, _)| number.index()).eq(admitted), "{why}");
        }
        let other = TransactionNumber::new(GroupId::position(2), 1);
        let advance = Advance { key: other, number: other, admits: true, as_of: 2, ..Advance::default() };
        assert_eq!(slots.advance(&advance), Ok(None), "each coordinator has its own indexes");
    }
}
