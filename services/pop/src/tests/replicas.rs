//! Replica selection and failover for Pop and Read.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_corrupt_record_comes_from_another_replica_and_only_if_all_are_bad_is_it_data_loss() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3);
    world.corrupt(&world.stores("nyc", "t")[0], 2);
    let deliveries = world.pop("nyc", "a", Vec::new(), 3, 1_000).await.unwrap();
    assert_eq!(ids(&deliveries), [1], "the intact prefix is delivered");
    let more = world.pop("nyc", "a", tokens(&deliveries), 3, 1_000).await.unwrap();
    assert_eq!(ids(&more), [2, 3]);
    world.push("t", 1);
    for datacenter in ["nyc", "mci", "sea"] {
        world.stores(datacenter, "t").iter().for_each(|store| world.corrupt(store, 5));
    }
    world.push("t", 1);
    let fourth = world.pop("nyc", "a", tokens(&more), 9, 1_000).await.unwrap();
    assert_eq!(ids(&fourth), [4]);
    let lost = world.pop("nyc", "a", tokens(&fourth), 9, 5_000).await.unwrap_err();
    assert_eq!(lost.code(), Code::DataLoss);
    assert!(lost.message().contains("message 5"), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn readers_and_subscribers_are_told_of_a_message_that_is_declared_lost_and_go_on() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3);
    world.declare_lost(2);
    let patience = Duration::from_secs(10);
    let told = |expired: &[v1::ExpiredRange]| expired.iter().flat_map(|one| one.from..one.to).collect();
    let pop = v1::PopRequest { topic: "t".to_owned(), consumer: "c".to_owned(), ..Default::default() };
    let mut read = v1::ReadRequest { topic: "t".to_owned(), from: 1, ..Default::default() };
    let (mut popped, mut lost): (Vec<u64>, Vec<u64>) = Default::default();
    for expected in [(vec![1], vec![]), (vec![], vec![2]), (vec![3], vec![]), (vec![], vec![])] {
        let page = world.call("nyc", pop_service::READ, &read, patience).await.unwrap();
        let messages: Vec<u64> = page.messages.iter().map(|one| one.message_id).collect();
        assert_eq!((messages, told(&page.expired)), expected);
        read.from = page.next;
        let answer = world.call("nyc", pop_service::POP, &pop, patience).await.unwrap();
        popped.extend(ids(&answer.deliveries));
        lost.append(&mut told(&answer.expired));
    }
    assert_eq!((popped, lost), (vec![1, 3], vec![2]));
    assert_eq!(world.describe("nyc").await.unwrap().0.position, 3);
}

#[tokio::test(start_paused = true)]
async fn all_tokens_of_a_full_response_with_an_expired_range_can_be_echoed() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 1_003);
    world.trim("t", 3);
    let (topic, consumer, client_id) = ("t".to_owned(), "c".to_owned(), "a".to_owned());
    let mut pop = v1::PopRequest { topic, consumer, client_id, max_messages: 1_000, ..Default::default() };
    let full = world.call("nyc", pop_service::POP, &pop, Duration::from_secs(10)).await.unwrap();
    pop.previous = tokens(&full.deliveries);
    pop.previous.extend(full.expired.into_iter().map(|range| range.token));
    assert_eq!(pop.previous.len(), 1_001);
    let rest = world.call("nyc", pop_service::POP, &pop, Duration::from_secs(10)).await.unwrap();
    assert_eq!((ids(&rest.deliveries), rest.expired), (vec![1_003], vec![]));
}

#[tokio::test(start_paused = true)]
async fn without_local_stores_messages_come_from_another_datacenter() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    for store in world.stores("nyc", "t") {
        world.nodes[&store].process.crash();
    }
    world.push("t", 2);
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 5_000).await.unwrap()), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn what_is_committed_and_not_readable_here_is_read_through() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    for store in world.stores("nyc", "t") {
        world.hold_back(&store, 1);
    }
    world.push("t", 3);
    let first = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&first), [1]);
    let began = Instant::now();
    assert_eq!(ids(&world.pop("nyc", "a", tokens(&first), 9, 9_000).await.unwrap()), [2, 3]);
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn what_is_on_its_way_here_is_not_fetched_from_elsewhere() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let here = world.stores("nyc", "t");
    here.iter().for_each(|store| world.hold_back(store, 1));
    world.push("t", 3);
    let first = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&first), [1]);
    // Pops that do not wait return nothing yet, and cause no remote read.
    for _ in 0..5 {
        assert_eq!(ids(&world.pop("nyc", "a", tokens(&first), 9, 0).await.unwrap()), [0; 0]);
    }
    here.iter().for_each(|store| world.hold_back(store, 3));
    assert_eq!(ids(&world.pop("nyc", "a", tokens(&first), 9, 9_000).await.unwrap()), [2, 3]);
    assert_eq!(world.metric("nyc", "trunkline_pop_reads_elsewhere_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_catches_up_delays_one_message_and_not_each() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.hold_back(&world.stores("nyc", "t")[0], 0);
    let (mut took, mut last) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        let push = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            world.push("t", 1);
            Instant::now()
        };
        let (popped, pushed) = tokio::join!(world.pop("nyc", "a", last, 1, 9_000), push);
        took.push(pushed.elapsed());
        last = tokens(&popped.unwrap());
    }
    assert!(took[0] >= READ_THROUGH_AFTER, "{took:?}");
    assert!(took[1..].iter().all(|took| *took < READ_THROUGH_AFTER / 4), "{took:?}");
    assert_eq!(world.metric("nyc", "trunkline_pop_reads_elsewhere_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn pops_that_never_wait_get_what_stays_away_from_here() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.stores("nyc", "t").iter().for_each(|store| world.hold_back(store, 0));
    world.push("t", 2);
    let (began, mut got) = (Instant::now(), Vec::new());
    while got.is_empty() {
        got = ids(&world.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(got, [1, 2]);
    // Each of the two local stores gets the grace period, one after the other.
    let took = began.elapsed();
    assert!(READ_THROUGH_AFTER * 2 <= took && took < READ_THROUGH_AFTER * 3, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reader_needs_no_subscription() {
    let world = World::new().await;
    let read = |from, wait_ms| v1::ReadRequest {
        topic: "t".to_owned(),
        from,
        max_messages: 2,
        max_bytes: 0,
        wait: prost_types::Duration::try_from(Duration::from_millis(wait_ms)).ok(),
        ..v1::ReadRequest::default()
    };
    let call = |request| {
        let world = &world;
        async move { world.call("mci", pop_service::READ, &request, Duration::from_secs(10)).await }
    };
    assert_eq!(call(read(0, 0)).await.unwrap_err().code(), Code::NotFound);
    world.push("t", 3);
    let first = call(read(0, 0)).await.unwrap();
    assert_eq!((first.messages.len(), first.next, first.watermark), (2, 3, 3));
    let second = call(read(first.next, 0)).await.unwrap();
    assert_eq!((second.messages[0].message_id, second.next), (3, 4));
    let push = async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        world.push("t", 1);
    };
    let (third, ()) = futures::join!(call(read(second.next, 9_000)), push);
    assert_eq!(third.unwrap().messages[0].message_id, 4);
    let nothing = call(read(9, 200)).await.unwrap();
    assert_eq!((nothing.messages.len(), nothing.next, nothing.watermark), (0, 9, 4));
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_hangs_does_not_hide_what_local_replicas_know() {
    let world = World::new().await;
    world.push("t", 1);
    world.nodes["nyc-message-id-1"].process.pause();
    world.network.cut(&Side::datacenter("nyc"), &Side::Others);
    let request = v1::ReadRequest { topic: "t".to_owned(), ..v1::ReadRequest::default() };
    let began = Instant::now();
    let read = world.call("nyc", pop_service::READ, &request, Duration::from_secs(5)).await.unwrap();
    assert_eq!(read.messages.len(), 1);
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_hangs_beside_the_voter_does_not_hide_what_its_sibling_knows() {
    let world = World::new().await;
    world.push("t", 1);
    let first = world.stores("nyc", "t").remove(0);
    for hangs in ["nyc-message-id-1", &first] {
        world.nodes[hangs].process.pause();
    }
    world.network.cut(&Side::datacenter("nyc"), &Side::Others);
    let request = v1::ReadRequest { topic: "t".to_owned(), ..v1::ReadRequest::default() };
    let read = world.call("nyc", pop_service::READ, &request, Duration::from_secs(5)).await.unwrap();
    assert_eq!(read.messages.len(), 1);
}
