//! Tests against a server whose topic is compacted.

use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use trunkline_api::status::{not_found, not_stored, reason, throttled, to_message, unavailable};
use trunkline_api::v1::{
    AckLevel, CleanupPolicy, FindIdsResponse, FoundId, GetTopicResponse, Message, PushResult,
    PushStreamResponse, PushStreamResult, ReadResponse, ReceivedMessage, Topic, TopicOptions, log_service,
    pop_service, push_service, topic_service,
};
use trunkline_api::{Code, Status};
use trunkline_rpc::Router;

use super::{Fixture, sleep_ms};
use crate::{MessageFilter, SearchOrder, StreamOptions};

/// The IDs of the topic's messages. Each is also the key of its message.
const IDS: [u64; 4] = [3, 4, 9_000_000, 9_000_001];

/// Starts a server whose topic has the `IDS` below `end`, or is deleted if that is 0. It returns one message per read.
/// A quota rejects its first lookup of an ID, for longer than the deadline of a call.
fn start(end: &Arc<AtomicU64>) -> Fixture {
    let [read_end, found_end] = [end.clone(), end.clone()];
    let lookups = Arc::new(AtomicU64::new(0));
    let router = Router::new()
        .unary(pop_service::READ, move |_, request| {
            let end = read_end.load(Ordering::Relaxed);
            async move {
                sleep_ms(10).await;
                if end == 0 {
                    return Err(not_found("deleted"));
                }
                let id = IDS.into_iter().find(|id| (request.from..end).contains(id));
                let messages = Vec::from_iter(id.map(|message_id| ReceivedMessage {
                    message_id,
                    message: Some(Message { key: message_id.to_string(), ..Message::default() }),
                    ..ReceivedMessage::default()
                }));
                let next = id.map_or(request.from, |id| id + 1);
                Ok(ReadResponse {
                    messages,
                    next,
                    watermark: end - 1,
                    compacted_below: end,
                    ..ReadResponse::default()
                })
            }
        })
        .unary(log_service::FIND_IDS, move |_, _| {
            let is_first = lookups.fetch_add(1, Ordering::Relaxed) == 0;
            let error = is_first.then(|| to_message(&throttled("too fast", Duration::from_secs(3_600))));
            let id = if is_first { 0 } else { found_end.load(Ordering::Relaxed) };
            let found = FoundId { id, error, ..FoundId::default() };
            ready(Ok(FindIdsResponse { results: vec![found] }))
        })
        .unary(topic_service::GET_TOPIC, |_, _| {
            let options =
                TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..TopicOptions::default() };
            let topic = Some(Topic { options: Some(options), ..Topic::default() });
            ready(Ok(GetTopicResponse { topic, ..GetTopicResponse::default() }))
        });
    let fixture = Fixture::new();
    fixture.server("nyc").add_routes(&fixture.network, router);
    fixture
}

#[tokio::test(start_paused = true)]
async fn table_loads_follows_and_reports_its_end() {
    let end = Arc::new(AtomicU64::new(9_000_001));
    let fixture = start(&end);
    let table = fixture.client.table("t").await.unwrap();
    table.caught_up().await.unwrap();
    assert_eq!(Vec::from_iter(table.snapshot().into_iter().map(|(key, _)| key)), ["3", "4", "9000000"]);
    let mut changes = table.changes();
    end.store(9_000_002, Ordering::Relaxed);
    assert_eq!(changes.recv().await.unwrap(), "9000001");
    end.store(0, Ordering::Relaxed);
    assert!(changes.recv().await.is_err());
    assert_eq!(table.caught_up().await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn backward_search_crosses_a_gap_in_few_reads() {
    let fixture = start(&Arc::new(AtomicU64::new(9_000_002)));
    let mut search =
        fixture.client.search("t", MessageFilter::default(), 1..9_000_002, SearchOrder::NewestFirst);
    let (mut found, mut reads) = (Vec::new(), 0);
    while let Some(page) = search.next(1).await.unwrap() {
        found.extend(page.messages.iter().map(|received| received.message_id));
        reads += 1;
        assert!(reads < 200);
    }
    assert_eq!(found, [9_000_001, 9_000_000, 4, 3]);
}

#[tokio::test(start_paused = true)]
async fn stream_keeps_its_order_after_a_conflict() {
    let (stored, streams) = (Arc::new(Mutex::new(Vec::<String>::new())), Arc::new(AtomicU64::new(0)));
    let log = stored.clone();
    let router = Router::new().streaming(push_service::PUSH_STREAM, move |_, mut requests, responses| {
        let (log, is_first) = (log.clone(), streams.fetch_add(1, Ordering::Relaxed) == 0);
        async move {
            let mut index = 0_u64;
            while let Some(request) = requests.next().await? {
                for message in request.messages {
                    let cause = if index == 0 { reason::WRITE_CONFLICT } else { reason::ORDER_NOT_KEPT };
                    let error = is_first.then(|| to_message(&not_stored(&unavailable(cause, "discarded"))));
                    log.lock().unwrap().extend((!is_first).then_some(message.key));
                    let result = Some(PushResult { error, partitions: 1, ..PushResult::default() });
                    let response = PushStreamResponse {
                        results: vec![PushStreamResult { index, result }],
                        ..Default::default()
                    };
                    responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
                    index += 1;
                }
            }
            Ok(())
        }
    });
    let fixture = Fixture::new();
    fixture.server("nyc").add_routes(&fixture.network, router);
    let options = StreamOptions { level: AckLevel::Ordered, ..StreamOptions::default() };
    let stream = fixture.client.push_stream("t", options);
    let messages = ["a", "b", "c"].map(|key| Message { key: key.to_owned(), ..Message::default() });
    for pending in stream.send_batch(messages.to_vec()).await.unwrap() {
        pending.outcome().await.unwrap();
    }
    assert_eq!(*stored.lock().unwrap(), ["a", "b", "c"]);
}
