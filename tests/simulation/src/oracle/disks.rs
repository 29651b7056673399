//! Observes the stores' simulated disks to track which message is durable where.

mod leftovers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Message as _;
use trunkline_ports::storage::Change;
use trunkline_ports::{ColumnFamily, ScanLimit, Storage};
use trunkline_testkit::MemoryStorage;
use trunkline_types::MutexExt as _;
use trunkline_wire::internal::{ChunkedPayload, SelectedBatch, StoredBatch};

pub use self::leftovers::{deleted_data, leftovers};
use super::number_of;
use super::record::MessageNumber;

/// The column families of a store that hold messages. The names must match
/// `services/message-store/src/disk/keys.rs`.
const RECORDS: &str = "records";
const PAYLOADS: &str = "payloads";
const CHUNKS: &str = "chunks";

/// The stores that have a copy of a message, as sorted (datacenter, store) indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Copies(pub Vec<(usize, usize)>);

impl Copies {
    /// Returns the number of stores with a copy.
    pub fn stores(&self) -> usize {
        self.0.len()
    }

    /// Returns the number of datacenters with a copy.
    pub fn datacenters(&self) -> usize {
        let mut all: Vec<usize> = self.0.iter().map(|(datacenter, _)| *datacenter).collect();
        all.dedup();
        all.len()
    }
}

/// A datacenter's index and a store's index within that datacenter.
pub type StoreIndex = (usize, usize);

/// A set of stores, with one [`bit`] for each.
type StoreSet = u128;
/// Three datacenters with this many stores fit into a [`StoreSet`].
const STORES_MAX: usize = 32;

fn bit((datacenter, store): StoreIndex) -> StoreSet {
    assert!(store < STORES_MAX, "a datacenter has at most {STORES_MAX} stores");
    1 << (datacenter * STORES_MAX + store)
}

/// The former contents of a destroyed disk.
struct LostDisk {
    store: StoreIndex,
    messages: BTreeSet<MessageNumber>,
    /// When its store's replacement completed. Its copies must not count after this time.
    replaced: Option<Duration>,
}

/// An observer of all stores' disks. Cheap to clone.
#[derive(Clone, Default)]
pub struct Disks {
    disks: Arc<Mutex<BTreeMap<StoreIndex, MemoryStorage>>>,
    /// Per message, the disks on which it has become durable.
    durable: Arc<Mutex<BTreeMap<MessageNumber, StoreSet>>>,
    lost: Arc<Mutex<Vec<LostDisk>>>,
}

impl fmt::Debug for Disks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Disks({})", self.disks.locked().len())
    }
}

/// Tracks the chunks and complete payloads on one disk. A large record counts as a copy only with its full
/// payload.
#[derive(Default)]
struct Payloads {
    chunks: BTreeSet<Bytes>,
    /// Keys of the records whose payload is complete.
    complete: BTreeSet<Bytes>,
}

impl Payloads {
    fn observe(&mut self, change: &Change) {
        match change {
            Change::Put(ColumnFamily { name: CHUNKS, .. }, key, _) => {
                self.chunks.insert(key.clone());
            }
            Change::DeleteRange(ColumnFamily { name: CHUNKS, .. }, from, to) => {
                self.chunks.retain(|key| key < from || key >= to);
            }
            Change::Put(ColumnFamily { name: PAYLOADS, .. }, record_key, value)
                if chunk_keys(record_key, value)
                    .is_some_and(|mut keys| keys.all(|key| self.chunks.contains(&key))) =>
            {
                self.complete.insert(record_key.clone());
            }
            _ => {}
        }
    }
}

/// Returns the keys of all chunks that the row of `payloads` with `record_key` refers to.
fn chunk_keys(record_key: &[u8], row: &Bytes) -> Option<impl Iterator<Item = Bytes> + use<>> {
    // With several workers, the worker's number precedes the log number and the sequence.
    let worker = &record_key[..record_key.len().checked_sub(12)?];
    let number = [worker, row.get(..8)?].concat();
    let payload = ChunkedPayload::decode(row.slice(8..)).ok()?;
    Some((0..payload.count()).map(move |chunk| [&number[..], &chunk.to_be_bytes()].concat().into()))
}

impl Disks {
    fn watch_one(&self, store: StoreIndex, disk: &MemoryStorage) {
        let (durable, payloads) = (self.durable.clone(), Mutex::new(Payloads::default()));
        disk.watch_disk(move |change| {
            let mut payloads = payloads.locked();
            payloads.observe(change);
            let Change::Put(ColumnFamily { name: RECORDS, .. }, key, value) = change else { return };
            let mut durable = durable.locked();
            for (message, is_large) in messages_of(value.clone()) {
                if !is_large || payloads.complete.contains(key) {
                    *durable.entry(message).or_default() |= bit(store);
                }
            }
        });
    }

    /// Starts observing a store's disk. If the store had another disk, records that it was destroyed.
    pub fn watch(&self, store: StoreIndex, disk: MemoryStorage) {
        self.watch_one(store, &disk);
        if self.disks.locked().insert(store, disk).is_some() {
            let had = |(message, stores): (&MessageNumber, &mut StoreSet)| {
                let had = *stores & bit(store) != 0;
                *stores &= !bit(store);
                had.then_some(*message)
            };
            let messages = self.durable.locked().iter_mut().filter_map(had).collect();
            self.lost.locked().push(LostDisk { store, messages, replaced: None });
        }
    }

    /// Records that the ordering groups no longer count the destroyed disks of `store`.
    pub fn mark_replaced(&self, store: StoreIndex, now: Duration) {
        for lost in self.lost.locked().iter_mut().filter(|lost| lost.store == store) {
            lost.replaced.get_or_insert(now);
        }
    }

    /// Returns the stores on which a message has become durable. Destroyed disks are included, because a
    /// response may predate their loss.
    pub fn copies(&self, message: MessageNumber) -> Copies {
        self.disks.locked().values().for_each(MemoryStorage::settle);
        let durable = self.durable.locked().get(&message).copied().unwrap_or_default();
        let lost = self.lost.locked();
        let had = lost.iter().filter(|lost| lost.messages.contains(&message));
        self.copies_in(had.fold(durable, |stores, lost| stores | bit(lost.store)))
    }

    /// Returns the copies of a message that were only on destroyed disks, each with the time after which it
    /// must not count.
    pub fn destroyed(&self, message: MessageNumber) -> Vec<(StoreIndex, Duration)> {
        let durable = self.durable.locked().get(&message).copied().unwrap_or_default();
        let mut destroyed: BTreeMap<StoreIndex, Option<Duration>> = BTreeMap::new();
        for lost in self.lost.locked().iter().filter(|lost| lost.messages.contains(&message)) {
            // If a store lost several disks, the last one wins. A disk that is not yet replaced is always the
            // last.
            destroyed.insert(lost.store, lost.replaced);
        }
        let missing = destroyed.into_iter().filter(|(store, _)| durable & bit(*store) == 0);
        missing.filter_map(|(store, replaced)| Some((store, replaced?))).collect()
    }

    fn copies_in(&self, stores: StoreSet) -> Copies {
        Copies(self.disks.locked().keys().copied().filter(|store| stores & bit(*store) != 0).collect())
    }

    /// Scans all disks and returns the current copies of every message.
    ///
    /// # Panics
    /// Panics if a disk cannot be read.
    pub async fn read(&self) -> BTreeMap<MessageNumber, Copies> {
        let mut copies: BTreeMap<MessageNumber, Copies> = BTreeMap::new();
        let disks: Vec<_> = self.disks.locked().iter().map(|(store, disk)| (*store, disk.reopen())).collect();
        for (store, disk) in disks {
            for (key, value) in all_rows(&disk, RECORDS).await {
                for (message, is_large) in messages_of(value) {
                    if !is_large || has_payload(&disk, &key).await {
                        let stores = &mut copies.entry(message).or_default().0;
                        if stores.last() != Some(&store) {
                            stores.push(store);
                        }
                    }
                }
            }
        }
        copies
    }
}

async fn all_rows(disk: &dyn Storage, family: &'static str) -> Vec<(Bytes, Bytes)> {
    let (from, to) = (Bytes::new(), Bytes::from_static(&[u8::MAX; 16]));
    disk.scan(ColumnFamily::new(family), from, to, ScanLimit::rows(usize::MAX))
        .await
        .expect("a disk in memory")
}

/// Returns whether all chunks of the large record with this key are on the disk.
async fn has_payload(disk: &MemoryStorage, record_key: &Bytes) -> bool {
    let row = disk.get(ColumnFamily::new(PAYLOADS), record_key.clone()).await.expect("a disk in memory");
    let Some(keys) = row.as_ref().and_then(|row| chunk_keys(record_key, row)) else { return false };
    for key in keys {
        if disk.get(ColumnFamily::new(CHUNKS), key).await.expect("a disk in memory").is_none() {
            return false;
        }
    }
    true
}

/// Returns the messages of the batch in a row of `records`, and whether each is large. A large message is alone in its
/// batch, so its row of `payloads` has the same key.
fn messages_of(row: Bytes) -> Vec<(MessageNumber, bool)> {
    let messages =
        StoredBatch::decode(row).ok().and_then(|batch| SelectedBatch::whole(batch).messages().ok());
    let numbered = messages.into_iter().flatten().filter_map(|stored| match stored.properties.large {
        Some(_) => MessageNumber::of_key(&stored.content.key).map(|message| (message, true)),
        None => number_of(&stored.content.payload).map(|message| (message, false)),
    });
    numbered.collect()
}
