use trunkline_ports::storage::Change;
use trunkline_testkit::storage::Visibility;
use trunkline_testkit::{MemoryStorage, Random};

use super::*;

const JOURNAL_BYTES: usize = 4 << 10;
/// A table with groups, and one without.
const FAMILIES: [ColumnFamily; 2] = [keys::INDEX, keys::SIZES];
const GROUPS: u64 = 3;
const IDS: u64 = 300;

async fn open(disk: &MemoryStorage) -> JournaledStorage {
    JournaledStorage::open(Arc::new(disk.reopen()), JOURNAL_BYTES).await.unwrap()
}

fn key(group: u64, id: u64) -> Bytes {
    keys::pair_value(group, id)
}

fn put(family: ColumnFamily, key: Bytes, value: &'static [u8]) -> Batch {
    Batch { changes: vec![Change::Put(family, key, Bytes::from_static(value))] }
}

async fn all_rows(storage: &dyn Storage, family: ColumnFamily) -> Vec<Row> {
    storage.scan(family, Bytes::new(), vec![0xff; 64].into(), ScanLimit::rows(usize::MAX)).await.unwrap()
}

fn small(random: &Random, end: u64) -> usize {
    usize::try_from(random.below(end)).unwrap()
}

/// Returns a key, or a bound that is shorter or longer than a key.
fn random_bound(random: &Random) -> Bytes {
    let key = key(random.below(GROUPS + 1), random.below(IDS));
    match random.below(8) {
        0 => key.slice(..8),
        1 => [&key[..], &[0]].concat().into(),
        _ => key,
    }
}

fn random_batch(random: &Random) -> Batch {
    let mut batch = Batch::new();
    for _ in 0..=random.below(4) {
        let family = FAMILIES[small(random, 2)];
        let (group, first) = (random.below(GROUPS), random.below(IDS));
        let ids = first..first + 1 + random.below(40);
        match random.below(20) {
            0 => batch.delete_range(family, random_bound(random), random_bound(random)),
            1..4 => batch.delete_range(family, key(group, ids.start), key(group, ids.end)),
            4..7 => ids.for_each(|id| batch.delete(family, key(group, id))),
            _ => {
                for id in ids.step_by(1 + small(random, 3)) {
                    let size = small(random, if random.one_in(10) { 600 } else { 60 });
                    batch.put(family, key(group, id), vec![random.bits().to_be_bytes()[0]; size]);
                }
            }
        }
    }
    batch
}

/// Returns a disk in the previous format, and a plain storage with the same rows.
async fn previous_format(random: &Random) -> (MemoryStorage, MemoryStorage) {
    let expected = MemoryStorage::new();
    for _ in 0..random.below(10) {
        expected.write(random_batch(random)).await.unwrap();
    }
    (expected.duplicate(), expected)
}

async fn assert_same_rows(storage: &dyn Storage, expected: &dyn Storage, random: &Random, seed: u64) {
    for family in FAMILIES {
        assert_eq!(all_rows(storage, family).await, all_rows(expected, family).await, "seed {seed}");
        let (from, to) = (random_bound(random), random_bound(random));
        let (from, to) = (from.clone().min(to.clone()), from.max(to));
        let rows = [1, 2, 50, usize::MAX][small(random, 4)];
        let limit = ScanLimit { rows, bytes: if random.one_in(4) { 500 } else { usize::MAX } };
        let range = |group| KeyRange { from: key(group, random.below(IDS)), to: key(group, IDS), rows };
        let ranges = vec![range(0), range(0), range(2), range(1)];
        let mut results = Vec::new();
        for storage in [storage, expected] {
            results.push((
                storage.get(family, from.clone()).await,
                storage.scan(family, from.clone(), to.clone(), limit).await,
                storage.scan_reverse(family, from.clone(), to.clone(), limit).await,
                storage.scan_ranges(family, ranges.clone(), ScanLimit::rows(120)).await,
            ));
        }
        assert_eq!(results[0], results[1], "seed {seed}: {from:x}..{to:x} with {limit:?}");
    }
}

/// Opens a copy of the disk after every step of packing, and sometimes continues with that copy.
#[tokio::test(start_paused = true)]
async fn rows_match_a_plain_storage_after_a_crash_at_any_write() {
    for seed in 0..8 {
        let random = Random::new(seed);
        let (disk, expected) = previous_format(&random).await;
        let mut disk = disk.with_sync_latency(Duration::from_millis(1));
        let mut storage = open(&disk).await;
        for _ in 0..6 {
            let journal = storage.0.clone();
            let mut packing = Box::pin(async move { journal.pack().await.unwrap() }).fuse();
            let mut crashed = None;
            for _ in 0..8 {
                // The packing takes one step, while another commit is written and the rows are read.
                let _ = futures::poll!(&mut packing);
                let batch = random_batch(&random);
                storage.write(batch.clone()).await.unwrap();
                expected.write(batch).await.unwrap();
                assert_same_rows(&storage, &expected, &random, seed).await;

                let copy = disk.duplicate();
                let restarted = open(&copy).await;
                assert_same_rows(&restarted, &expected, &random, seed).await;
                crashed = random.one_in(12).then_some((copy, restarted));
                if crashed.is_some() {
                    break;
                }
                tokio::time::sleep(PACK_PAUSE).await;
            }
            match crashed {
                Some(next) => (disk, storage) = next,
                None if futures::future::FusedFuture::is_terminated(&packing) => {}
                None => packing.await,
            }
        }
        let storage = open(&disk).await;
        storage.0.pack().await.unwrap();
        assert!(disk.is_empty(keys::JOURNAL));
        assert_same_rows(&open(&disk).await, &expected, &random, seed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn interleaved_topics_need_one_row_per_commit_and_one_page_per_topic() {
    let disk = MemoryStorage::new();
    let storage = open(&disk).await;
    for round in 0..2 {
        for id in round * 10..(round + 1) * 10 {
            let mut batch = Batch::new();
            for topic in 0..100 {
                batch.put(keys::INDEX, key(topic, id), vec![0; 20]);
                batch.put(keys::MARKS, key(topic, id).slice(..8), vec![0; 16]);
            }
            storage.write(batch).await.unwrap();
        }
        assert_eq!(disk.len(keys::JOURNAL), 10);
        storage.0.pack().await.unwrap();
    }
    assert_eq!([keys::JOURNAL, keys::INDEX, keys::MARKS].map(|family| disk.len(family)), [0, 200, 2]);
    assert_eq!(storage.0.state.locked().layers.bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn batch_is_atomic_for_readers() {
    for visibility in [Visibility::AtOnce, Visibility::AtSync] {
        let disk =
            MemoryStorage::new().with_sync_latency(Duration::from_millis(5)).with_visibility(visibility);
        let storage = open(&disk).await;
        let mut batch = put(keys::INDEX, key(1, 1), b"indexed");
        batch.put(keys::TOPICS, key(1, 1), Bytes::new());
        drop(storage.write(batch));
        if visibility == Visibility::AtSync {
            let early = storage.get(keys::INDEX, key(1, 1)).now_or_never();
            assert_eq!(early, Some(Ok(None)), "a hanging write does not block reads");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(storage.get(keys::TOPICS, key(1, 1)).await.unwrap().is_some());
        assert_eq!(storage.get(keys::INDEX, key(1, 1)).await.unwrap().unwrap(), "indexed");
    }
}

#[tokio::test(start_paused = true)]
async fn writes_wait_while_the_journal_is_too_large() {
    let storage = open(&MemoryStorage::new()).await;
    let mut batch = Batch::new();
    batch.put(keys::INDEX, key(1, 1), vec![0; JOURNAL_BYTES + HEADROOM_BYTES]);
    let mut written = storage.write(batch);
    assert!(futures::poll!(&mut written).is_pending());
    tokio::select! {
        result = written => result.unwrap(),
        error = storage.keep_packing() => panic!("{error}"),
    }
    assert_eq!(storage.0.state.locked().layers.bytes(), 0);
}

#[tokio::test]
async fn encoded_rows_keep_their_order_with_the_changes_of_the_batch() {
    let storage = open(&MemoryStorage::new()).await;
    let (mut batch, mut row) = (put(keys::TOPICS, key(1, 1), b"other"), JournalRow::default());
    for id in 1..=3 {
        row.put(&mut batch, keys::INDEX, &key(1, id), b"old");
    }
    batch.delete_range(keys::INDEX, key(1, 1), key(1, 3));
    row.put(&mut batch, keys::INDEX, &key(1, 2), b"new");
    batch.delete(keys::INDEX, key(1, 3));
    storage.write_with(batch, row).await.unwrap();
    assert_eq!(all_rows(&storage, keys::INDEX).await, [(key(1, 2), Bytes::from_static(b"new"))]);
    assert_eq!(all_rows(&storage, keys::TOPICS).await, [(key(1, 1), Bytes::from_static(b"other"))]);
}

#[tokio::test]
async fn missing_commit_is_corrupt() {
    let disk = MemoryStorage::new();
    let storage = open(&disk).await;
    for id in 1..=3 {
        storage.write(put(keys::INDEX, key(1, id), b"row")).await.unwrap();
    }
    disk.write(Batch { changes: vec![Change::Delete(keys::JOURNAL, keys::journal_key(2))] }).await.unwrap();
    let opened = JournaledStorage::open(Arc::new(disk), JOURNAL_BYTES).await;
    assert!(matches!(opened, Err(StorageError::Corrupt(_))));
}

#[tokio::test(start_paused = true)]
async fn golden_bytes() {
    let disk = MemoryStorage::new();
    let storage = open(&disk).await;
    let mut batch = Batch::new();
    batch.delete_range(keys::INDEX, key(1, 0), key(1, 4));
    batch.delete(keys::INDEX, key(1, 4));
    batch.put(keys::INDEX, key(1, 5), vec![7]);
    batch.put(keys::INDEX, key(1, 6), vec![8; 255]);
    storage.write(batch).await.unwrap();
    let (short, long) = ([1_u8, 7], [&[255_u8, 0, 0, 0, 255][..], &[8; 255]].concat());
    let deletions = [&[2_u8, 2][..], &key(1, 0), &key(1, 4), &[2, 1], &key(1, 4)].concat();
    let commit = [&deletions[..], &[2, 0], &key(1, 5), &short, &[2, 0], &key(1, 6), &long].concat();
    assert_eq!(all_rows(&disk, keys::JOURNAL).await, [(keys::journal_key(1), Bytes::from(commit))]);

    storage.0.pack().await.unwrap();
    let page = [&5_u64.to_be_bytes()[..], &short, &6_u64.to_be_bytes(), &long].concat();
    let page_key = [&key(1, 6)[..], &[0]].concat();
    assert_eq!(all_rows(&disk, keys::INDEX).await, [(Bytes::from(page_key), Bytes::from(page))]);

    let names = "runs orders index times sequences sequence-ids marks producers sizes trims";
    assert_eq!(TABLES.map(|table| table.family.name).join(" "), names);
    assert_eq!(TABLES.map(|table| table.number), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
}

#[test]
fn keys_have_the_order_of_their_bytes() {
    let mut keys = vec![[0_u8; 40]];
    for at in 0..40 {
        for byte in [1, 255] {
            let mut bytes = [0; 40];
            bytes[at] = byte;
            keys.push(bytes);
        }
    }
    for left in &keys {
        for right in &keys {
            assert_eq!(Key::new(left).cmp(&Key::new(right)), left.cmp(right));
        }
    }
}
