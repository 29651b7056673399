//! Takeover of a subscription whose dispatcher crashes, is partitioned or drains.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_dead_dispatcher_is_replaced_after_two_seconds_and_what_was_not_acknowledged_comes_again() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 9);
    let lost = world.pop("nyc", "n", Vec::new(), 3, 0).await.unwrap();
    let ack = v1::AckRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        tokens: tokens(&lost)[..1].to_vec(),
    };
    world.call("nyc", pop_service::ACK, &ack, Duration::from_secs(5)).await.unwrap();
    world.pops["nyc"].node.process.crash();
    let began = Instant::now();
    let deliveries = world.pop("sea", "s", Vec::new(), 3, 0).await.unwrap();
    assert_eq!(ids(&deliveries), [2, 3, 4], "unacknowledged messages are redelivered");
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    let other = world.pop("mci", "m", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&other), [5]);
}

#[tokio::test(start_paused = true)]
async fn a_pop_server_that_was_started_again_takes_back_what_it_dispatched() {
    let mut world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3);
    world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    world.pops["nyc"].node.process.crash();
    world.start_pop("nyc").await;
    let began = Instant::now();
    assert_eq!(ids(&world.pop("nyc", "n", Vec::new(), 3, 0).await.unwrap()), [1, 2, 3]);
    assert!(
        began.elapsed() < Duration::from_millis(500),
        "a ping detects the restart immediately: {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_dispatcher_that_is_cut_off_goes_on_up_to_the_limit_and_loses_to_who_took_over() {
    let world = World::new().await;
    world.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3_000);
    world.pop("sea", "s", Vec::new(), 1, 0).await.unwrap();
    world.set_quorum(false);
    let mut got = 0;
    let mut echo = Vec::new();
    let refused = loop {
        match world.pop("sea", "s", echo.clone(), 100, 0).await {
            Ok(deliveries) => {
                got += deliveries.len();
                echo = tokens(&deliveries);
            }
            Err(error) => break error,
        }
    };
    assert_eq!(reason_of(&refused), (Code::Unavailable, reason::NO_QUORUM.to_owned()));
    assert!((900..=1_000).contains(&got), "{got}");
    world.set_quorum(true);
    let after = world.pop("sea", "s", echo, 10, 5_000).await.unwrap();
    assert_eq!(after.len(), 10, "delivery resumes after a commit");
}

#[tokio::test(start_paused = true)]
async fn a_deposed_dispatcher_sends_its_callers_to_the_new_one() {
    let world = World::new().await;
    world.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 10);
    let first = world.pop("sea", "s", Vec::new(), 2, 0).await.unwrap();
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    world.network.cut(&pop("nyc"), &pop("sea"));
    let taken = world.pop("nyc", "n", Vec::new(), 4, 0).await.unwrap();
    assert_eq!(ids(&taken), [1, 2, 3, 4]);
    modes::ack(&world, "nyc", &tokens(&taken)).await.unwrap();
    world.network.heal_all();
    // The tokens in `previous` cause a commit. Its rejection reveals the new dispatcher.
    let (mut echo, mut got) = (tokens(&first), Vec::new());
    for _ in 0..10 {
        let deliveries = world.pop("sea", "s", echo, 1, 0).await.unwrap();
        got.extend(ids(&deliveries));
        echo = tokens(&deliveries);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(
        world.describe("mci").await.unwrap().1.dispatching_datacenter,
        "sea",
        "moved back by eight pops"
    );
    assert!(got.contains(&5) && got.contains(&10), "{got:?}");
}

#[tokio::test(start_paused = true)]
async fn a_draining_server_commits_and_hands_over_at_once() {
    let mut world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 4);
    let first = world.pop("nyc", "n", Vec::new(), 2, 0).await.unwrap();
    let rest = world.pop("nyc", "n", tokens(&first), 1, 0).await.unwrap();
    let pop = world.pops.remove("nyc").unwrap();
    pop.shutdown.drain();
    let began = Instant::now();
    pop.service.drained.await;
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    let refused = world.pop("nyc", "n", tokens(&rest), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&refused), (Code::Unavailable, reason::DRAINING.to_owned()));
    let began = Instant::now();
    let next = world.pop("sea", "n", tokens(&rest), 9, 0).await.unwrap();
    assert_eq!(ids(&next), [4], "messages acknowledged at either server are not redelivered");
    assert!(began.elapsed() < Duration::from_millis(700), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn full_server_leaves_the_subscription_to_another() {
    let world = World::with(crate::Options { dispatched_max: 1, ..Default::default() }).await;
    for consumer in ["c", "second"] {
        world.subscribe("nyc", "t", consumer, EARLIEST).await.unwrap();
    }
    world.push("t", 2);
    world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let full = world.pop_as("second", "nyc", "n", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(full.code(), Code::Unavailable);
    assert_eq!(ids(&world.pop_as("second", "mci", "n", Vec::new(), 1, 0).await.unwrap()), [1]);
    let forwarded = world.pop_as("second", "nyc", "other", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&forwarded), [2]);
}
