//! Observes the stores' simulated disks to track which message is durable where.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use trunkline_ports::storage::Change;
use trunkline_ports::{ColumnFamily, ScanLimit, Storage as _};
use trunkline_testkit::MemoryStorage;
use trunkline_wire::Message as _;
use trunkline_wire::internal::{ChunkedPayload, Record, RecordBody};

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
pub(super) type StoreIndex = (usize, usize);

/// The former contents of a destroyed disk.
struct LostDisk {
    /// Its index in the list of disks.
    at: usize,
    messages: BTreeSet<MessageNumber>,
    /// When its store's replacement completed. Its copies must not count after this time.
    replaced: Option<Duration>,
}

/// An observer of all stores' disks. Cheap to clone.
#[derive(Clone)]
pub struct Disks {
    disks: Arc<Mutex<Vec<(StoreIndex, MemoryStorage)>>>,
    /// Per message, a bit mask of the disks on which it has become durable.
    durable: Arc<Mutex<BTreeMap<MessageNumber, u32>>>,
    lost: Arc<Mutex<Vec<LostDisk>>>,
}

impl fmt::Debug for Disks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Disks({})", self.disks().len())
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
                if chunk_keys(value).is_some_and(|mut keys| keys.all(|key| self.chunks.contains(&key))) =>
            {
                self.complete.insert(record_key.clone());
            }
            _ => {}
        }
    }
}

/// Returns the keys of all chunks that a row of `payloads` refers to.
fn chunk_keys(row: &Bytes) -> Option<impl Iterator<Item = Bytes> + use<>> {
    let number = row.get(..8)?.to_vec();
    let payload = ChunkedPayload::decode(row.slice(8..)).ok()?;
    Some((0..payload.count()).map(move |chunk| [&number[..], &chunk.to_be_bytes()].concat().into()))
}

impl Disks {
    /// Starts observing the disks, which must be sorted by (datacenter, store) index.
    pub fn watch(disks: Vec<(StoreIndex, MemoryStorage)>) -> Self {
        let watched =
            Self { disks: Arc::new(Mutex::new(disks)), durable: Arc::default(), lost: Arc::default() };
        for (at, (_, disk)) in watched.disks().iter().enumerate() {
            watched.watch_one(at, disk);
        }
        watched
    }

    fn disks(&self) -> MutexGuard<'_, Vec<(StoreIndex, MemoryStorage)>> {
        self.disks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn watch_one(&self, at: usize, disk: &MemoryStorage) {
        let (durable, payloads) = (self.durable.clone(), Mutex::new(Payloads::default()));
        disk.watch_disk(move |change| {
            let mut payloads = payloads.lock().unwrap_or_else(PoisonError::into_inner);
            payloads.observe(change);
            if let Change::Put(ColumnFamily { name: RECORDS, .. }, record_key, value) = change
                && let Some((message, is_large)) = message_of(value.clone())
                && (!is_large || payloads.complete.contains(record_key))
            {
                *durable.lock().unwrap_or_else(PoisonError::into_inner).entry(message).or_default() |=
                    1 << at;
            }
        });
    }

    fn durable(&self) -> MutexGuard<'_, BTreeMap<MessageNumber, u32>> {
        self.durable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lost(&self) -> MutexGuard<'_, Vec<LostDisk>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a store's disk was destroyed, and observes `disk` instead.
    pub fn replace(&self, store: StoreIndex, disk: MemoryStorage) {
        let mut disks = self.disks();
        if let Some(at) = disks.iter().position(|(candidate, _)| *candidate == store) {
            let had = |(message, bits): (&MessageNumber, &mut u32)| {
                let had = *bits & (1 << at) != 0;
                *bits &= !(1 << at);
                had.then_some(*message)
            };
            let messages = self.durable().iter_mut().filter_map(had).collect();
            self.lost().push(LostDisk { at, messages, replaced: None });
            self.watch_one(at, &disk);
            disks[at].1 = disk;
        }
    }

    /// Records that the replacement of a store with a destroyed disk has completed.
    pub fn mark_replaced(&self, store: StoreIndex, now: Duration) {
        let at = self.disks().iter().position(|(candidate, _)| *candidate == store);
        for lost in self.lost().iter_mut().filter(|lost| Some(lost.at) == at) {
            lost.replaced.get_or_insert(now);
        }
    }

    /// Returns the stores on which a message has become durable. Destroyed disks are included, because a
    /// response may predate their loss.
    pub fn copies(&self, message: MessageNumber) -> Copies {
        self.disks().iter().for_each(|(_, disk)| disk.settle());
        let durable = self.durable().get(&message).copied().unwrap_or_default();
        let lost = self.lost();
        let had = lost.iter().filter(|lost| lost.messages.contains(&message));
        self.copies_from_mask(had.fold(durable, |bits, lost| bits | 1 << lost.at))
    }

    /// Returns the copies of a message that were only on destroyed disks, each with the time after which it
    /// must not count.
    pub fn destroyed(&self, message: MessageNumber) -> Vec<(StoreIndex, Duration)> {
        let durable = self.durable().get(&message).copied().unwrap_or_default();
        let mut destroyed: BTreeMap<usize, Option<Duration>> = BTreeMap::new();
        for lost in self.lost().iter().filter(|lost| lost.messages.contains(&message)) {
            // If a store lost several disks, the last one wins. A disk that is not yet replaced is always the
            // last.
            destroyed.insert(lost.at, lost.replaced);
        }
        let disks = self.disks();
        let missing = destroyed.into_iter().filter(|(at, _)| durable & (1 << at) == 0);
        missing.filter_map(|(at, replaced)| Some((disks[at].0, replaced?))).collect()
    }

    fn copies_from_mask(&self, bits: u32) -> Copies {
        let disks = self.disks();
        let selected = disks.iter().enumerate().filter(|(at, _)| bits & (1 << at) != 0);
        Copies(selected.map(|(_, (store, _))| *store).collect())
    }

    /// Scans all disks and returns the current copies of every message.
    ///
    /// # Panics
    /// Panics if a disk cannot be read.
    pub async fn read(&self) -> BTreeMap<MessageNumber, Copies> {
        let mut bits: BTreeMap<MessageNumber, u32> = BTreeMap::new();
        let disks: Vec<MemoryStorage> = self.disks().iter().map(|(_, disk)| disk.reopen()).collect();
        for (at, disk) in disks.iter().enumerate() {
            let (from, to) = (Bytes::new(), Bytes::from_static(&[u8::MAX; 16]));
            let rows = disk.scan(ColumnFamily::new(RECORDS), from, to, ScanLimit::rows(usize::MAX)).await;
            for (key, value) in rows.expect("a disk in memory") {
                let Some((message, is_large)) = message_of(value) else { continue };
                if !is_large || has_payload(disk, &key).await {
                    *bits.entry(message).or_default() |= 1 << at;
                }
            }
        }
        bits.into_iter().map(|(message, bits)| (message, self.copies_from_mask(bits))).collect()
    }
}

/// Returns whether all chunks of the large record with this key are on the disk.
async fn has_payload(disk: &MemoryStorage, record_key: &Bytes) -> bool {
    let row = disk.get(ColumnFamily::new(PAYLOADS), record_key.clone()).await.expect("a disk in memory");
    let Some(keys) = row.as_ref().and_then(chunk_keys) else { return false };
    for key in keys {
        if disk.get(ColumnFamily::new(CHUNKS), key).await.expect("a disk in memory").is_none() {
            return false;
        }
    }
    true
}

/// Returns the message in a record row, and whether it is a large message.
fn message_of(row: Bytes) -> Option<(MessageNumber, bool)> {
    let record = Record::decode(row).ok()?;
    let body = RecordBody::decode(record.body).ok()?;
    match body.large {
        Some(_) => MessageNumber::of_key(&body.key).map(|message| (message, true)),
        None => number_of(&body.payload).map(|message| (message, false)),
    }
}
