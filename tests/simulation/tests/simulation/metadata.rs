//! Metadata is read-your-writes: a change through one server is visible through the others.

#![allow(clippy::unwrap_used, reason = "the scenarios are tests, although only their callers have #[test]")]

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::{self, AckLevel, pop_service, topic_service};
use trunkline_api::{Code, Status};
use trunkline_simulation::calls::{Subscription, id_of, update_topic};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, MapBuilder, fixture};
use trunkline_types::{Receipt, Role};

const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE: Duration = Duration::from_secs(4);
const SUBSCRIPTION: Subscription<'_> = Subscription { topic: "t", consumer: "c" };

/// A cluster with two push servers and two pop servers in sea, which leads no group.
async fn start(world: &World) -> (Cluster, [Client; 2]) {
    let mut cluster = Cluster::start(world, &MapBuilder::three_datacenters().build()).await;
    let sea = "sea".into();
    for role in [Role::Push, Role::Pop] {
        cluster.add_server(fixture::node(role, &sea, 2));
    }
    cluster.wait_until_ready().await;
    sleep(SETTLE).await;
    let network = world.network.network(&world.network.process("sea-client", &sea));
    let address = |role, number| fixture::node(role, &sea, number).address;
    let client = |n| Client::new("sea", network.clone(), &address(Role::Push, n), &address(Role::Pop, n));
    (cluster, [client(1), client(2)])
}

async fn create(client: &Client, topic: &str) -> u64 {
    let request = v1::CreateTopicRequest { topic: topic.to_owned(), options: None };
    client.call(topic_service::CREATE_TOPIC, &request).await.unwrap().topic.unwrap().topic_id
}

async fn delete(client: &Client, topic: &str) {
    let request = v1::DeleteTopicRequest { topic: topic.to_owned(), if_drained: false };
    client.call(topic_service::DELETE_TOPIC, &request).await.unwrap();
}

/// Makes the topic reject the messages of [`push`] as too large.
async fn lower_size_limit(client: &Client, topic: &str) {
    let options = v1::TopicOptions { message_bytes_max: 3, ..Default::default() };
    update_topic(client, topic, options).await.unwrap();
}

/// Returns the ID of the topic that stored the message.
async fn push(client: &Client, topic: &str, level: AckLevel) -> u64 {
    let result = client.push(topic, "message", level, PUSH_TIMEOUT).await.unwrap();
    Receipt::from_text(&result.receipt).unwrap().topic.0
}

/// Pops one message as a new client, so that the dispatcher keeps the other messages in memory.
async fn pop(client: &Client, topic: &str, client_id: &str) -> Result<u64, Status> {
    let request = Subscription { topic, ..SUBSCRIPTION }.pop_request(client_id, 1, PUSH_TIMEOUT);
    Ok(id_of(&client.call(pop_service::POP, &request).await?.deliveries[0]))
}

async fn subscriptions(client: &Client, topic: &str) -> usize {
    let request = v1::ListSubscriptionsRequest { topic: topic.to_owned(), ..Default::default() };
    client.call(pop_service::LIST_SUBSCRIPTIONS, &request).await.unwrap().subscriptions.len()
}

/// Makes each kind of change through `writer`, and checks it through `reader` after `delay`.
async fn check_changes(writer: &Client, reader: &Client, topic: &str, delay: Duration) {
    let not_subscribed = Some(reason::NOT_SUBSCRIBED.to_owned());
    let old = create(writer, topic).await;
    sleep(delay).await;
    assert!(reader.list_topics().await.unwrap().contains(&topic.to_owned()));
    for _ in 0..5 {
        assert_eq!(push(reader, topic, AckLevel::Everywhere).await, old);
    }
    writer.subscribe(topic, "c").await.unwrap();
    sleep(delay).await;
    assert_eq!(subscriptions(reader, topic).await, 1);
    assert_eq!(pop(reader, topic, "a").await.unwrap(), 1);

    let to = Some(v1::StartPosition { at: Some(v1::start_position::At::MessageId(4)) });
    let request =
        v1::SeekRequest { topic: topic.to_owned(), consumer: "c".to_owned(), to, ..Default::default() };
    writer.call(pop_service::SEEK, &request).await.unwrap();
    sleep(delay).await;
    assert_eq!(pop(reader, topic, "b").await.unwrap(), 4);

    let request = v1::DeleteSubscriptionRequest { topic: topic.to_owned(), consumer: "c".to_owned() };
    writer.call(pop_service::DELETE_SUBSCRIPTION, &request).await.unwrap();
    sleep(delay).await;
    assert_eq!(subscriptions(reader, topic).await, 0);
    assert_eq!(reason_of(&pop(reader, topic, "c").await.unwrap_err()), not_subscribed);
    writer.subscribe(topic, "c").await.unwrap();
    assert_eq!(pop(reader, topic, "d").await.unwrap(), 1);

    lower_size_limit(writer, topic).await;
    sleep(delay).await;
    let too_large = reader.push(topic, "message", AckLevel::Local, PUSH_TIMEOUT).await;
    assert_eq!(too_large.unwrap_err().code(), Code::InvalidArgument);

    assert_eq!(reader.read(topic, 1).await.unwrap().topic_id, old);
    delete(writer, topic).await;
    sleep(delay).await;
    let request = v1::GetTopicRequest { topic: topic.to_owned() };
    let (popped, read, got, listed) = futures::join!(
        pop(reader, topic, "e"),
        reader.read(topic, 1),
        reader.call(topic_service::GET_TOPIC, &request),
        reader.list_topics(),
    );
    assert_eq!(reason_of(&popped.unwrap_err()), not_subscribed);
    assert_eq!([read.unwrap_err().code(), got.unwrap_err().code()], [Code::NotFound; 2]);
    assert!(!listed.unwrap().contains(&topic.to_owned()));

    let mut previous = old;
    for _ in 0..3 {
        let new = create(writer, topic).await;
        assert_ne!(new, previous);
        sleep(delay).await;
        assert_eq!(push(reader, topic, AckLevel::Local).await, new);
        delete(writer, topic).await;
        previous = new;
    }
}

#[test]
fn changes_are_visible_at_once_in_the_datacenter() {
    Simulation::check(2, |world: World| async move {
        let (_cluster, [first, second]) = start(&world).await;
        check_changes(&first, &second, "other-server", Duration::ZERO).await;
        check_changes(&first, &first, "same-server", Duration::ZERO).await;
        create(&first, "quick").await;
        let started = Instant::now();
        delete(&first, "quick").await;
        assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    });
}

#[test]
fn changes_reach_other_datacenters_within_a_second() {
    Simulation::check(1, |world: World| async move {
        let (cluster, [_, reader]) = start(&world).await;
        // Only the change feed can notify the dispatcher.
        world.network.cut(&Side::node("nyc-pop-1"), &Side::node("sea-pop-2"));
        check_changes(&cluster.clients_everywhere()[0], &reader, "t", Duration::from_secs(1)).await;
    });
}

#[test]
fn changes_are_visible_without_local_voters() {
    Simulation::check(1, |world: World| async move {
        let (mut cluster, [first, second]) = start(&world).await;
        cluster.crash("sea-message-id-1");
        cluster.crash("sea-subscription-position-1");
        check_changes(&first, &second, "t", Duration::ZERO).await;
    });
}

/// Cuts the voters of sea from the other voters. The servers of sea still reach every voter.
fn isolate_voters(world: &World) {
    for role in ["message-id", "subscription-position"] {
        let voter = |datacenter| Side::node(format!("{datacenter}-{role}-1"));
        for other in ["nyc", "mci"] {
            world.network.cut(&voter("sea"), &voter(other));
        }
    }
}

#[test]
fn changes_pass_a_voter_that_has_just_been_isolated() {
    Simulation::check(1, |world: World| async move {
        let (cluster, [_, reader]) = start(&world).await;
        let writer = &cluster.clients_everywhere()[0];
        // The cut falls on different phases of the heartbeats and polls.
        for round in 0..5 {
            let topic = format!("t{round}");
            create(writer, &topic).await;
            push(&reader, &topic, AckLevel::Everywhere).await;
            sleep(Duration::from_millis(90) * round).await;
            isolate_voters(&world);
            lower_size_limit(writer, &topic).await;
            sleep(Duration::from_secs(1)).await;
            let too_large = reader.push(&topic, "message", AckLevel::Local, PUSH_TIMEOUT).await;
            assert_eq!(too_large.unwrap_err().code(), Code::InvalidArgument, "round {round}");
            cluster.heal();
            sleep(2 * SETTLE).await;
        }
    });
}

#[test]
fn changes_are_visible_with_isolated_local_voters() {
    Simulation::check(1, |world: World| async move {
        let (cluster, [first, second]) = start(&world).await;
        isolate_voters(&world);
        check_changes(&first, &second, "local", Duration::ZERO).await;
        check_changes(&cluster.clients_everywhere()[0], &second, "remote", Duration::from_secs(1)).await;
    });
}

#[test]
fn consistent_list_omits_no_topic() {
    Simulation::check(1, |world: World| async move {
        let (cluster, [_, reader]) = start(&world).await;
        let writer = &cluster.clients_everywhere()[0];
        let request = v1::ListTopicsRequest { consistent: true, ..Default::default() };
        create(writer, "before").await;
        assert_eq!(reader.call(topic_service::LIST_TOPICS, &request).await.unwrap().topics.len(), 1);

        for other in ["nyc", "mci"] {
            world.network.cut(&Side::datacenter("sea"), &Side::datacenter(other));
        }
        create(writer, "during").await;
        assert_eq!(reader.list_topics().await.unwrap(), ["before"]);
        let error = reader.call(topic_service::LIST_TOPICS, &request).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
    });
}

#[test]
fn lowered_retention_is_visible_at_once() {
    Simulation::check(2, |world: World| async move {
        let (_cluster, [first, second]) = start(&world).await;
        first.subscribe("t", "c").await.unwrap();
        for pause in [0, 0, 20, 0] {
            push(&first, "t", AckLevel::Everywhere).await;
            sleep(Duration::from_secs(pause)).await;
        }
        assert_eq!(pop(&second, "t", "a").await.unwrap(), 1);
        let retention_age = Duration::from_secs(10).try_into().ok();
        update_topic(&first, "t", v1::TopicOptions { retention_age, ..Default::default() }).await.unwrap();
        let (popped, read, got) =
            futures::join!(pop(&second, "t", "b"), second.read("t", 1), SUBSCRIPTION.describe(&second));
        let lag = got.unwrap().1.lag_messages;
        assert_eq!((popped.unwrap(), read.unwrap().messages[0].message_id, lag), (4, 4, 1));
    });
}

#[test]
fn repeated_seek_returns_the_current_position() {
    Simulation::check(1, |world: World| async move {
        let (cluster, [sea, _]) = start(&world).await;
        let nyc = &cluster.clients_everywhere()[0];
        nyc.subscribe("t", "c").await.unwrap();
        push(nyc, "t", AckLevel::Everywhere).await;
        let (topic, consumer) = SUBSCRIPTION.names();
        let to = Some(v1::StartPosition { at: Some(v1::start_position::At::MessageId(1)) });
        let seek = v1::SeekRequest { topic, consumer, to, seek_id: "once".to_owned(), ..Default::default() };
        nyc.call(pop_service::SEEK, &seek).await.unwrap();
        sleep(SETTLE).await;
        // The voter of sea has the seek, but misses the acknowledgement.
        isolate_voters(&world);
        SUBSCRIPTION.ack(nyc, &SUBSCRIPTION.pop(nyc).await.unwrap()).await.unwrap();
        let repeated = sea.call(pop_service::SEEK, &seek).await.unwrap().subscription.unwrap();
        assert_eq!((repeated.generation, repeated.position), (1, 1));
    });
}

#[test]
fn paused_server_does_not_use_its_stale_cache() {
    Simulation::check(2, |world: World| async move {
        let (cluster, [first, second]) = start(&world).await;
        create(&first, "t").await;
        second.push("t", "message", AckLevel::Local, PUSH_TIMEOUT).await.unwrap();
        let paused = cluster.process("sea-push-2").unwrap();
        paused.pause();
        sleep(Duration::from_millis(500)).await;
        lower_size_limit(&first, "t").await;
        let resume = async {
            sleep(Duration::from_millis(10)).await;
            paused.resume();
        };
        let (too_large, ()) =
            futures::join!(second.push("t", "message", AckLevel::Local, PUSH_TIMEOUT), resume);
        assert_eq!(too_large.unwrap_err().code(), Code::InvalidArgument);
    });
}

#[test]
fn cut_off_datacenter_accepts_pushes_to_a_deleted_topic() {
    Simulation::check(1, |world: World| async move {
        let (cluster, [sea, _]) = start(&world).await;
        create(&sea, "t").await;
        push(&sea, "t", AckLevel::Everywhere).await;
        cluster.cut_off("sea");
        delete(&cluster.clients_everywhere()[0], "t").await;
        let mut receipt = String::new();
        for _ in 0..50 {
            sleep(Duration::from_millis(100)).await;
            let started = Instant::now();
            receipt = sea.push("t", "message", AckLevel::Local, PUSH_TIMEOUT).await.unwrap().receipt;
            assert!(started.elapsed() < Duration::from_millis(20), "{:?}", started.elapsed());
        }
        cluster.heal();
        sleep(2 * SETTLE).await;
        assert_eq!(sea.receipt(&receipt).await.unwrap().state(), v1::ReceiptState::TopicDeleted);
    });
}
