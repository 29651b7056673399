//! The types of version 1 that both kinds of groups use.

use std::collections::BTreeMap;

use trunkline_types::{ProducerId, ProducerOwner};

frozen! {
    #[cbor(transparent)]
    pub(crate) struct Bytes(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>);
    pub(crate) struct ProducerSeq { #[n(0)] producer: ProducerId, #[n(1)] sequence: u64 }
    pub(crate) struct TransactionalProducer {
        #[n(0)] transactional_id: String, #[n(1)] id: i64, #[n(2)] epoch: i16,
        #[n(3)] owner: Option<ProducerOwner>,
    }
    pub(crate) struct Advance {
        #[n(0)] key: u64, #[n(1)] number: u64, #[n(2)] committed: u64, #[n(3)] admits: bool,
        #[n(4)] as_of: u64, #[n(5)] producer: TransactionalProducer,
    }
    struct Slot<T> { #[n(0)] key: u64, #[n(1)] producer: TransactionalProducer, #[n(2)] writes: T }
    pub(crate) struct Slots<T> { #[n(0)] by_number: BTreeMap<u64, Slot<T>>, #[n(1)] floors: BTreeMap<u16, u64> }
}

impl<T> Slots<T> {
    /// Returns whether no transaction has ever been admitted. Version 1 then leaves the slots out of a snapshot.
    pub(crate) fn is_unused(&self) -> bool {
        self.by_number.is_empty() && self.floors.is_empty()
    }
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { by_number: BTreeMap::new(), floors: BTreeMap::new() }
    }
}
