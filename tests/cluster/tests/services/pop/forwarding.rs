//! Pops and acks that reach a server other than the dispatcher.

use super::*;

#[tokio::test(start_paused = true)]
async fn eight_remote_pops_move_dispatcher() {
    let cluster = TestCluster::with_backlog(100).await;
    let first = cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let mut previous = Vec::new();
    let mut got = ids(&first);
    for pop in 1..=9 {
        assert_eq!(
            cluster.describe("mci").await.unwrap().1.dispatching_datacenter,
            "nyc",
            "before pop {pop}"
        );
        if pop == 9 {
            // The dispatcher cannot move while the client in nyc has an outstanding delivery.
            modes::ack(&cluster, "nyc", &tokens(&first)).await.unwrap();
        }
        let deliveries = cluster.pop("sea", "s", previous, 1, 0).await.unwrap();
        got.extend(ids(&deliveries));
        previous = tokens(&deliveries);
    }
    assert_eq!(cluster.describe("mci").await.unwrap().1.dispatching_datacenter, "sea");
    assert_eq!(got, (1..=10).collect::<Vec<_>>(), "no message is redelivered");
    let count = |name| cluster.metric("sea", name);
    assert_eq!(
        (count("pop_forwards_total{outcome=\"ok\"}"), count("pop_acquires_total{outcome=\"acquired\"}")),
        (8, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn forwarded_long_poll_causes_no_takeover() {
    let cluster = TestCluster::subscribed().await;
    cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let committed = cluster.committed();
    let waiting = cluster.pop("sea", "s", Vec::new(), 1, 9_500);
    let push = async {
        sleep(Duration::from_secs(8)).await;
        assert_eq!(cluster.committed(), committed, "there was no takeover");
        cluster.topics.push("t", 1).await;
    };
    let (deliveries, ()) = futures::join!(waiting, push);
    assert_eq!(ids(&deliveries.unwrap()), [1]);
    assert_eq!(cluster.describe("sea").await.unwrap().1.dispatching_datacenter, "nyc");
}

#[tokio::test(start_paused = true)]
async fn forwarded_empty_pop_meets_deadline() {
    let cluster = TestCluster::subscribed().await;
    cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let began = Instant::now();
    assert_eq!(ids(&cluster.pop("sea", "s", Vec::new(), 1, 60_000).await.unwrap()), [0_u64; 0]);
    let took = began.elapsed();
    assert!((Duration::from_millis(9_700)..Duration::from_secs(10)).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn anonymous_pop_survives_lost_forwarded_reply() {
    let cluster = TestCluster::with_backlog(3).await;
    cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    cluster.network.cut_one_way(&pop("nyc"), &pop("sea"));
    let deliveries = cluster.pop("sea", "", Vec::new(), 2, 0).await.unwrap();
    assert_eq!(ids(&deliveries), [1, 2], "a new dispatcher redelivers the messages of the lost reply");
    assert_eq!(cluster.metric("sea", "pop_anonymous_pops"), 1);
}

#[tokio::test(start_paused = true)]
async fn ack_is_forwarded_and_idempotent() {
    let cluster = TestCluster::with_backlog(3).await;
    let deliveries = cluster.pop("nyc", "n", Vec::new(), 2, 0).await.unwrap();
    let ack = v1::AckRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        tokens: tokens(&deliveries),
        ..Default::default()
    };
    for datacenter in ["mci", "nyc", "mci"] {
        cluster.call(datacenter, pop_service::ACK, &ack, Duration::from_secs(5)).await.unwrap();
        let (subscription, status) = cluster.describe(datacenter).await.unwrap();
        assert_eq!((subscription.position, status.outstanding, status.lag_messages), (2, 0, 1));
        assert_eq!(status.oldest_unacknowledged, 3);
    }
    cluster.pops["nyc"].process.crash();
    cluster.call("mci", pop_service::ACK, &ack, Duration::from_secs(5)).await.unwrap();
    assert_eq!(ids(&cluster.pop("mci", "m", Vec::new(), 9, 0).await.unwrap()), [3]);
    let malformed = v1::AckRequest { tokens: vec!["x".into()], ..ack };
    let error = cluster.call("mci", pop_service::ACK, &malformed, Duration::from_secs(5)).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::InvalidArgument, "tokens[0] is not a delivery token"));
}
