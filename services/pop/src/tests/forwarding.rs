//! Pops and acks that reach a server other than the dispatcher.

use super::*;

#[tokio::test(start_paused = true)]
async fn pops_elsewhere_are_forwarded_until_eight_in_a_row_move_the_dispatch() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 100);
    let first = world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let mut echo = Vec::new();
    let mut got = ids(&first);
    for pop in 1..=9 {
        assert_eq!(world.describe("mci").await.unwrap().1.dispatching_datacenter, "nyc", "before pop {pop}");
        if pop == 9 {
            // The dispatcher cannot move while the client in nyc has an outstanding delivery.
            modes::ack(&world, "nyc", &tokens(&first)).await.unwrap();
        }
        let deliveries = world.pop("sea", "s", echo, 1, 0).await.unwrap();
        got.extend(ids(&deliveries));
        echo = tokens(&deliveries);
    }
    assert_eq!(world.describe("mci").await.unwrap().1.dispatching_datacenter, "sea");
    assert_eq!(got, (1..=10).collect::<Vec<_>>(), "no message is redelivered");
    let count = |name| world.metric("sea", name);
    assert_eq!((count("pop_forwards_total{outcome=\"answered\"}"), count("pop_acquires")), (8, 1));
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_long_poll_is_not_taken_for_a_dead_dispatcher() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let committed = world.committed();
    let waiting = world.pop("sea", "s", Vec::new(), 1, 9_500);
    let push = async {
        tokio::time::sleep(Duration::from_secs(8)).await;
        assert_eq!(world.committed(), committed, "there was no takeover");
        world.push("t", 1);
    };
    let (deliveries, ()) = futures::join!(waiting, push);
    assert_eq!(ids(&deliveries.unwrap()), [1]);
    assert_eq!(world.describe("sea").await.unwrap().1.dispatching_datacenter, "nyc");
}

#[tokio::test(start_paused = true)]
async fn an_empty_wait_through_a_forward_is_answered_in_time() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let began = Instant::now();
    assert_eq!(ids(&world.pop("sea", "s", Vec::new(), 1, 60_000).await.unwrap()), []);
    let took = began.elapsed();
    assert!((Duration::from_millis(9_700)..Duration::from_secs(10)).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bare_pop_whose_forwarded_reply_is_lost_loses_nothing_inside_the_cluster() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3);
    world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    world.network.cut_one_way(&pop("nyc"), &pop("sea"));
    let deliveries = world.pop("sea", "", Vec::new(), 2, 0).await.unwrap();
    assert_eq!(ids(&deliveries), [1, 2], "a new dispatcher redelivers the messages of the lost reply");
    assert_eq!(world.metric("sea", "pop_bare_pops"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_ack_goes_to_the_dispatcher_wherever_it_is_and_is_idempotent() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3);
    let given = world.pop("nyc", "n", Vec::new(), 2, 0).await.unwrap();
    let ack = v1::AckRequest { topic: "t".to_owned(), consumer: "c".to_owned(), tokens: tokens(&given) };
    for datacenter in ["mci", "nyc", "mci"] {
        world.call(datacenter, pop_service::ACK, &ack, Duration::from_secs(5)).await.unwrap();
        let (subscription, status) = world.describe(datacenter).await.unwrap();
        assert_eq!((subscription.position, status.outstanding, status.lag_messages), (2, 0, 1));
        assert_eq!(status.oldest_unacknowledged, 3);
    }
    world.pops["nyc"].node.process.crash();
    world.call("mci", pop_service::ACK, &ack, Duration::from_secs(5)).await.unwrap();
    assert_eq!(ids(&world.pop("mci", "m", Vec::new(), 9, 0).await.unwrap()), [3]);
    let malformed = v1::AckRequest { tokens: vec!["x".into()], ..ack };
    let refused = world.call("mci", pop_service::ACK, &malformed, Duration::from_secs(5)).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::InvalidArgument, "tokens[0] is not a delivery token")
    );
}
