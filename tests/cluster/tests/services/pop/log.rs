//! `LogService`: batches as they are stored, limits, waits, and lookups of IDs.

use trunkline_api::batch::RecordBatch;
use trunkline_api::v1::{IdQueryKind, log_service};

use super::batches::{append, numbered};
use super::*;

/// Returns a request for the partitions of "t", from these IDs.
fn request(starts: &[u64], wait_s: i64) -> v1::ReadBatchesRequest {
    let read = |(partition, &from): (u32, &u64)| v1::PartitionRead {
        topic: "t".to_owned(),
        partition,
        from,
        max_bytes: 1 << 20,
    };
    v1::ReadBatchesRequest {
        uncommitted: false,
        bounds_only: false,
        partitions: (0..).zip(starts).map(read).collect(),
        max_bytes: 1 << 20,
        min_bytes: 1,
        wait: Some(prost_types::Duration { seconds: wait_s, nanos: 0 }),
    }
}

async fn read(cluster: &TestCluster, request: &v1::ReadBatchesRequest) -> Vec<v1::PartitionBatches> {
    cluster.call("nyc", log_service::READ_BATCHES, request, TIMEOUT).await.unwrap().results
}

/// Returns the first ID and the number of messages of each batch, or the error.
fn extents(result: &v1::PartitionBatches) -> Result<Vec<(u64, u32)>, Code> {
    let extent =
        |batch: &v1::LogBatch| (batch.first_id, RecordBatch::parse(batch.records.clone()).unwrap().count());
    match &result.error {
        Some(error) => Err(status::from_message(error).code()),
        None => Ok(result.batches.iter().map(extent).collect()),
    }
}

fn counts(results: &[v1::PartitionBatches]) -> Vec<usize> {
    results.iter().map(|result| extents(result).unwrap().len()).collect()
}

async fn find(cluster: &TestCluster, kind: IdQueryKind, timestamp_ms: u64) -> Result<(u64, u64), Code> {
    let query = v1::IdQuery { topic: "t".to_owned(), partition: 0, kind: kind.into(), timestamp_ms };
    let request = v1::FindIdsRequest { queries: vec![query], uncommitted: false };
    let found =
        cluster.call("nyc", log_service::FIND_IDS, &request, TIMEOUT).await.unwrap().results.remove(0);
    found.error.map_or(Ok((found.id, found.timestamp_ms)), |error| Err(status::from_message(&error).code()))
}

#[tokio::test(start_paused = true)]
async fn batches_are_passed_through_unless_they_have_other_messages() {
    let cluster = TestCluster::new().await;
    let first = append(&cluster, &numbered(1..5)).await;
    append(&cluster, &numbered(3..8)).await;
    let whole = read(&cluster, &request(&[1], 0)).await.remove(0);
    assert_eq!((extents(&whole), whole.watermark), (Ok(vec![(1, 4), (5, 3)]), 7));
    assert_eq!(whole.batches[0].records, first.records);

    let part = read(&cluster, &request(&[6], 0)).await.remove(0);
    assert_eq!(extents(&part), Ok(vec![(6, 2)]));
    let records = RecordBatch::parse(part.batches[0].records.clone()).unwrap().open().unwrap();
    assert_eq!(records.message(0), numbered(6..7)[0].content);
}

#[tokio::test(start_paused = true)]
async fn lost_and_large_messages_do_not_block_a_partition() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 3).await;
    cluster.topics.push_large("t", &[7; 100]).await;
    cluster.topics.push("t", 1).await;
    cluster.declare_lost(2);
    assert_eq!(extents(&read(&cluster, &request(&[1], 0)).await[0]), Ok(vec![(1, 1), (3, 1)]));
    let large = read(&cluster, &request(&[4], 0)).await.remove(0);
    assert_eq!(
        (extents(&large), large.batches[0].large.map(|large| large.bytes)),
        (Ok(vec![(4, 1)]), Some(100))
    );
}

#[tokio::test(start_paused = true)]
async fn read_passes_a_lost_message_at_the_end() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 2).await;
    cluster.declare_lost(2);
    let result = read(&cluster, &request(&[2], 0)).await.remove(0);
    assert_eq!((extents(&result), result.next), (Ok(vec![]), 3));
}

#[tokio::test(start_paused = true)]
async fn only_the_first_batch_exceeds_the_limits() {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 2);
    for number in 0..2 {
        cluster.topics.partition(number).push("t", 3).await;
    }
    let mut request = request(&[1, 1], 0);
    let bytes = read(&cluster, &request).await[0].batches[0].records.len() as u64;
    for (max_bytes, first_max, expected) in
        [(0, 0, [1, 0]), (4 * bytes, 9 * bytes, [3, 1]), (9 * bytes, 2 * bytes, [2, 3])]
    {
        (request.max_bytes, request.partitions[0].max_bytes) = (max_bytes, first_max);
        let results = read(&cluster, &request).await;
        assert_eq!((counts(&results), results[1].watermark), (expected.to_vec(), 3));
    }
}

#[tokio::test(start_paused = true)]
async fn read_waits_for_min_bytes_in_any_partition_but_not_after_an_error() {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 2);
    let began = Instant::now();
    let results = read(&cluster, &request(&[1, 1, 1], 8)).await;
    assert_eq!(
        Vec::from_iter(results.iter().map(extents)),
        [Ok(vec![]), Ok(vec![]), Err(Code::FailedPrecondition)]
    );

    let request = v1::ReadBatchesRequest { min_bytes: 100, ..request(&[1, 1], 8) };
    let (results, ()) = tokio::join!(read(&cluster, &request), async {
        for _ in 0..2 {
            sleep(Duration::from_secs(1)).await;
            cluster.topics.partition(1).push("t", 1).await;
        }
    });
    assert_eq!(counts(&results), [0, 2]);
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn wait_for_many_partitions_reads_only_those_with_messages() {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 100);
    cluster.topics.partition(3).push("t", 2).await;
    sleep(2 * SECOND).await;
    let mut starts = [1; 100];
    starts[3] = 3;
    for (bounds_only, partition) in [(false, 70), (true, 71)] {
        let (began, reads) = (Instant::now(), cluster.reads());
        let request = v1::ReadBatchesRequest { bounds_only, ..request(&starts, 8) };
        let (results, ()) = tokio::join!(read(&cluster, &request), async {
            sleep(SECOND).await;
            assert_eq!(cluster.reads(), reads);
            cluster.topics.partition(partition).push("t", 1).await;
        });
        let index = partition as usize;
        assert_eq!((results[3].watermark, results[index].watermark), (2, 1));
        assert_eq!(counts(&results).iter().sum::<usize>(), usize::from(!bounds_only));
        assert!(began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());
        starts[index] = 2;
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_datacenter_reports_the_real_end() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 5).await;
    cluster.topics.trim("t", 3).await;
    cluster.nodes_of(Role::MessageStore).for_each(|store| cluster.topics.hold_back_events(store));
    cluster.topics.push("t", 5).await;
    assert_eq!(find(&cluster, IdQueryKind::Next, 0).await, Ok((11, 0)));
    assert_eq!(find(&cluster, IdQueryKind::Earliest, 0).await, Ok((3, 0)));
    let waited = read(&cluster, &request(&[11], 1)).await.remove(0);
    assert_eq!((extents(&waited), waited.watermark), (Ok(vec![]), 10));
    for from in [2, 12, u64::MAX] {
        assert_eq!(extents(&read(&cluster, &request(&[from], 1)).await[0]), Err(Code::OutOfRange), "{from}");
    }
}

#[tokio::test(start_paused = true)]
async fn lookup_by_time_ignores_expired_records_of_a_batch() {
    let cluster = TestCluster::new().await;
    let dated = |ms| stored(v1::Message { timestamp: Some(timestamp::from_ms(ms)), ..Default::default() });
    for batch in [[10, 90, 20], [30, 60, 60], [50, 40, 60]] {
        append(&cluster, &batch.map(dated)).await;
    }
    assert_eq!(find(&cluster, IdQueryKind::Timestamp, 25).await, Ok((2, 90)));
    assert_eq!(find(&cluster, IdQueryKind::HighestTimestamp, 0).await, Ok((2, 90)));
    cluster.topics.trim("t", 3).await;
    assert_eq!(find(&cluster, IdQueryKind::Timestamp, 25).await, Ok((4, 30)));
    assert_eq!(find(&cluster, IdQueryKind::Timestamp, 61).await, Ok((0, 0)));
    assert_eq!(find(&cluster, IdQueryKind::HighestTimestamp, 0).await, Ok((5, 60)));
}

#[tokio::test(start_paused = true)]
async fn content_needs_the_consume_permission_also_after_a_wait() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.create("t");
    cluster.set_policy(&policy(&[("alice", Consume, "t")]));
    cluster.act_as(principal("alice"));
    let request = request(&[1], 8);
    let (results, ()) = tokio::join!(read(&cluster, &request), async {
        sleep(Duration::from_secs(1)).await;
        cluster.set_policy(&policy(&[("alice", Push, "t")]));
        cluster.topics.push("t", 1).await;
    });
    assert_eq!((extents(&results[0]), results[0].batches.len()), (Err(Code::PermissionDenied), 0));
    assert_eq!(find(&cluster, IdQueryKind::Next, 0).await, Ok((2, 0)));
    assert_eq!(find(&cluster, IdQueryKind::Timestamp, 0).await, Err(Code::PermissionDenied));
}

#[tokio::test(start_paused = true)]
async fn lookups_that_need_a_quorum_count_toward_the_rate_quota() {
    for (topic, partition, from) in [("missing", 0, 1), ("t", 7, 1), ("t", 0, 99)] {
        let mut cluster = TestCluster::new().await;
        cluster.topics.push("t", 1).await;
        let mut limited = policy(&[("alice", Consume, "")]);
        limited.default_quota.bytes_per_second = NonZeroU64::new(10);
        cluster.set_policy(&limited);
        cluster.act_as(principal("alice"));
        let mut request = request(&[from], 0);
        (request.partitions[0].topic, request.partitions[0].partition) = (topic.to_owned(), partition);
        assert!(read(&cluster, &request).await[0].error.is_some());
        let error = cluster.call("nyc", log_service::READ_BATCHES, &request, TIMEOUT).await.unwrap_err();
        assert!(status::throttle_delay(&error).is_some(), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn rate_quota_limits_and_then_rejects_reads() {
    let mut cluster = TestCluster::new().await;
    cluster.topics.push("t", 100).await;
    let mut limited = policy(&[("alice", Consume, "t")]);
    limited.default_quota.messages_per_second = NonZeroU64::new(10);
    cluster.set_policy(&limited);
    cluster.act_as(principal("alice"));
    let request = request(&[1], 0);
    for _ in 0..2 {
        assert_eq!(counts(&read(&cluster, &request).await), [10]);
    }
    let error = cluster.call("nyc", log_service::READ_BATCHES, &request, TIMEOUT).await.unwrap_err();
    assert!(status::throttle_delay(&error).is_some(), "{error:?}");
}
