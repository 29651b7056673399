//! Subscribe, ListSubscriptions, their errors, and the effects of deleting a topic.

use trunkline_types::Role;

use super::*;

#[tokio::test(start_paused = true)]
async fn without_a_subscription_a_pop_says_how_to_subscribe_and_without_a_quorum_that_it_cannot_know() {
    let world = World::new().await;
    let missing = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&missing), (Code::FailedPrecondition, reason::NOT_SUBSCRIBED.to_owned()));
    assert!(missing.message().contains("call Subscribe"), "{missing}");
    world.push("t", 1);
    let missing = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&missing).1, reason::NOT_SUBSCRIBED);
    world.set_quorum(false);
    let unknown = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&unknown), (Code::Unavailable, reason::NO_QUORUM.to_owned()));
}

#[tokio::test(start_paused = true)]
async fn in_a_datacenter_that_is_cut_off_every_call_says_in_time_why_it_cannot_be_done() {
    let world = World::new().await;
    world.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 10);
    world.pop("sea", "s", Vec::new(), 1, 0).await.unwrap();
    world.network.cut(&Side::datacenter("nyc"), &Side::Others);
    world.set_quorum(false);
    let in_time = |call: &str, because: &str, error: Status, began: Instant| {
        assert_eq!(reason_of(&error), (Code::Unavailable, because.to_owned()), "{call}: {error}");
        assert!(began.elapsed() < Duration::from_secs(10), "{call}: {:?}", began.elapsed());
        assert!(
            !error.message().contains(":7") && !error.message().contains("nyc"),
            "the error must not reveal internal addresses: {error}"
        );
    };
    let began = Instant::now();
    let popped = world.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap_err();
    in_time("pop", reason::NO_QUORUM, popped, began);
    let began = Instant::now();
    let subscribed = world.subscribe("nyc", "t", "d", EARLIEST).await.unwrap_err();
    in_time("subscribe", reason::NO_QUORUM, subscribed, began);
    // Without a local voter, the only available reason is UNREACHABLE.
    for (role, topic) in [(Role::SubscriptionPosition, "t"), (Role::MessageId, "new")] {
        let voters = world.map.nodes_of(role).filter(|node| node.datacenter == "nyc".into());
        voters.for_each(|voter| world.nodes[&voter.name].process.pause());
        let began = Instant::now();
        let subscribed = world.subscribe("nyc", topic, "d", EARLIEST).await.unwrap_err();
        assert!(!status::is_not_stored(&subscribed), "a hung voter may still execute the request");
        in_time(topic, reason::UNREACHABLE, subscribed, began);
    }
}

#[tokio::test(start_paused = true)]
async fn subscribing_again_answers_the_same_and_other_options_differ() {
    let world = World::new().await;
    world.push("t", 7);
    let latest = world.subscribe("nyc", "t", "c", LATEST).await.unwrap();
    assert_eq!(latest.position, 7, "the position is the local watermark");
    world.push("t", 5);
    assert_eq!(world.subscribe("sea", "t", "c", LATEST).await.unwrap().position, 7);
    let differs = world.subscribe("sea", "t", "c", At::MessageId(8)).await.unwrap_err();
    assert_eq!(reason_of(&differs), (Code::FailedPrecondition, reason::OPTIONS_DIFFER.to_owned()));
    let beyond = world.subscribe("nyc", "t", "d", At::MessageId(14)).await.unwrap_err();
    assert_eq!(beyond.code(), Code::OutOfRange);
    assert_eq!(world.subscribe("nyc", "t", "d", At::MessageId(13)).await.unwrap().position, 12);
    assert_eq!(world.subscribe("nyc", "new", "d", LATEST).await.unwrap().position, 0, "the topic is created");
    let start = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&start), [8]);
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_is_deleted_ends_its_subscriptions() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 1);
    world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    let waiting = world.pop("nyc", "b", Vec::new(), 1, 9_000);
    let delete = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.delete("t");
    };
    let (ended, ()) = futures::join!(waiting, delete);
    assert_eq!(reason_of(&ended.unwrap_err()).1, reason::NOT_SUBSCRIBED);
    assert_eq!(
        reason_of(&world.pop("nyc", "b", Vec::new(), 1, 0).await.unwrap_err()).1,
        reason::NOT_SUBSCRIBED
    );
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 2);
    assert_eq!(
        ids(&world.pop("nyc", "b", Vec::new(), 9, 1_000).await.unwrap()),
        [1, 2],
        "the topic was re-created"
    );
}

#[tokio::test(start_paused = true)]
async fn tokens_of_a_topic_that_was_deleted_and_created_again_are_refused_with_a_reason() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 1);
    let old = tokens(&world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
    world.delete("t");
    world.push("t", 2);
    let missing = world.pop("nyc", "b", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&missing).1, reason::NOT_SUBSCRIBED);
    world.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    let expired = (Code::FailedPrecondition, reason::DELIVERY_EXPIRED.to_owned());
    for datacenter in ["nyc", "sea"] {
        let refused = world.pop(datacenter, "a", old.clone(), 1, 0).await.unwrap_err();
        assert_eq!(reason_of(&refused), expired, "{datacenter}");
        let ack = v1::AckRequest { topic: "t".to_owned(), consumer: "c".to_owned(), tokens: old.clone() };
        let refused =
            world.call(datacenter, pop_service::ACK, &ack, Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(reason_of(&refused), expired, "{datacenter}");
    }
    let new = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&new), [1]);
    let next = world.pop("sea", "a", tokens(&new), 1, 0).await.unwrap();
    assert_eq!(ids(&next), [2], "tokens of the new topic are accepted");
}

#[tokio::test(start_paused = true)]
async fn a_server_that_remembers_the_deleted_topic_learns_of_the_new_one_from_its_tokens() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 1);
    world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    world.delete("t");
    world.push("t", 2);
    world.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    let new = world.pop("sea", "a", Vec::new(), 1, 0).await.unwrap();
    let next = world.pop("nyc", "a", tokens(&new), 1, 0).await.unwrap();
    assert_eq!(ids(&next), [2]);
}

#[tokio::test(start_paused = true)]
async fn however_seldom_a_topic_is_popped_voters_are_not_asked_for_it_each_time() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 3);
    let mut echo = Vec::new();
    let before = world.finds();
    for id in 1..=3 {
        let one = world.pop("nyc", "a", echo, 1, 0).await.unwrap();
        assert_eq!(ids(&one), [id]);
        echo = tokens(&one);
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    assert_eq!(world.finds(), before);
    // The cache does not hide a re-creation of the topic.
    world.delete("t");
    world.push("t", 1);
    world.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap()), [1], "the message is from the new topic");
}

#[tokio::test(start_paused = true)]
async fn deleted_topic_is_not_delivered_from_memory() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 100);
    for at in ["nyc", "sea"] {
        assert_eq!(world.pop(at, at, Vec::new(), 1, 0).await.unwrap().len(), 1);
    }
    world.delete("t");
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(world.metric("nyc", "pop_dispatched"), 0);
    for at in ["nyc", "sea"] {
        let ended = world.pop(at, at, Vec::new(), 1, 0).await.unwrap_err();
        assert_eq!(reason_of(&ended).1, reason::NOT_SUBSCRIBED, "{at}");
    }
}

#[tokio::test(start_paused = true)]
async fn subscriptions_are_listed_by_topic_then_consumer_in_pages() {
    let world = World::new().await;
    for (topic, consumer) in [("b", "y"), ("a", "y"), ("b", "x"), ("c", "x"), ("a", "x")] {
        world.subscribe("nyc", topic, consumer, LATEST).await.unwrap();
    }
    let list = async |topic: &str, page_size| {
        let mut request =
            v1::ListSubscriptionsRequest { topic: topic.to_owned(), page_size, ..Default::default() };
        let mut names = Vec::new();
        loop {
            let page = world
                .call("sea", pop_service::LIST_SUBSCRIPTIONS, &request, Duration::from_secs(10))
                .await
                .unwrap();
            names.extend(page.subscriptions.iter().map(|one| format!("{}/{}", one.topic, one.consumer)));
            if page.next_page_token.is_empty() {
                return names.join(" ");
            }
            request.page_token = page.next_page_token;
        }
    };
    assert_eq!(list("", 0).await, "a/x a/y b/x b/y c/x");
    assert_eq!(list("", 2).await, "a/x a/y b/x b/y c/x");
    assert_eq!(list("b", 1).await, "b/x b/y");
    world.delete("b");
    assert_eq!(list("", 0).await, "a/x a/y c/x", "subscriptions are deleted with their topic");
    world.subscribe("nyc", "b", "x", LATEST).await.unwrap();
    assert_eq!(list("", 0).await, "a/x a/y b/x c/x", "b/x belongs to the re-created topic");
    world
        .nodes
        .values()
        .filter(|node| node.host.identity.role == Role::MessageId)
        .for_each(|node| node.process.crash());
    assert_eq!(list("b", 0).await, "b/x", "the deletion is known without a voter");
}

#[tokio::test(start_paused = true)]
async fn without_auto_creation_a_subscription_is_refused_until_its_topic_is_created() {
    let world = World::with(crate::Options { auto_create_topics: false, ..Default::default() }).await;
    // The second attempt would find the topic if the first had created it.
    for at in ["nyc", "sea"] {
        let missing = world.subscribe(at, "t", "c", EARLIEST).await.unwrap_err();
        assert_eq!(missing.code(), Code::NotFound, "{missing}");
    }
    world.push("t", 1);
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 1, 1_000).await.unwrap()), [1]);
}
