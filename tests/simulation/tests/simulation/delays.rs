//! Delayed delivery in a whole cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{DrainStores, ReplaceNode};
use trunkline_api::v1::{
    self, AckLevel, Message, ReceiptState, backup_service, pop_service, push_service, topic_service,
};
use trunkline_message_store::COLUMN_FAMILIES;
use trunkline_simulation::calls::{delete_topic, push_large, text};
use trunkline_simulation::cluster::{Cluster, desired_cluster, node_reference};
use trunkline_simulation::features::{Clients, Delays};
use trunkline_simulation::services::{NoHooks, Options};
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder, eventually};
use trunkline_types::Role;
use trunkline_types::limits::{PAYLOAD_CHUNK_BYTES, PAYLOAD_INLINE_BYTES_MAX};

use crate::backup::{self, Restore};

const TOPIC: &str = Delays::TOPIC;
const PUSH_INTERVAL: Duration = Duration::from_millis(200);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Starts a cluster with round trips of 150 ms, and returns it with a client in each datacenter.
async fn start(world: &World) -> (Cluster, Vec<Client>) {
    let cluster =
        Cluster::start(world, &MapBuilder::three_datacenters().round_trips(150).groups(2, 2).build()).await;
    let clients = cluster.clients_everywhere();
    clients[0].create_topic(TOPIC).await.expect("there are no faults");
    (cluster, clients)
}

/// Returns a message whose payload and sequence number are `number`.
fn message(number: u64) -> Message {
    let (payload, producer_id) = (number.to_string().into(), vec![1; 16].into());
    Message { payload, producer_id, producer_sequence: number, ..Message::default() }
}

async fn push(client: &Client, topic: &str, level: AckLevel, messages: Vec<Message>) -> Vec<v1::PushResult> {
    let request =
        v1::PushRequest { topic: topic.to_owned(), messages, ack_level: level.into(), ..Default::default() };
    let results = client.call(push_service::PUSH, &request).await.expect("the push succeeds").results;
    assert_eq!(results.iter().find_map(|result| result.error.as_ref()), None);
    results
}

/// Waits until the topic has `count` messages, and returns the numbers in their payloads.
async fn read(client: &Client, topic: &str, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.len() < count {
        let from = numbers.len() as u64 + 1;
        let page =
            async || Some(client.read(topic, from).await.ok()?.messages).filter(|page| !page.is_empty());
        for received in eventually(2 * MINUTE, "the next message", page).await {
            numbers.push(text(&received).parse().unwrap_or(0));
        }
    }
    numbers
}

async fn wait_for_stats(client: &Client, what: &str, holds: impl Fn(&v1::TopicStats) -> bool) {
    let request = v1::GetTopicRequest { topic: TOPIC.to_owned() };
    let stats = async || client.call(topic_service::GET_TOPIC, &request).await.ok()?.stats.filter(&holds);
    eventually(5 * MINUTE, what, stats).await;
}

fn stores(cluster: &Cluster) -> Vec<String> {
    cluster.names_where(|node| node.role == Role::MessageStore)
}

#[test]
fn delayed_messages_are_at_most_a_second_late() {
    Simulation::check(1, |world| async move {
        let (cluster, _) = start(&world).await;
        let clients = Clients::standalone(&world, &cluster);
        let load = Delays::start(&clients, PUSH_INTERVAL).await;
        clients.run_during(load.run(), sleep(30 * SECOND)).await;
        let lateness = load.lateness();
        let [median, p99, worst] =
            [50, 99, 100].map(|percent| lateness[(lateness.len() - 1) * percent / 100]);
        world.log(format_args!("lateness: median {median:?}, p99 {p99:?}, worst {worst:?}"));
        assert!(
            lateness.len() > 1_000 && p99 <= SECOND,
            "{} samples: {median:?}, {p99:?}, {worst:?}",
            lateness.len()
        );
    });
}

/// The push server then takes the time from another datacenter. Its own clock cannot make up for that.
#[test]
fn stream_keeps_its_order_when_the_nearest_voter_stops() {
    const COUNT: u64 = 600;
    Simulation::check(1, |world| async move {
        let (mut cluster, clients) = start(&world).await;
        cluster.set_clock_offset_ms(&format!("{}-push-1", clients[0].name()), -3_600_000);
        let voter = format!("{}-message-id-1", clients[0].name());
        let (requests, mut responses) = clients[0].push_stream().await.expect("the stream opens");
        let publish = async {
            for number in 1..=COUNT {
                match number {
                    100 => cluster.crash(&voter),
                    300 => cluster.start_node(&voter),
                    _ => {}
                }
                let messages = vec![message(number).delayed_by(2 * SECOND)];
                let request =
                    v1::PushStreamRequest { topic: TOPIC.to_owned(), messages, ..Default::default() };
                requests.send(&request).await.expect("the stream is open");
                sleep(Duration::from_millis(15)).await;
            }
            drop(requests);
        };
        let receive = async { while responses.next().await.expect("the pushes succeed").is_some() {} };
        tokio::join!(biased; publish, receive);
        assert!(read(&clients[1], TOPIC, 600).await.into_iter().eq(1..=COUNT));
    });
}

/// The new voter has the old one's address, so it receives the clock readings that it sends to the old one.
#[test]
fn replacement_of_a_voter_with_a_wrong_clock_delays_nothing() {
    Simulation::check(1, |world| async move {
        const VOTER: &str = "mci-message-id-1";
        let (mut cluster, clients) = start(&world).await;
        let old = cluster.node(VOTER).id.to_string();
        cluster.crash(VOTER);
        cluster.set_clock_offset_ms(VOTER, 3_600_000);
        let new = Some(node_reference(&cluster.lose_disk(VOTER)));
        cluster.start_node(VOTER);
        let publish = async {
            for number in 1..=20 {
                push(&clients[1], TOPIC, AckLevel::Local, vec![message(number).delayed_by(SECOND)]).await;
                sleep(SECOND / 2).await;
            }
        };
        let admin = cluster.admin();
        tokio::join!(biased; admin.complete(Operation::ReplaceNode(ReplaceNode { old, new })), publish);
        assert_eq!(read(&clients[1], TOPIC, 20).await.len(), 20);
    });
}

#[test]
fn first_delayed_push_works_in_a_cut_and_survives_restarts() {
    Simulation::check(1, |world| async move {
        let (mut cluster, clients) = start(&world).await;
        push(&clients[0], TOPIC, AckLevel::Ordered, vec![message(1)]).await;
        cluster.cut_off("nyc");
        let delayed = vec![message(2).delayed_by(MINUTE), message(3).delayed_by(SECOND)];
        let receipt = push(&clients[0], TOPIC, AckLevel::Local, delayed.clone()).await.remove(0).receipt;
        sleep(5 * SECOND).await;
        cluster.heal();
        assert_eq!(read(&clients[1], TOPIC, 2).await, [1, 3]);
        let state =
            async || clients[1].receipt(&receipt).await.ok().map(|found| (found.state(), found.message_id));
        assert_eq!(state().await, Some((ReceiptState::Scheduled, 0)));
        wait_for_stats(&clients[2], "one waiting message", |stats| stats.delayed_messages == 1).await;

        cluster.crash_where(|_| true);
        cluster.start_all().await;
        assert_eq!(read(&clients[2], TOPIC, 3).await, [1, 3, 2]);
        wait_for_stats(&clients[2], "an empty delay log", |stats| stats.delayed_bytes == 0).await;
        let is_released = async || state().await.filter(|state| *state == (ReceiptState::Released, 0));
        eventually(MINUTE, "the receipt's last state", is_released).await;

        let retries = [delayed, vec![message(2), message(1).delayed_by(SECOND), message(4)]].concat();
        let results = push(&clients[1], TOPIC, AckLevel::Ordered, retries).await;
        let results: Vec<_> = results.iter().map(|result| (result.duplicate, result.message_id)).collect();
        assert_eq!(results, [(true, 0), (true, 0), (true, 0), (true, 1), (false, 4)]);
        cluster.assert_alive();
    });
}

#[test]
fn store_remembers_a_producer_after_copying_the_index_of_its_delayed_messages() {
    Simulation::check(1, |world| async move {
        let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 1).groups(1, 1).build();
        let mut options = Options::default();
        options.message_id.event_history_max = Some(4);
        let mut cluster = Cluster::start_with(&world, &map, Arc::new(NoHooks), options).await;
        let clients = cluster.clients_everywhere();
        push(&clients[0], TOPIC, AckLevel::Everywhere, vec![message(1)]).await;
        sleep(2 * SECOND).await;
        cluster.crash("nyc-message-store-1");
        for number in 2..40 {
            push(&clients[1], TOPIC, AckLevel::Ordered, vec![message(number).delayed_by(MINUTE)]).await;
        }
        cluster.start_node("nyc-message-store-1");
        sleep(10 * SECOND).await;
        assert!(world.log_events.take().iter().any(|event| event.message == "the index was copied"));
        assert!(push(&clients[0], TOPIC, AckLevel::Local, vec![message(1)]).await[0].duplicate);
    });
}

#[test]
fn backlog_keeps_its_order_and_lets_other_topics_pass() {
    const BACKLOG: u64 = 12_000;
    Simulation::check(1, |world| async move {
        let (cluster, clients) = start(&world).await;
        clients[0].create_topic("other").await.expect("there are no faults");
        let due_ms = cluster.clients().process().wall_clock_ms() + 20_000;
        let due = std::time::UNIX_EPOCH + Duration::from_millis(due_ms);
        let due_at = Instant::now() + 20 * SECOND;
        for first in (1..BACKLOG).step_by(1_000) {
            let batch = (first..first + 1_000).map(|number| message(number).delayed_until(due));
            push(&clients[0], TOPIC, AckLevel::Local, batch.collect()).await;
        }
        push(&clients[0], "other", AckLevel::Local, vec![message(1).delayed_until(due + SECOND / 2)]).await;
        wait_for_stats(&clients[1], "the backlog", |stats| stats.delayed_messages == BACKLOG).await;
        read(&clients[1], "other", 1).await;
        assert!(due_at.elapsed() < 2 * SECOND, "{:?}", due_at.elapsed());
        assert!(read(&clients[1], TOPIC, 12_000).await.into_iter().eq(1..=BACKLOG));
        assert!(due_at.elapsed() < 5 * SECOND, "{:?}", due_at.elapsed());
    });
}

/// The cancellations race with the rounds, so each message has either outcome, and the response must state which.
#[test]
fn message_gets_an_id_exactly_if_it_was_not_cancelled() {
    const COUNT: u64 = 30;
    Simulation::check(2, |world| async move {
        let (mut cluster, clients) = start(&world).await;
        let cancel = async |delay_ids: Vec<u64>| {
            let request = v1::CancelDelayedMessagesRequest {
                topic: TOPIC.to_owned(),
                all: delay_ids.is_empty(),
                delay_ids,
            };
            clients[1]
                .call(pop_service::CANCEL_DELAYED_MESSAGES, &request)
                .await
                .expect("there are no faults")
        };
        let delay = |number| Duration::from_millis(2_000 + number * 50);
        let messages = (1..=COUNT).map(|number| message(number).delayed_by(delay(number))).collect();
        push(&clients[0], TOPIC, AckLevel::Ordered, messages).await;
        let mut expected = Vec::new();
        for number in 1..=COUNT {
            expected.extend(cancel(vec![number]).await.not_waiting);
        }
        assert!((1..30).contains(&expected.len()), "{expected:?}");

        let messages = (31..=40).map(|number| message(number).delayed_by(20 * SECOND)).collect();
        push(&clients[0], TOPIC, AckLevel::Ordered, messages).await;
        assert_eq!(cancel(Vec::new()).await.cancelled, 10);
        cluster.crash_where(|_| true);
        cluster.start_all().await;
        push(&clients[0], TOPIC, AckLevel::Local, vec![message(41).delayed_by(30 * SECOND)]).await;
        expected.push(41);
        assert_eq!(read(&clients[2], TOPIC, expected.len()).await, expected);
        let is_empty = |stats: &v1::TopicStats| (stats.delayed_messages, stats.delayed_bytes) == (0, 0);
        wait_for_stats(&clients[2], "an empty delay log", is_empty).await;
    });
}

#[test]
fn large_payload_is_delayed() {
    Simulation::check(1, |world| async move {
        let (_cluster, clients) = start(&world).await;
        let payload: Bytes = (0..=250_u8).cycle().take(2 * PAYLOAD_INLINE_BYTES_MAX).collect();
        let (header, start) = (Message::default().delayed_by(10 * SECOND), Instant::now());
        push_large(&clients[0], TOPIC, header, &payload, PAYLOAD_CHUNK_BYTES.into()).await.unwrap();
        push(&clients[0], TOPIC, AckLevel::Local, vec![message(2).delayed_by(10 * SECOND)]).await;

        assert_eq!(read(&clients[1], TOPIC, 2).await, [0, 2]);
        assert!(start.elapsed() > 10 * SECOND);
        wait_for_stats(&clients[1], "an empty delay log", |stats| stats.delayed_bytes == 0).await;
        for client in &clients {
            assert!(client.fetch(TOPIC, 1).await.expect("the payload was copied") == payload);
        }
    });
}

#[test]
fn deleting_a_topic_deletes_its_waiting_messages() {
    Simulation::check(1, |world| async move {
        let (cluster, clients) = start(&world).await;
        push(&clients[0], TOPIC, AckLevel::Everywhere, vec![message(1).delayed_by(30 * SECOND)]).await;
        let family =
            *COLUMN_FAMILIES.iter().find(|family| family.name == "delays").expect("stores have an index");
        let rows = || stores(&cluster).iter().map(|name| cluster.disk(name).len(family)).sum::<usize>();
        eventually(MINUTE, "the index", async || (rows() > 0).then_some(())).await;
        delete_topic(&clients[0], TOPIC).await.expect("there are no faults");
        eventually(MINUTE, "the deletion of the index", async || (rows() == 0).then_some(())).await;
        clients[0].create_topic(TOPIC).await.expect("there are no faults");
        push(&clients[0], TOPIC, AckLevel::Local, vec![message(2).delayed_by(40 * SECOND)]).await;
        assert_eq!(read(&clients[1], TOPIC, 1).await, [2]);
    });
}

#[test]
fn waiting_messages_are_saved_and_restored() {
    Simulation::check(1, |world| async move {
        let (_cluster, clients) = start(&world).await;
        let (client, start) = (&clients[1], Instant::now());
        let delayed = [(1, MINUTE), (2, SECOND), (3, MINUTE / 2)]
            .map(|(number, delay)| message(number).delayed_by(delay));
        push(client, TOPIC, AckLevel::Everywhere, delayed.to_vec()).await;
        assert_eq!(read(client, TOPIC, 1).await, [2]);

        let topic = Some(v1::TopicReference { name: TOPIC.to_owned(), ..Default::default() });
        let range = client
            .call(
                backup_service::GET_TOPIC_RANGE,
                &v1::GetTopicRangeRequest { topic, with_released: true, local: false },
            )
            .await
            .expect("a range");
        let released = range.released.expect("it was requested");
        assert_eq!((range.last_id, released.cutoffs.len(), released.pending.len()), (1, 1, 0));
        let source = range.topic.expect("a topic");
        let topic = Some(v1::TopicReference { name: source.name, topic_id: source.topic_id, partition: 0 });
        let save = async |waiting, last_id| {
            let request = v1::ReadSavedMessagesRequest { topic: topic.clone(), from: 1, last_id, waiting };
            client.call(backup_service::READ_SAVED_MESSAGES, &request).await.expect("a page").messages
        };
        let (mut waiting, released) = (save(true, 3).await, save(false, 1).await);
        assert_eq!((waiting.len(), released.len()), (2, 1));
        waiting[1].received.get_or_insert_default().message_id = 2;

        let restore = Restore::begin(client, 1, 1).await;
        for (messages, next_id) in [(&released, 2), (&waiting, 3), (&waiting, 3)] {
            assert_eq!(restore.messages(messages).await.unwrap(), next_id);
        }
        restore.finish().await.unwrap();
        assert_eq!(read(client, backup::TOPIC, 3).await, [2, 3, 1]);
        assert!(start.elapsed() > MINUTE);
    });
}

mod slow {
    use super::*;

    #[test]
    fn waiting_messages_move_to_new_stores() {
        Simulation::check(1, |world| async move {
            let (mut cluster, clients) = start(&world).await;
            let (old, standalone) = (stores(&cluster), Clients::standalone(&world, &cluster));
            let load = Delays::start(&standalone, PUSH_INTERVAL).await;
            clients[0].create_topic("slow").await.expect("there are no faults");
            push(&clients[0], "slow", AckLevel::Local, vec![message(1).delayed_by(2 * MINUTE)]).await;
            let resize = async {
                sleep(5 * SECOND).await;
                let builder = MapBuilder::three_datacenters().round_trips(150).groups(2, 2);
                let wanted = builder.nodes(Role::MessageStore, 4).build();
                cluster.start_new_nodes(&wanted);
                cluster
                    .admin()
                    .complete(Operation::Apply(desired_cluster(&wanted, wanted.placement())))
                    .await;
                cluster.admin().complete(Operation::DrainStores(DrainStores { stores: old.clone() })).await;
                old.iter().for_each(|name| cluster.crash(name));
            };
            standalone.run_during(load.run(), resize).await;
            assert_eq!(read(&clients[1], "slow", 1).await, [1]);
        });
    }

    /// With one voter down, the restarted one can become the leader before it has the third one's clock.
    #[test]
    fn voter_that_restarts_with_a_wrong_clock_releases_nothing() {
        Simulation::check(2, |world| async move {
            let (mut cluster, clients) = start(&world).await;
            let messages = vec![message(1).delayed_by(30 * MINUTE)];
            push(&clients[0], TOPIC, AckLevel::Ordered, messages).await;
            cluster.crash("nyc-message-id-1");
            cluster.set_clock_offset_ms("mci-message-id-1", 3_600_000);
            for _ in 0..30 {
                cluster.crash("mci-message-id-1");
                sleep(Duration::from_millis(world.random.below(4_000))).await;
                cluster.start_node("mci-message-id-1");
                sleep(3 * SECOND).await;
            }
            push(&clients[1], TOPIC, AckLevel::Ordered, vec![message(2)]).await;
            assert_eq!(read(&clients[1], TOPIC, 1).await, [2]);
        });
    }
}
