//! Tests against servers that share one topic with several partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use trunkline_api::cause::Cause;
use trunkline_api::status::{
    is_not_stored, maybe_stored, not_stored, reason, to_message, unavailable, with_metadata,
};
use trunkline_api::v1::{
    self, AckLevel, Compression, ConsumeResponse, EncodedBatch, GetSubscriptionResponse, GetTopicResponse,
    Message, PartitionInfo, PartitionStatus, PushResponse, PushResult, PushStreamResponse, PushStreamResult,
    ReadRequest, ReadResponse, ReceivedMessage, SubscriptionStatus, pop_service, push_service, topic_service,
};
use trunkline_api::{Status, check, partitions};
use trunkline_rpc::Router;

use super::Fixture;
use super::streams::without_reopen;
use crate::{
    ConsumeOptions, Event, MessageFilter, Options, Partition, PartitionCount, Partitioner, PendingPush,
    PushStream, SearchOrder, StartAt, StreamOptions, TopicSearch, TopicSeekPreview,
};

/// A topic that chooses partitions and deduplicates like a cluster.
#[derive(Default)]
struct Topic {
    count: PartitionCount,
    logs: BTreeMap<u32, Vec<Message>>,
    /// The partition, producer ID and sequence number of each stored message.
    keys: BTreeSet<(u32, Bytes, u64)>,
    /// If set, the response to the next request is lost, and the topic then has this many partitions.
    grows_unnoticed: Option<PartitionCount>,
    /// The partition that rejects its messages in the next request.
    unreachable: Option<u32>,
    compressed_messages: u32,
}

type SharedTopic = Arc<Mutex<Topic>>;

impl Topic {
    fn push(
        &mut self,
        mut messages: Vec<Message>,
        batch: Option<EncodedBatch>,
    ) -> Result<Vec<PushResult>, Status> {
        if let Some(batch) = batch {
            let partition = Some(partitions::named("batch.partition", batch.partition, self.count)?.get());
            let (_, records) = check::encoded_batch(&batch, u64::MAX)?;
            self.compressed_messages += records.count();
            messages.extend((0..records.count()).map(|offset| Message {
                producer_id: batch.producer_id.clone(),
                producer_sequence: batch.producer_sequence + u64::from(offset),
                partition,
                ..records.message(offset)
            }));
        }
        let (partitioner, unreachable) = (Partitioner::new(self.count, 0, 0), self.unreachable.take());
        let chosen = messages.iter().map(|message| partitions::of_message("message", message, partitioner));
        let chosen = chosen.collect::<Result<Vec<_>, _>>()?;
        let mut results = Vec::new();
        for (partition, message) in chosen.into_iter().map(Partition::get).zip(messages) {
            let mut result = PushResult { partition, partitions: self.count.get(), ..PushResult::default() };
            let key = (partition, message.producer_id.clone(), message.producer_sequence);
            if unreachable == Some(partition) {
                result.error = Some(to_message(&not_stored(&unavailable(reason::UNREACHABLE, "no store"))));
            } else if message.producer_id.is_empty() || self.keys.insert(key) {
                self.logs.entry(partition).or_default().push(message);
            } else {
                result.duplicate = true;
            }
            results.push(result);
        }
        let Some(count) = self.grows_unnoticed.take() else { return Ok(results) };
        self.count = count;
        Err(unavailable(reason::UNREACHABLE, "the response was lost"))
    }

    fn log(&self, partition: Partition) -> &[Message] {
        self.logs.get(&partition.get()).map_or(&[][..], Vec::as_slice)
    }

    fn read(&self, request: &ReadRequest) -> Result<ReadResponse, Status> {
        let (partition, from) =
            (partitions::named("partition", request.partition, self.count)?, request.from.max(1));
        let wanted = (1_u64..).zip(self.log(partition)).filter(|(id, _)| *id >= from);
        let messages =
            Vec::from_iter(wanted.take(request.max_messages as usize).map(|(message_id, message)| {
                let (message, partition) = (Some(message.clone()), partition.get());
                ReceivedMessage { message_id, message, partition, ..ReceivedMessage::default() }
            }));
        Ok(ReadResponse { next: from + messages.len() as u64, messages, ..ReadResponse::default() })
    }

    fn describe(&self) -> GetTopicResponse {
        let info = |partition| PartitionInfo {
            watermark: self.log(partition).len() as u64,
            earliest: 1,
            ..PartitionInfo::default()
        };
        let partitions = Vec::from_iter(self.count.partitions().map(info));
        GetTopicResponse { watermark: partitions[0].watermark, earliest: 1, partitions, ..Default::default() }
    }

    /// Checks that each partition has exactly those of the messages `0..end` that belong to it, in their order.
    fn assert_stored_by_key(&self, end: usize) {
        let (partitioner, mut expected) =
            (Partitioner::new(self.count, 0, 0), BTreeMap::<u32, Vec<Bytes>>::new());
        for message in (0..end).map(keyed) {
            expected.entry(partitioner.choose(message.key_bytes()).get()).or_default().push(message.payload);
        }
        let payloads = |log: &Vec<Message>| Vec::from_iter(log.iter().map(|message| message.payload.clone()));
        let stored =
            BTreeMap::from_iter(self.logs.iter().map(|(partition, log)| (*partition, payloads(log))));
        assert!(stored == expected, "a message is missing, misplaced or out of order");
    }
}

fn count(partitions: u32) -> PartitionCount {
    PartitionCount::new(partitions).unwrap()
}

/// Returns message number `n`, which has one of 20 keys.
fn keyed(n: usize) -> Message {
    Message { key: format!("k{}", n % 20), payload: format!("{n:040}").into(), ..Message::default() }
}

fn router(topic: &SharedTopic) -> Router {
    let [push, stream, read, describe] = std::array::from_fn(|_| topic.clone());
    Router::new()
        .unary(push_service::PUSH, move |_, request| {
            let results = push.lock().unwrap().push(request.messages, request.batch);
            ready(results.map(|results| PushResponse { results }))
        })
        .streaming(push_service::PUSH_STREAM, move |_, mut requests, responses| {
            let topic = stream.clone();
            async move {
                let mut accepted = 0_u64;
                while let Some(request) = requests.next().await? {
                    let pushed = topic.lock().unwrap().push(request.messages, request.batch);
                    let results = pushed.map_err(|error| match is_not_stored(&error) {
                        true => with_metadata(&maybe_stored(&error), "accepted", accepted.to_string()),
                        false => error,
                    })?;
                    let indexed = (accepted..).zip(results);
                    let results = Vec::from_iter(
                        indexed.map(|(index, one)| PushStreamResult { index, result: Some(one) }),
                    );
                    accepted += results.len() as u64;
                    let response = PushStreamResponse { results, ..Default::default() };
                    responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
                }
                Ok(())
            }
        })
        .unary(pop_service::READ, move |_, request| ready(read.lock().unwrap().read(&request)))
        .unary(topic_service::GET_TOPIC, move |_, _| ready(Ok(describe.lock().unwrap().describe())))
}

fn start(partitions: u32, options: Options) -> (Fixture, SharedTopic) {
    let topic = Arc::new(Mutex::new(Topic { count: count(partitions), ..Topic::default() }));
    let fixture = Fixture::with_options(options);
    fixture.servers.iter().for_each(|server| server.add_routes(&fixture.network, router(&topic)));
    (fixture, topic)
}

async fn push(fixture: &Fixture, messages: impl Iterator<Item = Message>) {
    let outcomes = fixture.client.push("t", messages.collect(), AckLevel::Local).await.unwrap();
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

async fn send(stream: &PushStream, messages: impl Iterator<Item = Message>) {
    let mut pending = Vec::new();
    for message in messages {
        pending.push(stream.send(message).await.unwrap());
    }
    join_all(pending.into_iter().map(PendingPush::outcome))
        .await
        .into_iter()
        .for_each(|one| drop(one.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn keys_choose_partitions_with_and_without_producer_ids_and_compression() {
    for (producers, compression) in [
        (true, Compression::Unspecified),
        (true, Compression::Lz4),
        (false, Compression::Unspecified),
        (false, Compression::Lz4),
    ] {
        for uses_stream in [false, true] {
            let (fixture, topic) = start(3, Options { producers, compression, ..Options::default() });
            if uses_stream {
                send(&fixture.client.push_stream("t", without_reopen()), (0..200).map(keyed)).await;
            } else {
                push(&fixture, (0..200).map(keyed)).await;
            }
            let topic = topic.lock().unwrap();
            topic.assert_stored_by_key(200);
            assert_eq!(topic.compressed_messages, if compression == Compression::Lz4 { 200 } else { 0 });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_leave_no_gaps_in_the_sequence_numbers_of_a_partition() {
    let (fixture, topic) = start(8, Options::default());
    send(&fixture.client.push_stream("t", without_reopen()), (0..20_000).map(keyed)).await;
    let topic = topic.lock().unwrap();
    topic.assert_stored_by_key(20_000);
    for log in topic.logs.values() {
        assert!(log.windows(2).all(|pair| pair[0].producer_sequence + 1 == pair[1].producer_sequence));
    }
}

#[tokio::test(start_paused = true)]
async fn retry_across_growth_is_stored_once() {
    for (before, uses_stream) in [(1, false), (1, true), (2, false), (2, true)] {
        let (fixture, topic) = start(before, Options::default());
        push(&fixture, (0..20).map(keyed)).await;
        topic.lock().unwrap().grows_unnoticed = Some(count(5));
        if uses_stream {
            let stream = fixture.client.push_stream("t", StreamOptions::default());
            let pending = stream.send_batch((20..40).map(keyed).collect()).await.unwrap();
            let outcomes = join_all(pending.into_iter().map(PendingPush::outcome)).await;
            assert!(outcomes.iter().all(|outcome| outcome.as_ref().is_ok_and(|pushed| pushed.duplicate)));
        } else {
            push(&fixture, (20..40).map(keyed)).await;
        }
        let logs = std::mem::take(&mut topic.lock().unwrap().logs);
        Topic { count: count(before), logs, ..Topic::default() }.assert_stored_by_key(40);
        push(&fixture, (0..20).map(keyed)).await;
        topic.lock().unwrap().assert_stored_by_key(20);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_without_reopen_survives_growth() {
    let (fixture, topic) = start(1, Options::default());
    let stream = fixture.client.push_stream("t", without_reopen());
    send(&stream, (0..20).map(keyed)).await;
    topic.lock().unwrap().count = count(3);
    // Its result reports the new number.
    send(&stream, (0..1).map(keyed)).await;
    topic.lock().unwrap().logs.clear();
    send(&stream, (0..20).map(keyed)).await;
    topic.lock().unwrap().assert_stored_by_key(20);
}

#[tokio::test(start_paused = true)]
async fn stream_learns_the_number_of_partitions_from_a_message_that_names_one() {
    let (fixture, topic) = start(3, Options::default());
    let partition = Some(Partitioner::new(count(3), 0, 0).choose(keyed(0).key_bytes()).get());
    let stream =
        fixture.client.push_stream("t", StreamOptions { batch_bytes: 1, ..StreamOptions::default() });
    send(&stream, std::iter::once(Message { partition, ..keyed(0) }).chain((1..20).map(keyed))).await;
    topic.lock().unwrap().assert_stored_by_key(20);
}

#[tokio::test(start_paused = true)]
async fn only_the_failed_partition_is_sent_again() {
    let (fixture, topic) = start(3, Options { producers: false, ..Options::default() });
    topic.lock().unwrap().unreachable = Some(1);
    let outcomes = fixture.client.push("t", (0..40).map(keyed).collect(), AckLevel::Local).await.unwrap();
    let partitioner = Partitioner::new(count(3), 0, 0);
    for (n, outcome) in outcomes.into_iter().enumerate() {
        assert_eq!(outcome.unwrap().partition, partitioner.choose(keyed(n).key_bytes()));
    }
    topic.lock().unwrap().assert_stored_by_key(40);
}

#[tokio::test(start_paused = true)]
async fn producer_of_the_application_must_name_its_partition() {
    let (fixture, _topic) = start(3, Options::default());
    let message = Message { producer_id: vec![7; 16].into(), producer_sequence: 1, ..keyed(0) };
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let streamed = stream.send(message.clone()).await.unwrap().outcome().await;
    for outcome in [streamed, fixture.client.push_one("t", message.clone(), AckLevel::Local).await] {
        let error = outcome.unwrap_err().status;
        assert_eq!((Cause::of(&error), is_not_stored(&error)), (Cause::WrongPartition(count(3)), true));
    }
    let pushed = fixture.client.in_partition(Partition::new(2)).push_one("t", message, AckLevel::Local).await;
    assert_eq!(pushed.unwrap().partition.get(), 2);
}

/// Returns the payloads of the next `wanted` matches, sorted.
async fn find(search: &mut TopicSearch, wanted: usize) -> Vec<Bytes> {
    let mut found = Vec::new();
    for _ in 0..100 {
        let page = if found.len() < wanted { search.next(7).await.unwrap() } else { None };
        let messages = page.unwrap_or_default().messages.into_iter();
        found.extend(messages.filter_map(|received| Some(received.message?.payload)));
    }
    found.sort();
    found
}

#[tokio::test(start_paused = true)]
async fn search_covers_all_partitions_and_follows_growth() {
    let (fixture, topic) = start(1, Options::default());
    let (client, payloads) = (&fixture.client, |numbers: std::ops::Range<usize>| {
        Vec::from_iter(numbers.map(|n| keyed(n).payload))
    });
    let from_start = Vec::from_iter(std::iter::once(0..u64::MAX));
    let mut following =
        client.search_partitions("t", MessageFilter::default(), from_start, SearchOrder::OldestFirst);
    for (partitions, numbers) in [(1, 0..20), (2, 20..40), (5, 40..60), (5, 60..80)] {
        topic.lock().unwrap().count = count(partitions);
        push(&fixture, numbers.clone().map(keyed)).await;
        assert_eq!(find(&mut following, 20).await, payloads(numbers));
    }

    let ids = client.message_ids_by_partition("t", StartAt::Earliest, StartAt::Latest).await.unwrap();
    let mut search = client.search_partitions("t", MessageFilter::default(), ids, SearchOrder::NewestFirst);
    assert_eq!(find(&mut search, usize::MAX).await, payloads(0..80));
    assert!(search.next(1).await.unwrap().is_none());
    for error in [
        client.message_ids("t", StartAt::Earliest, StartAt::Latest).await.unwrap_err(),
        client.message_ids_by_partition("t", StartAt::MessageId(1), StartAt::Latest).await.unwrap_err(),
    ] {
        assert_eq!(Cause::of(&error), Cause::WrongPartition(count(5)));
    }
}

#[tokio::test(start_paused = true)]
async fn seek_preview_uses_the_position_of_each_partition() {
    let (fixture, topic) = start(2, Options::default());
    topic.lock().unwrap().logs = BTreeMap::from([(0, vec![keyed(0); 10]), (1, vec![keyed(1); 4])]);
    let subscription = Router::new().unary(pop_service::GET_SUBSCRIPTION, |_, _| {
        let status = |position, lag_messages| PartitionStatus { position, lag_messages, lag_time: None };
        let status =
            SubscriptionStatus { partitions: vec![status(3, 5), status(1, 3)], ..Default::default() };
        ready(Ok(GetSubscriptionResponse { status: Some(status), ..Default::default() }))
    });
    fixture.server("nyc").add_routes(&fixture.network, router(&topic).merge(subscription));
    let client = fixture.client.only("nyc").unwrap();
    for (to, skipped, replayed) in [(StartAt::Latest, 10, 0), (StartAt::Earliest, 0, 4)] {
        let preview = client.preview_seek_partitions("t", "c", to.start(0)).await.unwrap();
        assert_eq!(
            preview,
            TopicSeekPreview { skipped, replayed, acknowledged: 2, delayed: 0, has_gaps: false }
        );
    }
    let second = client.in_partition(Partition::new(1));
    let preview = second.preview_seek("t", "c", StartAt::Latest.start(0)).await.unwrap();
    assert_eq!((preview.from, preview.to, preview.acknowledged), (2, 5, 0));
}

#[tokio::test(start_paused = true)]
async fn same_id_in_two_partitions_is_two_jobs_in_the_order_of_the_server() {
    let fixture = Fixture::new();
    let router = Router::new().streaming(pop_service::CONSUME, |_, mut requests, responses| async move {
        requests.next().await?;
        let deliveries =
            [(1_u32, 7_u64, 2_u8), (0, 7, 3), (1, 8, 4)].map(|(partition, message_id, order)| {
                let message = Some(ReceivedMessage { message_id, partition, ..ReceivedMessage::default() });
                v1::Delivery {
                    message,
                    token: vec![order].into(),
                    order: order.into(),
                    ..v1::Delivery::default()
                }
            });
        let response = ConsumeResponse { deliveries: deliveries.into(), ..ConsumeResponse::default() };
        responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
        while requests.next().await?.is_some() {}
        Ok(())
    });
    fixture.server("nyc").add_routes(&fixture.network, router);
    let (mut consumer, mut held) = (fixture.client.consume("t", "c", ConsumeOptions::default()), Vec::new());
    for expected in ["1:7", "7", "1:8"] {
        let next = tokio::time::timeout(Duration::from_secs(1), consumer.next()).await.expect("a delivery");
        let Some(Ok(Event::Message(delivery))) = next else { panic!("not a message") };
        assert_eq!(delivery.partitioned_id().to_string(), expected);
        held.push(delivery);
    }
}
