//! No response exceeds the default receive limit of gRPC clients.

use trunkline_api::Message as _;
use trunkline_types::limits::{RECORD_HEADERS_MAX, RESPONSE_CONTENT_BYTES_MAX, TOKENS_MAX};

use super::*;

const GRPC_DEFAULT_BYTES_MAX: usize = 4 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn pop_and_read_limit_their_content() {
    let cluster = TestCluster::subscribed().await;
    // The messages are compressed, so that one read from a store has more than a response may.
    let message = stored(v1::Message { payload: vec![0; 5_000].into(), ..Default::default() });
    batches::append(&cluster, &vec![message; 1_000]).await;
    let expected = usize::try_from(RESPONSE_CONTENT_BYTES_MAX / 5_000).unwrap();
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1_000, 0).await.unwrap().len(), expected);
    let read = v1::ReadRequest { max_bytes: 4 << 20, ..read_request() };
    let response = cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap();
    assert!((expected - 2..=expected).contains(&response.messages.len()), "{}", response.messages.len());
}

#[tokio::test(start_paused = true)]
async fn framing_of_many_headers_counts() {
    let cluster = TestCluster::new().await;
    // The content alone is within the limit, but the encoded messages have more than 4 MiB.
    let headers = vec![v1::Header { name: "a".to_owned(), value: Some("b".into()) }; 1_024];
    cluster.topics.push_bodies("t", &stored(v1::Message { headers, ..Default::default() }), 520).await;
    let read = read_request();
    let response = cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap();
    assert!(
        (200..520).contains(&response.messages.len()) && response.encoded_len() <= GRPC_DEFAULT_BYTES_MAX
    );
}

#[tokio::test(start_paused = true)]
async fn record_with_the_most_headers_fits_in_a_response() {
    let cluster = TestCluster::new().await;
    // The names are not sorted, so each header is also an attribute. Together they have 1 MiB.
    let header = |number: usize| v1::Header { name: format!("{number:031}"), value: Some("v".into()) };
    let headers = (0..RECORD_HEADERS_MAX).rev().map(header).collect();
    cluster.topics.push_bodies("t", &stored(v1::Message { headers, ..Default::default() }), 2).await;
    let read = read_request();
    let response = cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap();
    assert!(response.encoded_len() <= GRPC_DEFAULT_BYTES_MAX);
    let message = response.messages[0].message.as_ref().unwrap();
    assert_eq!([message.attributes.len(), message.all_headers().count()], [RECORD_HEADERS_MAX; 2]);
}

#[tokio::test(start_paused = true)]
async fn consume_errors_stay_small() {
    let cluster = TestCluster::with_backlog(1).await;
    let stale = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap()).remove(0);
    cluster.seek("nyc", EARLIEST, "").await.unwrap();
    let start = v1::ConsumeStart { topic: "t".to_owned(), consumer: "c".to_owned(), ..Default::default() };
    let mut consumer = cluster.consume("nyc", start, 0).await;
    for (token, code) in [(stale, Code::FailedPrecondition), (vec![0; 4_190].into(), Code::InvalidArgument)] {
        let request = v1::ConsumeRequest { acks: vec![token; TOKENS_MAX], ..Default::default() };
        consumer.sender.send(&request).await.unwrap();
        let response = consumer.receiver.next().await.unwrap().unwrap();
        let codes: Vec<_> = response.errors.iter().map(|error| error.status.as_ref().unwrap().code).collect();
        assert_eq!(codes, [code as i32; TOKENS_MAX]);
        assert!(response.encoded_len() <= GRPC_DEFAULT_BYTES_MAX, "{code}: {}", response.encoded_len());
    }
}
