//! Dead-lettering of messages that are out of delivery attempts.

use super::modes::options;
use super::world::CHUNK;
use super::*;

fn with_dead_letters() -> v1::SubscriptionOptions {
    let dead_letter = Some(v1::DeadLetter { topic: "dead".to_owned(), attempts: 2 });
    v1::SubscriptionOptions {
        dead_letter,
        ack_deadline: Some(prost_types::Duration { seconds: 2, nanos: 0 }),
        ..options(v1::AckMode::Explicit)
    }
}

/// Delivers message 1 twice, and lets its ack deadline expire each time.
async fn fail_twice(world: &World, at: &str) {
    for attempt in 1..=2 {
        let given = world.pop(at, "a", Vec::new(), 1, 3_000).await.unwrap();
        assert_eq!((ids(&given), given[0].attempt), (vec![1], attempt));
        tokio::time::sleep(Duration::from_millis(2_100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_its_attempts_a_message_is_in_the_dead_letter_topic_with_the_reason_and_acknowledged() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    assert_eq!(world.bodies("dead"), [], "the topic was created with the subscription");
    world.push_keys("t", &["k", "k"]);
    fail_twice(&world, "nyc").await;
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), [2]);
    let [letter] = &world.bodies("dead")[..] else { panic!("one message") };
    assert_eq!((&letter.payload[..], letter.key.as_str()), (b"1".as_slice(), "k"));
    let why: Vec<_> = letter.attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let why: std::collections::BTreeMap<_, _> = why.into_iter().collect();
    for (name, value) in
        [("reason", "deadline"), ("attempts", "2"), ("topic", "t"), ("message-id", "1"), ("consumer", "c")]
    {
        assert_eq!(why[format!("trunkline-dead-letter-{name}").as_str()], value);
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.describe("nyc").await.unwrap().0.position, 1);
}

#[tokio::test(start_paused = true)]
async fn the_payload_of_a_large_message_goes_with_it() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    let large: Vec<u8> = (0..12 * CHUNK + 3).map(|at| u8::try_from(at % 251).expect("small")).collect();
    world.push_large("t", &large);
    world.gives(&world.stores("nyc", "t")[0], 2);
    for _ in 1..=2 {
        assert_eq!(world.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap().len(), 1);
        tokio::time::sleep(Duration::from_millis(2_100)).await;
    }
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), []);
    let [letter] = &world.bodies("dead")[..] else { panic!("one message") };
    assert_eq!(letter.large.as_ref().map(|payload| payload.bytes), Some(large.len() as u64));
    assert!(world.payload("dead", 1) == large);
}

#[tokio::test(start_paused = true)]
async fn a_dispatcher_that_dies_before_it_could_acknowledge_has_moved_it_once_all_the_same() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.push("t", 1);
    fail_twice(&world, "nyc").await;
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), []);
    while world.bodies("dead").is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    world.set_quorum(false);
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.pops["nyc"].node.process.crash();
    world.set_quorum(true);
    assert_eq!(world.describe("mci").await.unwrap().0.position, 0, "the acknowledgement was not committed");
    assert_eq!(ids(&world.pop("sea", "s", Vec::new(), 9, 1_000).await.unwrap()), []);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let position = world.describe("sea").await.unwrap().0.position;
    assert_eq!((world.bodies("dead").len(), position), (1, 1), "the new dispatcher's push is deduplicated");
}

#[tokio::test(start_paused = true)]
async fn what_is_not_known_to_be_spent_is_not_moved_for_its_client_may_yet_acknowledge_it_elsewhere() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.push("t", 1);
    let mut last = Vec::new();
    for _ in 0..2 {
        last = tokens(&world.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap());
        world.set_quorum(false);
        tokio::time::sleep(Duration::from_millis(2_100)).await;
    }
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 1_000).await.unwrap()), []);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.bodies("dead"), [], "no push before the commit");
    world.pops["nyc"].node.process.crash();
    world.set_quorum(true);
    modes::ack(&world, "sea", &last).await.unwrap();
    assert_eq!(ids(&world.pop("sea", "s", Vec::new(), 9, 1_000).await.unwrap()), []);
    assert_eq!((world.bodies("dead").len(), world.describe("sea").await.unwrap().0.position), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn letters_are_one_producers_without_gaps_whatever_their_ids_are() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.push("t", 5);
    let given = tokens(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap());
    modes::ack(&world, "nyc", &given[1..4]).await.unwrap();
    for alone in [1, 5] {
        assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), [alone]);
    }
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 4_000).await.unwrap()), []);
    let mut letters = world.records("dead");
    letters.sort_by_key(|letter| letter.producer_sequence);
    let [first, second] = &letters[..] else { panic!("two dead letters") };
    assert_eq!(first.producer_id, second.producer_id);
    assert_eq!((first.producer_sequence, second.producer_sequence), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn a_topic_with_too_many_producers_takes_dead_letters_all_the_same() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.refuse_producers();
    world.push("t", 1);
    fail_twice(&world, "nyc").await;
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 1_000).await.unwrap()), []);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((world.bodies("dead").len(), world.describe("nyc").await.unwrap().0.position), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn while_it_cannot_be_moved_it_waits_and_holds_up_nothing_else() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.push("t", 2);
    world.refuse_appends(true);
    fail_twice(&world, "nyc").await;
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), [2]);
    assert_eq!(world.describe("nyc").await.unwrap().0.position, 0);
    world.refuse_appends(false);
    let waiting = world.pop("nyc", "b", Vec::new(), 9, 1_500);
    waiting.await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((world.bodies("dead").len(), world.describe("nyc").await.unwrap().0.position), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn what_fails_again_after_a_seek_is_another_letter() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.push("t", 1);
    world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    for letters in 1..=2 {
        tokio::time::sleep(Duration::from_secs(3)).await;
        world.seek("nyc", EARLIEST, "").await.unwrap();
        fail_twice(&world, "nyc").await;
        assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), []);
        assert_eq!((world.bodies("dead").len(), letters), (letters, world.bodies("dead").len()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_topic_can_come_and_go_under_way() {
    let world = World::new().await;
    let without = v1::SubscriptionOptions { dead_letter: None, ..with_dead_letters() };
    world.subscribe_with("nyc", "t", "c", without).await.unwrap();
    world.push("t", 1);
    fail_twice(&world, "nyc").await;
    let dead_letter = with_dead_letters().dead_letter;
    let with = v1::SubscriptionOptions { dead_letter, ..Default::default() };
    world.update_to("sea", with).await.unwrap();
    assert_eq!(
        ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()),
        [],
        "the message is out of attempts"
    );
    assert_eq!(world.bodies("dead").len(), 1);
    let itself = Some(v1::DeadLetter { topic: "t".to_owned(), attempts: 2 });
    let itself = v1::SubscriptionOptions { dead_letter: itself, ..Default::default() };
    let refused = world.update_to("sea", itself).await.unwrap_err();
    assert_eq!(refused.message(), "options.dead_letter.topic is the topic itself");
}

#[tokio::test(start_paused = true)]
async fn what_was_about_to_be_moved_is_delivered_again_when_the_dead_letter_topic_is_taken_away() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.push("t", 1);
    fail_twice(&world, "nyc").await;
    world.set_quorum(false);
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap()), []);
    world.set_quorum(true);
    let without = v1::UpdateSubscriptionRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        options: Some(v1::SubscriptionOptions::default()),
        update_mask: Some(prost_types::FieldMask { paths: vec!["dead_letter".to_owned()] }),
    };
    world.call("nyc", pop_service::UPDATE_SUBSCRIPTION, &without, Duration::from_secs(10)).await.unwrap();
    let given = world.pop("nyc", "a", Vec::new(), 9, 5_000).await.unwrap();
    assert_eq!((ids(&given), world.bodies("dead").len()), (vec![1], 0));
    modes::ack(&world, "nyc", &tokens(&given)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_topic_is_another_topic_and_has_no_meaning_in_immediate() {
    let world = World::new().await;
    let itself = v1::DeadLetter { topic: "t".to_owned(), attempts: 2 };
    let itself = v1::SubscriptionOptions { dead_letter: Some(itself), ..with_dead_letters() };
    let refused = world.subscribe_with("nyc", "t", "c", itself).await.unwrap_err();
    assert_eq!(refused.message(), "options.dead_letter.topic is the topic itself");
    let once = v1::SubscriptionOptions { ack_mode: v1::AckMode::Immediate.into(), ..with_dead_letters() };
    let refused = world.subscribe_with("nyc", "t", "c", once).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn without_auto_creation_a_letter_waits_until_its_deleted_topic_is_there_again() {
    let world = World::with(crate::Options { auto_create_topics: false, ..Default::default() }).await;
    world.push("t", 1);
    world.push("dead", 0);
    world.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    world.delete("dead");
    fail_twice(&world, "nyc").await;
    let position_after_a_pop = async || {
        assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 8_000).await.unwrap()), []);
        world.describe("nyc").await.unwrap().0.position
    };
    assert_eq!(position_after_a_pop().await, 0);
    world.push("dead", 0);
    assert_eq!((position_after_a_pop().await, world.bodies("dead").len()), (1, 1));
}
