//! Tests of crashes, shared fsyncs, scans and corruption.

use super::*;

const FAMILY: ColumnFamily = ColumnFamily::new("test");

fn put(key: u8) -> Batch {
    let mut batch = Batch::new();
    batch.put(FAMILY, vec![key], vec![key]);
    batch
}

async fn keys(storage: &MemoryStorage) -> Vec<u8> {
    let all = ScanLimit::rows(100);
    let rows = storage.scan(FAMILY, Bytes::new(), Bytes::from_static(&[255]), all).await.unwrap();
    rows.into_iter().map(|(key, _)| key[0]).collect()
}

#[tokio::test(start_paused = true)]
async fn column_family_is_identified_by_name() {
    let storage = MemoryStorage::new();
    storage.write(put(1)).await.unwrap();
    let tuned = FAMILY.with_prefix(1);
    assert_eq!((tuned, storage.len(tuned), storage.len(ColumnFamily::new("another"))), (FAMILY, 1, 0));
}

#[tokio::test(start_paused = true)]
async fn writes_and_payload_scans_queue_for_the_bandwidth() {
    let (storage, payloads, start) =
        (MemoryStorage::new(), ColumnFamily::for_payloads("payloads"), Instant::now());
    storage.limit_bandwidth(1_000);
    let mut batch = Batch::new();
    batch.put(payloads, vec![1], vec![0; 99]);
    drop(storage.write(batch));
    storage.write(put(1)).await.unwrap();
    assert_eq!(start.elapsed(), Duration::from_millis(102));
    storage.scan(payloads, Bytes::new(), Bytes::from_static(&[2]), ScanLimit::rows(1)).await.unwrap();
    assert_eq!(start.elapsed(), Duration::from_millis(200));
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_share_one_fsync() {
    let storage = MemoryStorage::new().with_sync_latency(Duration::from_millis(5));
    let start = Instant::now();
    let first = storage.write(put(1));
    tokio::time::advance(Duration::from_millis(1)).await;
    let second = storage.write(put(2));
    let third = storage.write(put(3));
    first.await.unwrap();
    assert_eq!(start.elapsed(), Duration::from_millis(5));
    second.await.unwrap();
    third.await.unwrap();
    assert_eq!((start.elapsed(), storage.syncs()), (Duration::from_millis(10), 2));
}

#[tokio::test(start_paused = true)]
async fn crash_keeps_prefix_with_completed_writes() {
    let mut lengths = BTreeSet::new();
    for seed in 0..32 {
        let storage = MemoryStorage::new().with_sync_latency(Duration::from_millis(5));
        storage.write(put(1)).await.unwrap();
        for key in 2..6 {
            drop(storage.write(put(key)));
        }
        assert_eq!(keys(&storage).await.len(), 5, "visible at once");
        storage.crash(&Random::new(seed));
        assert!(storage.write(put(9)).await.is_err(), "the old handle is dead");
        let kept = keys(&storage.reopen()).await;
        assert_eq!(kept, (1..=u8::try_from(kept.len()).unwrap()).collect::<Vec<_>>());
        lengths.insert(kept.len());
    }
    assert_eq!(lengths.into_iter().collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn verify_reports_damaged_payloads_in_pages() {
    let payloads = ColumnFamily::for_payloads("payloads");
    let storage = MemoryStorage::new();
    let mut batch = Batch::new();
    (0..100).for_each(|key| batch.put(payloads, vec![key], vec![key]));
    storage.write(batch).await.unwrap();
    for (key, damage) in [(1, Damage::Flipped), (70, Damage::Flipped), (99, Damage::Unreadable)] {
        assert_eq!(storage.damage(payloads, &[key], damage), 1);
    }
    let keys = |page: &Verified| page.corrupt.iter().map(|(_, key)| key[0]).collect::<Vec<_>>();
    let first = storage.verify(None).await.unwrap();
    assert_eq!((keys(&first), first.bytes, first.remaining_bytes), (vec![1], 64, 36));
    let second = storage.verify(first.next).await.unwrap();
    assert_eq!((keys(&second), second.next), (vec![70, 99], None));
    let mut batch = Batch::new();
    batch.put(payloads, vec![1], vec![1]);
    batch.delete_range(payloads, vec![60], vec![80]);
    storage.write(batch).await.unwrap();
    assert_eq!(storage.damaged_payloads(), 1);
}

#[tokio::test(start_paused = true)]
async fn dropped_write_future_still_writes() {
    let storage = MemoryStorage::new().with_sync_latency(Duration::from_millis(5));
    let storage = storage.with_visibility(Visibility::AtSync);
    drop(storage.write(put(1)));
    assert!(keys(&storage).await.is_empty());
    tokio::time::advance(Duration::from_millis(6)).await;
    storage.crash(&Random::new(0));
    assert_eq!(keys(&storage.reopen()).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn scans_respect_bounds_and_limits() {
    let storage = MemoryStorage::new();
    for key in 1..=5 {
        storage.write(put(key)).await.unwrap();
    }
    let (from, to) = (Bytes::from_static(&[2]), Bytes::from_static(&[5]));
    let limit = ScanLimit { rows: 10, bytes: 4 };
    let forward = storage.scan(FAMILY, from.clone(), to.clone(), limit).await.unwrap();
    assert_eq!(forward.iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), [2, 3]);
    let back = storage.scan_reverse(FAMILY, from.clone(), to.clone(), ScanLimit::rows(2)).await.unwrap();
    assert_eq!(back.iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), [4, 3]);
    let mut batch = Batch::new();
    batch.delete_range(FAMILY, from, to);
    batch.delete(FAMILY, vec![5]);
    storage.write(batch).await.unwrap();
    assert_eq!(keys(&storage).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn rewrite_repairs_damaged_row() {
    for (damage, expected) in [
        (Damage::Flipped, Ok(Some(Bytes::from_static(&[6])))),
        (Damage::Lost, Ok(None)),
        (Damage::Unreadable, Err(StorageError::Corrupt("test 07".to_owned()))),
    ] {
        let storage = MemoryStorage::new();
        for key in 5..9 {
            storage.write(put(key)).await.unwrap();
        }
        assert_eq!(storage.damage(FAMILY, &[7], damage), 1);
        let get = || storage.get(FAMILY, Bytes::from_static(&[7]));
        assert_eq!(get().await, expected);
        let scan =
            storage.scan(FAMILY, Bytes::from_static(&[5]), Bytes::from_static(&[9]), ScanLimit::rows(9));
        assert_eq!(scan.await.is_err(), damage == Damage::Unreadable);
        let before =
            storage.scan(FAMILY, Bytes::from_static(&[5]), Bytes::from_static(&[9]), ScanLimit::rows(2));
        assert_eq!(before.await.unwrap().len(), 2, "the scan stops before the damaged row");
        storage.write(put(7)).await.unwrap();
        assert_eq!(get().await, Ok(Some(Bytes::from_static(&[7]))));
    }
}
