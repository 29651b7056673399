//! Bounds the number of sequential WAN round trips of each unary call, in simulated time. Every call is made from every
//! datacenter, for every placement of the ordering leader and the position leader.
//!
//! The limits are those of `docs/concepts/latency.md`. Run with `--nocapture` to see the measured times.

#![allow(clippy::unwrap_used, reason = "the scenario is a test, although only its caller has #[test]")]

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{self, AckLevel, consumer_group_service, log_service, pop_service, topic_service};
use trunkline_simulation::calls::{Subscription, delete_topic, update_topic};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder};
use trunkline_types::{ClusterMap, ConsumerGroupName, GroupId, Role, TopicId, TopicName};

const ROUND_TRIP: Duration = Duration::from_millis(150);
/// Allowance for disk writes, batching and polling. It is less than a one-way delay, so an extra hop exceeds it.
const SLACK: Duration = Duration::from_millis(70);
/// The smaller allowance for an ack or an offset commit that takes one round trip.
const ACK_SLACK: Duration = Duration::from_millis(30);
/// Number of groups of each kind. With equal round trips, each datacenter leads one of them.
const GROUPS: u16 = 3;
/// Time for the leaders to move to their preferred datacenters.
const WARM_UP: Duration = Duration::from_secs(20);
/// Time for a change to reach every datacenter. It is no multiple of a timer's interval, so calls meet different phases.
const SETTLE: Duration = Duration::from_millis(1_037);
const PUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Timings {
    /// The measured times of each operation, by its name and its limit in round trips.
    times: BTreeMap<(&'static str, u32), Vec<Duration>>,
}

impl Timings {
    async fn time<T>(
        &mut self,
        name: &'static str,
        round_trips_max: u32,
        call: impl Future<Output = Result<T, Status>>,
    ) -> T {
        let started = Instant::now();
        let response = call.await.expect(name);
        self.times.entry((name, round_trips_max)).or_default().push(started.elapsed());
        response
    }

    fn check(&self) {
        let mut too_slow = Vec::new();
        for (&(name, round_trips_max), times) in &self.times {
            let (low, high) = (times.iter().min().unwrap(), times.iter().max().unwrap());
            let line = format!("{name}: {} to {} ms", low.as_millis(), high.as_millis());
            eprintln!("{line} (at most {round_trips_max} round trips)");
            let is_ack = matches!((name, round_trips_max), ("Ack" | "CommitOffsets", 1));
            let slack = if is_ack { ACK_SLACK } else { SLACK };
            if *high > ROUND_TRIP * round_trips_max + slack {
                too_slow.push(line);
            }
        }
        assert!(too_slow.is_empty(), "{too_slow:?}");
    }
}

/// Returns the first name with `prefix` that `is_suitable` accepts.
fn find_name(prefix: &str, is_suitable: impl Fn(&str) -> bool) -> String {
    (0..1_000).map(|number| format!("{prefix}-{number}")).find(|name| is_suitable(name)).unwrap()
}

fn topic_in_group(map: &ClusterMap, prefix: &str, group: u16) -> String {
    find_name(prefix, |name| {
        map.ordering_group(TopicName::new(name).unwrap().bucket(map.buckets)) == GroupId::ordering(group)
    })
}

/// Subscribes with the default options, which start at the end of the topic.
async fn subscribe(client: &Client, topic: &str, consumer: &str) -> Result<(), Status> {
    let (topic, consumer) = (topic.to_owned(), consumer.to_owned());
    let request = v1::SubscribeRequest { topic, consumer, options: None, ..Default::default() };
    client.call(pop_service::SUBSCRIBE, &request).await.map(drop)
}

/// Pops one message.
async fn pop(client: &Client, subscription: Subscription<'_>) -> Result<Vec<v1::Delivery>, Status> {
    let deliveries = subscription.pop_as(client, client.name(), 1).await?.deliveries;
    assert_eq!(deliveries.len(), 1);
    Ok(deliveries)
}

/// Creates `topic` and times the calls that need no subscription. Returns the topic's ID.
async fn time_topic(timings: &mut Timings, client: &Client, topic: &str, has_leader: bool) -> TopicId {
    // The leader's datacenter first waits for another one to store the record.
    let ordered = if has_leader { 2 } else { 1 };
    timings.time("CreateTopic", 1, client.create_topic(topic)).await;
    timings.time("Subscribe just after CreateTopic", 1, subscribe(client, topic, "first")).await;
    timings.time("CreateTopic, repeated", 2, client.create_topic(topic)).await;
    timings.time("ListTopics", 0, client.list_topics()).await;
    let options = v1::TopicOptions { message_bytes_max: 1_000, ..Default::default() };
    timings.time("UpdateTopic", 1, update_topic(client, topic, options)).await;
    // The first push opens the streams between the stores.
    client.push(topic, "message", AckLevel::Everywhere, PUSH_TIMEOUT).await.unwrap();
    for (name, level, round_trips_max) in [
        ("Push, NONE", AckLevel::None, 0),
        ("Push, LOCAL", AckLevel::Local, 0),
        ("Push, ORDERED", AckLevel::Ordered, ordered),
        ("Push, EVERYWHERE", AckLevel::Everywhere, ordered),
    ] {
        sleep(SETTLE).await;
        timings.time(name, round_trips_max, client.push(topic, "message", level, PUSH_TIMEOUT)).await;
    }
    timings.time("Read", 0, client.read(topic, 1)).await;
    let end =
        v1::IdQuery { topic: topic.to_owned(), kind: v1::IdQueryKind::Next.into(), ..Default::default() };
    let find = v1::FindIdsRequest { queries: vec![end], ..Default::default() };
    timings.time("FindIds, the end", 2, client.call(log_service::FIND_IDS, &find)).await;
    let list = v1::ListSubscriptionsRequest { topic: topic.to_owned(), ..Default::default() };
    timings.time("ListSubscriptions", 0, client.call(pop_service::LIST_SUBSCRIPTIONS, &list)).await;
    let get = v1::GetTopicRequest { topic: topic.to_owned() };
    let found = timings.time("GetTopic", 0, client.call(topic_service::GET_TOPIC, &get)).await;
    TopicId(found.topic.unwrap().topic_id)
}

/// Times the calls of one subscription. Its dispatcher is in the datacenter of `near`, and `far` is in another one.
async fn time_subscription(timings: &mut Timings, near: &Client, far: &Client, topic: &str, consumer: &str) {
    let subscription = Subscription { topic, consumer };
    timings.time("Subscribe", 1, subscribe(near, topic, consumer)).await;
    timings.time("Subscribe, repeated", 2, subscribe(near, topic, consumer)).await;
    for _ in 0..3 {
        near.push(topic, "message", AckLevel::Local, PUSH_TIMEOUT).await.unwrap();
    }
    sleep(SETTLE).await;
    let popped = timings.time("Pop, no dispatcher", 1, pop(near, subscription)).await;
    timings.time("Ack", 1, subscription.ack(near, &popped)).await;
    let popped = timings.time("Pop", 0, pop(near, subscription)).await;
    timings.time("Ack", 1, subscription.ack(near, &popped)).await;
    let popped = timings.time("Pop, remote dispatcher", 1, pop(far, subscription)).await;
    timings.time("Ack, remote dispatcher", 2, subscription.ack(far, &popped)).await;

    timings.time("GetSubscription", 2, subscription.describe(near)).await;
    timings.time("GetSubscription, remote dispatcher", 3, subscription.describe(far)).await;
    for (name, client, round_trips_max) in
        [("UpdateSubscription", near, 1), ("UpdateSubscription, remote dispatcher", far, 2)]
    {
        let (topic, consumer) = subscription.names();
        let ack_deadline = Duration::from_secs((round_trips_max + 1).into()).try_into().ok();
        let options = Some(v1::SubscriptionOptions { ack_deadline, ..Default::default() });
        let update = v1::UpdateSubscriptionRequest { topic, consumer, options, ..Default::default() };
        timings.time(name, round_trips_max, client.call(pop_service::UPDATE_SUBSCRIPTION, &update)).await;
        sleep(SETTLE).await;
    }
    timings.time("Seek, remote dispatcher", 2, subscription.seek(far, None, At::MessageId(1))).await;
    sleep(SETTLE).await;
    timings.time("Pop, no dispatcher", 1, pop(near, subscription)).await;
    let (topic, consumer) = subscription.names();
    let delete = v1::DeleteSubscriptionRequest { topic, consumer };
    let deleted = far.call(pop_service::DELETE_SUBSCRIPTION, &delete);
    // If the dispatcher sees the deletion in the change feed first, it confirms it before it answers the notification.
    timings.time("DeleteSubscription, remote dispatcher", 4, deleted).await;
}

/// Checks that a message from any datacenter is readable in all of them within `limit`, wherever its leader is.
async fn check_readable(map: &ClusterMap, clients: &[Client], limit: Duration) {
    for origin in clients {
        for group in 0..GROUPS {
            let topic = topic_in_group(map, &format!("readable-{}", origin.name()), group);
            origin.create_topic(&topic).await.unwrap();
            // The first push opens the streams between the stores.
            let first = origin.push(&topic, "message", AckLevel::Everywhere, PUSH_TIMEOUT).await.unwrap();
            sleep(SETTLE).await;
            let (from, wait) = (first.message_id + 1, PUSH_TIMEOUT.try_into().ok());
            let read = v1::ReadRequest { topic: topic.clone(), from, wait, ..Default::default() };
            let started = Instant::now();
            origin.push(&topic, "message", AckLevel::Local, PUSH_TIMEOUT).await.unwrap();
            for reader in clients {
                let response = reader.call(pop_service::READ, &read).await.unwrap();
                let (name, took) = (reader.name(), started.elapsed());
                assert_eq!(response.messages.len(), 1, "{topic} in {name}");
                assert!(took <= limit + SLACK, "{topic} was readable in {name} after {took:?}");
            }
        }
    }
}

/// Times every call in a cluster with this many `voters` per datacenter.
async fn time_calls(world: World, voters: u16) {
    let builder = MapBuilder::three_datacenters().round_trips(150).groups(GROUPS, GROUPS).voters(voters);
    let map = builder.nodes(Role::MessageId, voters).nodes(Role::SubscriptionPosition, voters).build();
    let cluster = Cluster::start(&world, &map).await;
    let (clients, mut timings) = (cluster.clients_everywhere(), Timings::default());
    sleep(WARM_UP).await;
    for (near, far) in clients.iter().zip(clients.iter().cycle().skip(1)) {
        for ordering_group in 0..GROUPS {
            let topic = topic_in_group(&map, near.name(), ordering_group);
            let leader = trunkline_placement::voters(&map, GroupId::ordering(ordering_group))[0];
            let id = time_topic(&mut timings, near, &topic, leader.datacenter.0 == near.name()).await;
            for group in (0..GROUPS).map(GroupId::position) {
                let consumer = find_name("c", |name| map.position_group(id, name) == group);
                time_subscription(&mut timings, near, far, &topic, &consumer).await;
                let name = find_name(&topic, |name| {
                    map.position_group_of(&ConsumerGroupName::new(name).unwrap()) == group
                });
                let offsets = Subscription { topic: &topic, consumer: &name };
                let epoch = offsets.commit_offset(near, 1, 0).await.unwrap();
                timings.time("CommitOffsets", 1, offsets.commit_offset(near, 2, epoch)).await;
                let get = v1::GetOffsetsRequest { consumer_group: name, ..Default::default() };
                timings.time("GetOffsets", 2, near.call(consumer_group_service::GET_OFFSETS, &get)).await;
            }
            timings.time("DeleteTopic", 1, delete_topic(near, &topic)).await;
            timings.time("Subscribe that creates the topic", 2, subscribe(near, &topic, "c")).await;
        }
    }
    timings.check();
    check_readable(&map, &clients, ROUND_TRIP * 2).await;
}

#[test]
fn calls_stay_within_their_round_trips() {
    for voters in [1, 3] {
        Simulation::check(1, |world| time_calls(world, voters));
    }
}
