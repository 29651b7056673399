//! The reads that pop servers send to stores.

use std::time::Duration;

use trunkline_wire::v1::{self, pop_service};

use super::world::World;
use super::{EARLIEST, ids, tokens};

#[tokio::test(start_paused = true)]
async fn those_who_wait_for_the_same_message_share_one_wait_at_the_store() {
    let world = World::new().await;
    world.push("t", 3);
    let read = |max_messages| {
        let request = v1::ReadRequest {
            topic: "t".to_owned(),
            from: 4,
            max_messages,
            max_bytes: 0,
            wait: prost_types::Duration::try_from(Duration::from_secs(9)).ok(),
            ..v1::ReadRequest::default()
        };
        let world = &world;
        async move { world.call("nyc", pop_service::READ, &request, Duration::from_secs(10)).await }
    };
    let readers = futures::future::join_all([5, 1, 5].map(read));
    let push = async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(world.reads(), 1);
        world.push("t", 2);
    };
    let (answers, ()) = futures::join!(readers, push);
    let ids =
        |answer: &v1::ReadResponse| answer.messages.iter().map(|one| one.message_id).collect::<Vec<_>>();
    let ids: Vec<Vec<u64>> = answers.iter().map(|answer| ids(answer.as_ref().unwrap())).collect();
    assert_eq!(ids, [vec![4, 5], vec![4], vec![4, 5]], "each reader's own limit applies");
    assert_eq!(world.reads(), 1);
}

#[tokio::test(start_paused = true)]
async fn what_was_delivered_stays_in_memory_only_for_who_pops_often() {
    for (pause_s, is_read_again) in [(1, false), (20, true)] {
        let world = World::new().await;
        world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
        world.push("t", 1);
        let first = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
        world.push("t", 1);
        tokio::time::sleep(Duration::from_secs(pause_s)).await;
        let second = async || ids(&world.pop("nyc", "a", tokens(&first), 1, 0).await.unwrap());
        assert_eq!(second().await, [2]);
        let reads = world.reads();
        assert_eq!(second().await, [2], "redelivered, because the response may have been lost");
        assert_eq!(world.reads() > reads, is_read_again, "after {pause_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_goes_on_at_another_store_when_its_own_is_gone() {
    let world = World::new().await;
    world.push("t", 1);
    let request = v1::ReadRequest {
        topic: "t".to_owned(),
        from: 2,
        max_messages: 1,
        max_bytes: 0,
        wait: prost_types::Duration::try_from(Duration::from_secs(20)).ok(),
        ..v1::ReadRequest::default()
    };
    let reading = world.call("nyc", pop_service::READ, &request, Duration::from_secs(25));
    let meanwhile = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let first = &world.stores("nyc", "t")[0];
        world.nodes[first].process.crash();
        tokio::time::sleep(Duration::from_secs(3)).await;
        world.push("t", 1);
    };
    let (answer, ()) = futures::join!(reading, meanwhile);
    assert_eq!(answer.unwrap().messages[0].message_id, 2);
}

#[tokio::test(start_paused = true)]
async fn silent_store_costs_one_timeout() {
    use trunkline_testkit::network::Side;

    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let cut_and_push = async {
        tokio::time::sleep(Duration::from_millis(3_150)).await;
        world.network.cut(&Side::node("nyc-pop-1"), &Side::node(&world.stores("nyc", "t")[0]));
        world.push("t", 1);
        tokio::time::Instant::now()
    };
    let (popped, began) = tokio::join!(world.pop("nyc", "a", Vec::new(), 1, 9_000), cut_and_push);
    assert_eq!(ids(&popped.unwrap()), [1]);
    let waited = began.elapsed();
    assert!((1_500..2_600).contains(&waited.as_millis()), "{waited:?}");
}
