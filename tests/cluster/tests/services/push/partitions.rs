//! Tests of pushes to topics with several partitions.

use std::collections::BTreeSet;

use trunkline_api::cause::Cause;
use trunkline_api::v1::{PayloadChunk, PushResult};
use trunkline_types::{ByteSize, PartitionCount, Partitioner};

use super::streaming::{end, open, request, results};
use super::*;

/// Starts a cluster with the topic `orders`.
async fn cluster(partitions: u32) -> Cluster {
    let cluster = Cluster::start().await;
    cluster.topics.set_partitions("orders", partitions);
    cluster
}

fn count(partitions: u32) -> PartitionCount {
    PartitionCount::new(partitions).unwrap()
}

fn named(partition: u32) -> Message {
    Message { partition: Some(partition), ..Message::default() }
}

/// Returns message number `n`, which has one of 20 keys.
fn keyed(n: usize) -> Message {
    Message { key: format!("k{}", n % 20), payload: n.to_string().into(), ..Message::default() }
}

fn partition_of(message: &Message, partitions: u32) -> u32 {
    Partitioner::new(count(partitions), 0, 0).choose(message.key_bytes()).get()
}

fn id_of(cluster: &Cluster, partition: u32) -> TopicId {
    cluster.topics.partition(partition).partition_id("orders")
}

async fn stored(cluster: &Cluster, partition: u32) -> Vec<Message> {
    cluster
        .topics
        .partition(partition)
        .bodies("orders")
        .await
        .into_iter()
        .map(|stored| stored.content)
        .collect()
}

/// Checks that each partition has exactly those of `messages` that belong to it, in their order.
async fn assert_stored_by_key(cluster: &Cluster, partitions: u32, messages: &[Message]) {
    for partition in 0..partitions {
        let expected = messages.iter().filter(|message| partition_of(message, partitions) == partition);
        assert_eq!(
            stored(cluster, partition).await,
            Vec::from_iter(expected.cloned()),
            "partition {partition}"
        );
    }
}

fn streamed(messages: Vec<Message>) -> PushStreamRequest {
    PushStreamRequest { messages, ..request("orders", AckLevel::Ordered, &[]) }
}

async fn push(cluster: &Cluster, messages: Vec<Message>) -> Result<Vec<PushResult>, Status> {
    Ok(cluster.push_all("orders", messages, AckLevel::Ordered, TIMEOUT).await?.results)
}

#[tokio::test(start_paused = true)]
async fn results_are_in_the_order_of_the_request() {
    let (cluster, messages) = (cluster(3).await, Vec::from_iter((0..60).map(keyed)));
    let results = push(&cluster, messages.clone()).await.expect("pushed");
    assert_stored_by_key(&cluster, 3, &messages).await;
    let mut last_ids = [0_u64; 3];
    for (message, result) in messages.iter().zip(&results) {
        let partition = partition_of(message, 3);
        last_ids[partition as usize] += 1;
        assert_eq!(
            (result.partition, result.message_id, result.partitions),
            (partition, last_ids[partition as usize], 3)
        );
    }
    let batches: usize = cluster.stores().map(|store| store.appends().len()).sum();
    assert_eq!(batches, 3, "one for each partition");

    let receipt =
        results.iter().find(|result| result.partition == 2).expect("a key of partition 2").receipt.clone();
    let request = GetReceiptRequest { receipt, ..Default::default() };
    let found = cluster.call(push_service::GET_RECEIPT, &request).await.expect("found");
    assert_eq!((found.topic_id, found.partition), (id_of(&cluster, 0).0, 2));
}

#[tokio::test(start_paused = true)]
async fn messages_without_a_key_stay_together_and_spread_over_time() {
    let (cluster, mut used) = (cluster(4).await, BTreeSet::new());
    for _ in 0..50 {
        let results = push(&cluster, vec![Message::default(); 3]).await.expect("pushed");
        assert!(results.iter().all(|result| result.partition == results[0].partition));
        used.insert(results[0].partition);
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(used.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn call_fails_only_if_every_partition_rejects_it() {
    let cluster = cluster(2).await;
    let behavior = AppendBehavior::RejectTopic(id_of(&cluster, 1), Status::resource_exhausted("too many"));
    cluster.stores().for_each(|store| store.set_behavior(behavior.clone()));
    let results = push(&cluster, vec![named(1), named(0), named(1)]).await.expect("one is stored");
    let outcome = |result: &PushResult| {
        (result.partition, result.error.as_ref().map(|error| is_not_stored(&from_message(error))))
    };
    assert_eq!(Vec::from_iter(results.iter().map(outcome)), [(1, Some(true)), (0, None), (1, Some(true))]);
    assert!(is_not_stored(&push(&cluster, vec![named(1)]).await.expect_err("none is stored")));
}

#[tokio::test(start_paused = true)]
async fn wrong_partition_stores_nothing_and_reports_the_number() {
    let cluster = cluster(3).await;
    let produced = Message { producer_id: vec![7; 16].into(), producer_sequence: 1, ..keyed(0) };
    let records = RecordBatch::encode(&[keyed(0)], 0).into_bytes();
    let batch =
        |partition| Some(EncodedBatch { records: records.clone(), partition, ..EncodedBatch::default() });
    let call = async |messages: Vec<Message>, batch: Option<EncodedBatch>| {
        let request = PushRequest {
            topic: "orders".to_owned(),
            messages,
            batch,
            ack_level: AckLevel::Ordered.into(),
            ..PushRequest::default()
        };
        cluster.call(push_service::PUSH, &request).await
    };
    for (messages, batch, field) in [
        (vec![named(0), produced], None, "messages[1].partition "),
        (vec![named(3), named(0)], None, "messages[0].partition "),
        (Vec::new(), batch(None), "batch.partition "),
        (Vec::new(), batch(Some(u32::MAX)), "batch.partition "),
    ] {
        let error = call(messages, batch).await.expect_err("rejected");
        assert_eq!(Cause::of(&error), Cause::WrongPartition(count(3)));
        assert!(is_not_stored(&error) && error.message().starts_with(field), "{error:?}");
    }
    call(Vec::new(), batch(Some(2))).await.expect("pushed");
    assert_eq!([0, 1, 2].map(|partition| cluster.groups.next_id(id_of(&cluster, partition)) - 1), [0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn wrong_partition_does_not_create_the_topic() {
    let cluster = Cluster::start().await;
    let error = push(&cluster, vec![named(0), named(1)]).await.expect_err("rejected");
    assert_eq!((Cause::of(&error), is_not_stored(&error)), (Cause::WrongPartition(count(1)), true));
    assert_eq!(cluster.topics.created(), 0);
    push(&cluster, vec![named(0)]).await.expect("pushed");
    assert_eq!(cluster.topics.created(), 1);
}

#[tokio::test(start_paused = true)]
async fn named_partition_is_looked_up_before_it_is_rejected() {
    let cluster = cluster(1).await;
    assert_eq!(push(&cluster, vec![named(0)]).await.expect("pushed")[0].partitions, 0);
    cluster.topics.hide_changes();
    cluster.topics.set_partitions("orders", 2);
    let result = push(&cluster, vec![named(1)]).await.expect("pushed").remove(0);
    assert_eq!((result.partition, result.message_id, result.partitions), (1, 1, 2));
}

#[tokio::test(start_paused = true)]
async fn keys_are_not_pushed_by_the_partitions_of_a_deleted_topic() {
    let (cluster, messages) = (cluster(2).await, Vec::from_iter((0..20).map(keyed)));
    push(&cluster, vec![named(0)]).await.expect("pushed");

    cluster.topics.hide_changes();
    cluster.topics.delete("orders");
    cluster.topics.replicate(cluster.topics.set_partitions("orders", 3)).await;
    let error = push(&cluster, vec![named(0)]).await.expect_err("the partitions have changed");
    assert_eq!((reason_of(&error).as_deref(), is_not_stored(&error)), (Some(reason::STALE), true));
    push(&cluster, messages.clone()).await.expect("pushed");
    assert_stored_by_key(&cluster, 3, &messages).await;
}

#[tokio::test(start_paused = true)]
async fn stream_keeps_each_key_in_order() {
    let (cluster, messages) = (cluster(5).await, Vec::from_iter((0..300).map(keyed)));
    let mut stream = open(&cluster).await;
    for chunk in messages.chunks(30) {
        stream.0.send(&streamed(chunk.to_vec())).await.expect("sent");
    }
    let mut all = results(&mut stream, messages.len()).await;
    all.sort_by_key(|one| one.index);
    let partitions = Vec::from_iter(all.iter().map(|one| one.result.as_ref().expect("a result").partition));
    assert_eq!(partitions, Vec::from_iter(messages.iter().map(|message| partition_of(message, 5))));
    assert_stored_by_key(&cluster, 5, &messages).await;
}

#[tokio::test(start_paused = true)]
async fn stopped_stream_has_stored_exactly_the_accepted_messages() {
    let large = |partition| Message { payload: vec![1; 600_000].into(), ..named(partition) };
    for (first, second, expected) in [
        ([large(1), large(0)], [named(0), named(1)], reason::QUOTA_EXCEEDED),
        ([named(1), named(0)], [named(0), named(2)], reason::WRONG_PARTITION),
    ] {
        let cluster = cluster(2).await;
        let quota = PrefixQuota { stored_bytes: Some(1 << 20), ..PrefixQuota::default() };
        let prefix_quotas = [("orders".parse().expect("a prefix"), quota)].into();
        cluster.set_policy(&AccessPolicy { prefix_quotas, ..AccessPolicy::default() });
        sleep(Duration::from_millis(100)).await;
        let mut stream = open(&cluster).await;
        for messages in [first.to_vec(), second.to_vec(), vec![named(0)]] {
            // The stream may have ended already.
            let _ = stream.0.send(&streamed(messages)).await;
        }
        let (results, ended) = end(&mut stream).await;
        let error = ended.expect_err("stopped");
        assert_eq!(reason_of(&error).as_deref(), Some(expected));
        assert_eq!((results.len(), metadata_of(&error, "accepted").as_deref()), (2, Some("2")));
        assert_eq!([0, 1].map(|partition| cluster.groups.next_id(id_of(&cluster, partition)) - 1), [1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_and_large_messages_go_to_their_partition() {
    let (inline_bytes_max, chunk_bytes) = (ByteSize(100), ByteSize(200));
    let cluster = Cluster::with(Options { inline_bytes_max, chunk_bytes, ..Options::default() }).await;
    cluster.topics.set_partitions("orders", 3);
    let mut stream = open(&cluster).await;
    let large = Some(LargeMessage { message: Some(named(1)), payload_bytes: 150 });
    let chunk = Some(PayloadChunk { data: vec![1; 150].into(), ..PayloadChunk::default() });
    for request in [
        PushStreamRequest { large, ..streamed(vec![named(2).delayed_by(Duration::from_secs(60))]) },
        PushStreamRequest { chunk, ..PushStreamRequest::default() },
    ] {
        stream.0.send(&request).await.expect("sent");
    }
    results(&mut stream, 2).await;
    assert_eq!(cluster.topics.replicas(id_of(&cluster, 1).bucket()).next().unwrap().uploaded(), [1; 150]);
    let appends = cluster.stores().flat_map(TestNode::appends);
    let topics = BTreeSet::from_iter(appends.filter_map(|append| Some(TopicId(append.batch?.topic_id))));
    assert_eq!(topics, BTreeSet::from([id_of(&cluster, 1), id_of(&cluster, 2).delay_log()]));
}

#[tokio::test(start_paused = true)]
async fn tombstone_is_copied_to_the_partitions_with_earlier_values_unless_it_names_one() {
    let own = partition_of(&keyed(0), 5);
    let other = |distance: u32| (own + distance) % 5;
    let value = |distance| Message { partition: Some(other(distance)), ..keyed(0) };
    for (is_streamed, partition, all_partitions, is_copied) in
        [(false, None, false, true), (true, Some(own), true, true), (false, Some(own), false, false)]
    {
        let (cluster, cleanup_policy) = (Cluster::start().await, CleanupPolicy::Compact.into());
        cluster.topics.set_options("orders", TopicOptions { cleanup_policy, ..Default::default() });
        cluster.topics.set_partitions("orders", 5);
        let tombstone = Message {
            key: keyed(0).key,
            null_payload: true,
            partition,
            all_partitions,
            ..Message::default()
        };
        let mut stream = open(&cluster).await;
        for messages in [vec![value(1), value(3)], vec![value(2), tombstone, value(3)]] {
            if is_streamed {
                stream.0.send(&streamed(messages)).await.unwrap();
            } else {
                let count = messages.len();
                let response =
                    cluster.push_all("orders", messages, AckLevel::Ordered, TIMEOUT).await.unwrap();
                assert_eq!(response.results.len(), count);
            }
        }
        if is_streamed {
            results(&mut stream, 5).await;
        }
        let mut is_deleted = Vec::new();
        for at in 0..5 {
            is_deleted.push(stored(&cluster, other(at)).await.pop().map(|last| last.null_payload));
        }
        assert_eq!(is_deleted, [Some(true), Some(is_copied), Some(is_copied), Some(false), None]);
    }
}
