//! Messages that stay unacknowledged: their delays across takeovers, their lag, and the limit on extensions.

use super::consume::start;
use super::modes::{ack, attempts, extend, nack, options};
use super::*;

async fn subscribed(messages: u64, options: v1::SubscriptionOptions) -> TestCluster {
    let cluster = TestCluster::subscribed_with(options).await;
    cluster.topics.push("t", messages).await;
    sleep(Duration::from_secs(2)).await;
    cluster
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

#[tokio::test(start_paused = true)]
async fn nack_delay_survives_a_change_of_dispatcher() {
    for cause in ["crash", "drain", "handover"] {
        let mut cluster = subscribed(1, options(v1::AckMode::Explicit)).await;
        cluster.pops["sea"].process.set_clock_offset_ms(86_400_000);
        let held = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
        nack(&cluster, "mci", &held, 60).await.unwrap();
        match cause {
            "crash" => cluster.pops["nyc"].process.crash(),
            "drain" => {
                let server = cluster.pops.remove("nyc").unwrap();
                server.drain();
                server.drained().await;
            }
            _ => {}
        }
        sleep(Duration::from_secs(30)).await;
        for _ in 0..10 {
            assert_eq!(cluster.pop("sea", "b", Vec::new(), 1, 0).await.unwrap(), [], "{cause}");
        }
        assert_eq!(cluster.describe("sea").await.unwrap().1.dispatching_datacenter, "sea", "{cause}");
        sleep(Duration::from_secs(25)).await;
        assert_eq!(cluster.pop("sea", "b", Vec::new(), 1, 0).await.unwrap(), [], "{cause}");
        assert_eq!(
            attempts(&cluster.pop("sea", "b", Vec::new(), 1, 7_000).await.unwrap()),
            [(2, 1)],
            "{cause}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn successor_finds_sparse_messages_and_lag_counts_only_those() {
    let cluster = subscribed(30_000, options(v1::AckMode::Explicit)).await;
    for _ in 0..60 {
        let delivered = cluster.pop("nyc", "a", Vec::new(), 500, 0).await.unwrap();
        let done = tokens(&delivered).into_iter().zip(ids(&delivered)).filter(|(_, id)| id % 100 != 1);
        ack(&cluster, "nyc", &Vec::from_iter(done.map(|(token, _)| token))).await.unwrap();
    }
    let (subscription, status) = cluster.describe("sea").await.unwrap();
    assert_eq!((subscription.position, status.lag_messages, status.oldest_unacknowledged), (0, 300, 1));
    cluster.pops["nyc"].process.crash();
    sleep(Duration::from_secs(11)).await;
    assert_eq!(cluster.metric("sea", "subscription_lag_messages{"), 300);
    let first = cluster.pop("sea", "b", Vec::new(), 1_000, 0).await.unwrap();
    assert!(first.len() > 200, "one read covers many ranges, but found {} messages", first.len());
    let rest = cluster.pop("sea", "b", Vec::new(), 1_000, 0).await.unwrap();
    assert_eq!(ids(&[first, rest].concat()), Vec::from_iter((1..30_000).step_by(100)));
}

#[tokio::test(start_paused = true)]
async fn extension_fails_at_the_processing_time_limit() {
    let cluster = subscribed(1, options(v1::AckMode::Explicit)).await;
    let limit = |limit| v1::SubscriptionOptions { processing_time_max: seconds(limit), ..Default::default() };
    let error = cluster.update_to("nyc", limit(29)).await.unwrap_err();
    assert_eq!(
        error.message(),
        "options.processing_time_max is 29 s, but must be at least the ack deadline of 30 s and at most 7 days"
    );
    let held = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
    cluster.update_to("nyc", limit(40)).await.unwrap();
    extend(&cluster, "sea", &held, 35).await.unwrap();
    let error = extend(&cluster, "sea", &held, 600).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::FailedPrecondition, reason::PROCESSING_TIME_EXCEEDED.to_owned()));
    assert_eq!(status::metadata_of(&error, "exceeded").as_deref(), Some("0"));

    let mut stream = cluster.consume("sea", start(), 0).await;
    let extensions = vec![v1::ConsumeExtension { token: held[0].clone(), deadline: seconds(600) }];
    stream.sender.send(&v1::ConsumeRequest { extensions, ..Default::default() }).await.unwrap();
    let error = stream.receiver.next().await.unwrap().unwrap().errors.remove(0).status.unwrap();
    assert_eq!(reason_of(&status::from_message(&error)).1, reason::PROCESSING_TIME_EXCEEDED);

    sleep(Duration::from_secs(36)).await;
    assert_eq!(cluster.pop("nyc", "b", Vec::new(), 1, 0).await.unwrap(), []);
    assert_eq!(attempts(&cluster.pop("nyc", "b", Vec::new(), 1, 5_000).await.unwrap()), [(2, 0)]);
}

#[tokio::test(start_paused = true)]
async fn only_a_nack_with_a_delay_needs_a_quorum() {
    let cluster = subscribed(2, options(v1::AckMode::Explicit)).await;
    let held = tokens(&cluster.pop("nyc", "a", Vec::new(), 2, 0).await.unwrap());
    cluster.set_quorum(false);
    nack(&cluster, "sea", &held[..1], 0).await.unwrap();
    let error = nack(&cluster, "sea", &held[1..], 60).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::Unavailable, reason::NO_QUORUM.to_owned()));
}
