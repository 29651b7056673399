//! The ack modes EXPLICIT and IMMEDIATE, cancelled Pops, and expired ranges.

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn options(mode: v1::AckMode) -> v1::SubscriptionOptions {
    let start = Some(v1::StartPosition { at: Some(EARLIEST) });
    v1::SubscriptionOptions { start, ack_mode: mode.into(), ..v1::SubscriptionOptions::default() }
}

pub(super) async fn ack(cluster: &TestCluster, at: &str, tokens: &[Bytes]) -> Result<(), Status> {
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let request = v1::AckRequest { topic, consumer, tokens: tokens.to_vec(), ..Default::default() };
    cluster.call(at, pop_service::ACK, &request, TIMEOUT).await.map(drop)
}

pub(super) async fn nack(
    cluster: &TestCluster,
    at: &str,
    tokens: &[Bytes],
    seconds: i64,
) -> Result<(), Status> {
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let delay = Some(prost_types::Duration { seconds, nanos: 0 });
    let request = v1::NackRequest {
        topic,
        consumer,
        tokens: tokens.to_vec(),
        delay,
        error: String::new(),
        reject: false,
    };
    cluster.call(at, pop_service::NACK, &request, TIMEOUT).await.map(drop)
}

pub(super) async fn release(cluster: &TestCluster, at: &str, tokens: &[Bytes]) -> Result<(), Status> {
    let request =
        v1::ReleaseRequest { topic: "t".to_owned(), consumer: "c".to_owned(), tokens: tokens.to_vec() };
    cluster.call(at, pop_service::RELEASE, &request, TIMEOUT).await.map(drop)
}

pub(super) async fn extend(
    cluster: &TestCluster,
    at: &str,
    tokens: &[Bytes],
    seconds: i64,
) -> Result<(), Status> {
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let deadline = Some(prost_types::Duration { seconds, nanos: 0 });
    let request = v1::ExtendDeadlineRequest { topic, consumer, tokens: tokens.to_vec(), deadline };
    cluster.call(at, pop_service::EXTEND_DEADLINE, &request, TIMEOUT).await.map(drop)
}

/// Returns `(attempt, nacks)` of each delivery.
pub(super) fn attempts(deliveries: &[v1::Delivery]) -> Vec<(u32, u32)> {
    deliveries.iter().map(|delivery| (delivery.attempt, delivery.nacks)).collect()
}

#[tokio::test(start_paused = true)]
async fn nack_extend_and_ack_work_remotely() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", 4).await;
    let delivered = cluster.pop("nyc", "a", Vec::new(), 3, 0).await.unwrap();
    let delivered = tokens(&delivered);
    nack(&cluster, "sea", &delivered[..1], 10).await.unwrap();
    extend(&cluster, "sea", &delivered[1..2], 60).await.unwrap();
    ack(&cluster, "sea", &delivered[2..]).await.unwrap();
    assert_eq!(ids(&cluster.pop("nyc", "b", Vec::new(), 9, 0).await.unwrap()), [4]);
    sleep(Duration::from_secs(31)).await;
    let again = cluster.pop("nyc", "b", Vec::new(), 9, 0).await.unwrap();
    assert_eq!((ids(&again), attempts(&again)), (vec![1, 4], vec![(2, 1), (2, 0)]));
    let error = ack(&cluster, "sea", &delivered).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::FailedPrecondition, reason::DELIVERY_EXPIRED.to_owned()));
    assert_eq!(status::metadata_of(&error, "expired").as_deref(), Some("0"), "the other tokens are accepted");
    assert_eq!(cluster.describe("nyc").await.unwrap().1.outstanding, 2);
}

#[tokio::test(start_paused = true)]
async fn cancelled_pops_free_slots_and_reads() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", LATEST).await.unwrap();
    let long_poll = |wait: u64| v1::PopRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        client_id: format!("client {wait}"),
        wait: Some(prost_types::Duration { seconds: 50, nanos: 0 }),
        ..v1::PopRequest::default()
    };
    let requests: Vec<_> = (0..WAITING_POPS_MAX as u64).map(long_poll).collect();
    let timeout = Duration::from_secs(60);
    let pops = requests.iter().map(|request| cluster.call("nyc", pop_service::POP, request, timeout));
    let mut waiting = Box::pin(futures::future::join_all(pops));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.is_err(), "all wait");
    let error = cluster.pop("nyc", "one more", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    let reads = cluster.reads();
    drop(waiting);
    sleep(Duration::from_secs(10)).await;
    assert!(cluster.reads() <= reads + 1, "reads stop when no Pop is waiting");
    assert_eq!(ids(&cluster.pop("nyc", "one more", Vec::new(), 1, 0).await.unwrap()), [0_u64; 0]);
}
