//! Tests of searches, against a server that limits the size of its responses.

use std::ops::Range;

use bytes::Bytes;
use trunkline_api::Code;
use trunkline_api::v1::{
    ExpiredRange, GetTopicResponse, LargePayload, Message, ReadResponse, ReceivedMessage, pop_service,
    topic_service,
};
use trunkline_rpc::Router;

use super::Fixture;
use crate::SearchOrder::{NewestFirst, OldestFirst};
use crate::{MessageFilter, SearchOrder, StartAt};

const EARLIEST: u64 = 11;
const END: u64 = 101;
const LARGE_ID: u64 = 50;
const MESSAGES_PER_RESPONSE: u32 = 7;

fn received(id: u64) -> ReceivedMessage {
    let payload = if id == LARGE_ID { Bytes::new() } else { format!("<{id}>").into() };
    let attributes =
        id.is_multiple_of(20).then(|| ("round".to_owned(), id.to_string())).into_iter().collect();
    ReceivedMessage {
        message_id: id,
        message: Some(Message { payload, key: format!("k{}", id % 30), attributes, ..Message::default() }),
        large: (id == LARGE_ID).then(LargePayload::default),
        ..ReceivedMessage::default()
    }
}

/// Starts a server whose topic has the IDs from [`EARLIEST`] to before [`END`].
fn start() -> Fixture {
    let router = Router::new()
        .unary(pop_service::READ, |_, request| async move {
            let first = request.from.max(EARLIEST);
            let next = END.min(first + u64::from(request.max_messages.min(MESSAGES_PER_RESPONSE))).max(first);
            let range = ExpiredRange { from: request.from, to: first, ..ExpiredRange::default() };
            let expired = if request.from < first { vec![range] } else { Vec::new() };
            Ok(ReadResponse {
                messages: (first..next).map(received).collect(),
                next,
                expired,
                ..Default::default()
            })
        })
        .unary(topic_service::GET_TOPIC, |_, _| async {
            Ok(GetTopicResponse { earliest: EARLIEST, watermark: END - 1, ..Default::default() })
        });
    let fixture = Fixture::new();
    fixture.server("nyc").add_routes(&fixture.network, router);
    // The text is longer than a chunk.
    fixture.server("nyc").set_payload(&format!("{0}{1}{0}", ".".repeat(5_000), long_text()).into(), u32::MAX);
    fixture
}

fn long_text() -> String {
    "needle".repeat(500)
}

/// Returns all matches. A new search continues after each page, as in the console.
async fn find(
    fixture: &Fixture,
    filter: &MessageFilter,
    mut ids: Range<u64>,
    order: SearchOrder,
) -> Vec<u64> {
    let mut found = Vec::new();
    while !ids.is_empty() {
        let mut search = fixture.client.search("t", filter.clone(), ids, order);
        while let Some(page) = search.next(2).await.unwrap() {
            assert!(page.messages.len() <= 2);
            found.extend(page.messages.iter().map(|received| received.message_id));
            if !page.messages.is_empty() {
                break;
            }
        }
        ids = search.remaining();
    }
    found
}

#[tokio::test(start_paused = true)]
async fn search_finds_every_match_once_in_both_orders() {
    let (fixture, all) = (start(), MessageFilter::default);
    let attribute = |text: &str| MessageFilter { attributes: vec![text.to_owned()], ..all() };
    for (filter, mut expected) in [
        (all(), Vec::from_iter(EARLIEST..END)),
        (MessageFilter { key: Some("k1".to_owned()), ..all() }, vec![31, 61, 91]),
        (attribute("round"), vec![20, 40, 60, 80, 100]),
        (attribute("round=40"), vec![40]),
        (MessageFilter { key: Some("k20".to_owned()), ..attribute("round") }, vec![20, 80]),
        (MessageFilter { text: "<10".to_owned(), ..all() }, vec![100]),
        (MessageFilter { text: long_text(), ..all() }, vec![LARGE_ID]),
    ] {
        // The first IDs have expired since the range was chosen.
        assert_eq!(find(&fixture, &filter, 1..END, OldestFirst).await, expected, "{filter:?}");
        expected.reverse();
        assert_eq!(find(&fixture, &filter, 1..END, NewestFirst).await, expected, "{filter:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn search_does_not_skip_messages_that_have_not_arrived() {
    let fixture = start();
    let mut search = fixture.client.search("t", MessageFilter::default(), END..END + 1, NewestFirst);
    assert_eq!(search.next(1).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(search.remaining(), END..END + 1);
}

#[tokio::test(start_paused = true)]
async fn range_is_limited_to_the_retained_messages() {
    let fixture = start();
    for (from, until, expected) in [
        (StartAt::Earliest, StartAt::Latest, EARLIEST..END),
        (StartAt::MessageId(1), StartAt::MessageId(u64::MAX), EARLIEST..END),
        (StartAt::MessageId(20), StartAt::MessageId(20), 20..21),
        (StartAt::MessageId(30), StartAt::MessageId(20), 21..21),
    ] {
        assert_eq!(fixture.client.message_ids("t", from, until).await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn current_topic_leaves_a_datacenter_that_is_cut_off() {
    let fixture = Fixture::new();
    for (datacenter, watermark, cut_off) in [("nyc", 1_u64, true), ("mci", 5, false), ("sea", 5, false)] {
        let router = Router::new().unary(topic_service::GET_TOPIC, move |_, _| async move {
            Ok(GetTopicResponse { watermark, cut_off, ..Default::default() })
        });
        fixture.server(datacenter).add_routes(&fixture.network, router);
    }
    let client = &fixture.client;
    assert!(client.only("nyc").unwrap().current_topic("t").await.unwrap().cut_off);
    assert!(client.topic("t").await.unwrap().cut_off);
    assert_eq!(client.current_topic("t").await.unwrap().watermark, 5);
    assert_eq!(client.message_ids("t", StartAt::Earliest, StartAt::Latest).await.unwrap(), 1..6);
}
