//! Checks I5 in a topic with redriven messages.
//!
//! Two subscriptions nack messages at random and share a dead-letter topic. Two more have no dead-letter policy. A client
//! in each datacenter keeps redriving all dead letters, while nodes crash and datacenters are cut off. The checks are:
//!
//! - A subscription gets each payload under one ID, and under one more for each of its own dead letters with that payload.
//!   This fails if a redrive is lost, is duplicated, or reaches another subscription.
//! - A position passes only IDs that were acknowledged, dead-lettered, or redriven to another subscription.
//! - Every position reaches the end of the topic.
//!
//! The randomized scenario cannot include this, because its checks require that a message has only one ID.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_testkit::{Client, MapBuilder, Random};
use trunkline_types::invariants::NO_SKIPPED_MESSAGES;
use trunkline_wire::Status;
use trunkline_wire::v1::{
    AckLevel, AckMode, AckRequest, DeadLetterPolicy, GetSubscriptionRequest, ListDeadLettersRequest, Message,
    NackRequest, PopRequest, PushRequest, ReceivedMessage, RedriveDeadLettersRequest, SubscribeRequest,
    SubscriptionOptions, pop_service, push_service,
};

use crate::check::Violation;
use crate::cluster::Cluster;
use crate::plan::index;
use crate::services::{Options, PortHooks};
use crate::simulation::World;

const TOPIC: &str = "jobs";
const DEAD: &str = "jobs-failed";
/// The consumers that have a dead-letter policy.
const FAILING: [&str; 2] = ["first", "second"];
/// The consumer in ack mode IMMEDIATE, which may lose messages.
const IMMEDIATE: &str = "immediate";
const CONSUMERS: [&str; 4] = [FAILING[0], FAILING[1], "plain", IMMEDIATE];
const FAULTS: usize = 8;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(500);
/// Time limit for redriving and consuming everything after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A run with fewer dead letters tests too little.
const DEAD_LETTERS_MIN: usize = 10;

/// Runs the scenario and returns its violations.
///
/// # Panics
/// Panics if the cluster fails before the first fault or after the last, or if the run would test nothing.
pub async fn explore_with(world: World, hooks: Arc<dyn PortHooks>) -> Vec<String> {
    let map = MapBuilder::three_datacenters().round_trips(70).groups(2, 2).build();
    let mut cluster = Cluster::new(&world, &map, hooks, Options::default());
    cluster.start_all().await;
    let load = Load {
        clients: cluster.clients_everywhere(),
        random: world.random.fork("redrive"),
        is_failing: Cell::new(true),
        observed: RefCell::default(),
    };
    load.subscribe().await;
    let clients = async {
        let consumers = join_all(CONSUMERS.map(|consumer| load.consume(consumer)));
        let redrivers = join_all(load.clients.iter().map(|client| load.redrive(client)));
        tokio::join!(biased; load.publish(), consumers, redrivers)
    };
    let phases = async {
        inject_faults(&mut cluster, &load.random).await;
        load.is_failing.set(false);
        load.settle().await;
        // A duplicate may still be on its way.
        sleep(Duration::from_secs(10)).await;
        load.settle().await
    };
    let findings = tokio::select! {
        biased;
        findings = phases => findings,
        _ = clients => unreachable!("the clients run forever"),
    };
    cluster.assert_alive();
    let dead_letters = load.read_all(DEAD).await.len();
    world.log(format_args!("{dead_letters} dead letters"));
    assert!(dead_letters >= DEAD_LETTERS_MIN, "{dead_letters} dead letters test too little");
    let violation = |description| Violation { invariant: NO_SKIPPED_MESSAGES, description }.to_string();
    findings.into_iter().map(violation).collect()
}

/// Crashes a node or cuts off a datacenter, [`FAULTS`] times, and undoes each fault after a few seconds.
pub(crate) async fn inject_faults(cluster: &mut Cluster, random: &Random) {
    let names: Vec<String> = cluster.names().map(str::to_owned).collect();
    let pops: Vec<String> = names.iter().filter(|name| name.contains("-pop-")).cloned().collect();
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(random.below(3_000))).await;
        let candidates = if random.one_in(2) { &pops } else { &names };
        let name = &candidates[index(random, candidates.len())];
        let duration = Duration::from_millis(500 + random.below(4_000));
        if random.one_in(3) {
            cluster.cut_off(&cluster.node(name).datacenter.0);
            sleep(duration).await;
            cluster.heal();
        } else {
            cluster.crash(name);
            sleep(duration).await;
            cluster.start_node(name);
        }
    }
}

/// The observations of one subscription's client.
#[derive(Debug, Default)]
struct Observed {
    delivered: BTreeSet<u64>,
    /// The time when the client first started to acknowledge each ID.
    acknowledged: BTreeMap<u64, Instant>,
    /// The positions that the server has reported, and when.
    positions: Vec<(Instant, u64)>,
}

/// The clients of the scenario.
struct Load {
    clients: Vec<Client>,
    random: Random,
    /// Whether messages are still pushed and nacked.
    is_failing: Cell<bool>,
    observed: RefCell<BTreeMap<&'static str, Observed>>,
}

impl Load {
    fn any_client(&self) -> &Client {
        &self.clients[index(&self.random, self.clients.len())]
    }

    fn observe(&self, consumer: &'static str, record: impl FnOnce(&mut Observed)) {
        record(self.observed.borrow_mut().entry(consumer).or_default());
    }

    async fn subscribe(&self) {
        for topic in [TOPIC, DEAD] {
            self.clients[0].create_topic(topic).await.expect("there are no faults");
        }
        for consumer in CONSUMERS {
            let policy = DeadLetterPolicy { topic: DEAD.to_owned(), attempts: 1, ttl_expired: false };
            let options = Some(SubscriptionOptions {
                ack_mode: if consumer == IMMEDIATE { AckMode::Immediate } else { AckMode::Explicit }.into(),
                ack_deadline: Duration::from_secs(2).try_into().ok(),
                dead_letter: FAILING.contains(&consumer).then_some(policy),
                ..SubscriptionOptions::default()
            });
            let request = SubscribeRequest {
                topic: TOPIC.to_owned(),
                consumer: consumer.to_owned(),
                options,
                ..Default::default()
            };
            self.clients[0].call(pop_service::SUBSCRIBE, &request).await.expect("there are no faults");
        }
    }

    /// Pushes messages with distinct payloads, half of them with a key. A failed push is not repeated.
    async fn publish(&self) {
        let mut numbers = 0_u64..;
        while self.is_failing.get() {
            let message = |number: u64| Message {
                payload: format!("job {number}").into(),
                key: if number.is_multiple_of(2) { format!("key {}", number % 16) } else { String::new() },
                ..Message::default()
            };
            let messages = numbers.by_ref().take(5).map(message).collect();
            let request = PushRequest {
                topic: TOPIC.to_owned(),
                messages,
                ack_level: AckLevel::Local.into(),
                ..Default::default()
            };
            let _ = self.any_client().call_with_timeout(CALL_TIMEOUT, push_service::PUSH, &request).await;
            sleep(PAUSE).await;
        }
    }

    async fn consume(&self, consumer: &'static str) {
        let mut client = self.any_client();
        loop {
            if self.pop(client, consumer).await.is_err() {
                client = self.any_client();
                sleep(PAUSE).await;
            }
        }
    }

    /// Pops once, records the position, and acks or nacks the deliveries.
    async fn pop(&self, client: &Client, name: &'static str) -> Result<(), Status> {
        let (topic, consumer) = (|| TOPIC.to_owned(), || name.to_owned());
        let wait = PAUSE.try_into().ok();
        let pop = PopRequest {
            topic: topic(),
            consumer: consumer(),
            max_messages: 20,
            wait,
            ..PopRequest::default()
        };
        let deliveries = client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &pop).await?.deliveries;
        let deliveries: Vec<_> =
            deliveries.into_iter().filter_map(|one| Some((one.message?.message_id, one.token))).collect();
        self.observe(name, |observed| observed.delivered.extend(deliveries.iter().map(|(id, _)| *id)));

        let get = GetSubscriptionRequest { topic: topic(), consumer: consumer(), ..Default::default() };
        let found = client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_SUBSCRIPTION, &get).await?;
        let position = found.subscription.map_or(0, |subscription| subscription.position);
        self.observe(name, |observed| observed.positions.push((Instant::now(), position)));

        let (mut acks, mut nacks) = (Vec::new(), Vec::new());
        for (id, token) in deliveries.into_iter().filter(|_| name != IMMEDIATE) {
            if self.is_failing.get() && FAILING.contains(&name) && self.random.one_in(4) {
                nacks.push(token);
            } else {
                self.observe(name, |observed| {
                    _ = observed.acknowledged.entry(id).or_insert_with(Instant::now)
                });
                acks.push(token);
            }
        }
        if !nacks.is_empty() {
            let nack = NackRequest { topic: topic(), consumer: consumer(), tokens: nacks, delay: None };
            client.call_with_timeout(CALL_TIMEOUT, pop_service::NACK, &nack).await?;
        }
        if !acks.is_empty() {
            let ack = AckRequest { topic: topic(), consumer: consumer(), tokens: acks, ..Default::default() };
            client.call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &ack).await?;
        }
        Ok(())
    }

    async fn redrive(&self, client: &Client) {
        loop {
            sleep(PAUSE).await;
            for consumer in FAILING {
                // The next round repeats whatever has failed.
                let _ = redrive_waiting(client, consumer).await;
            }
        }
    }

    /// Returns all messages of a topic, in ID order.
    async fn read_all(&self, topic: &str) -> Vec<ReceivedMessage> {
        read_all(topic, || self.any_client()).await
    }

    /// Waits until all checks pass. Returns the findings that remain at the timeout.
    async fn settle(&self) -> Vec<String> {
        let until = Instant::now() + SETTLE_TIMEOUT;
        loop {
            sleep(4 * PAUSE).await;
            let (dead_letters, messages) = (self.read_all(DEAD).await, self.read_all(TOPIC).await);
            let mut findings = Vec::new();
            for consumer in CONSUMERS {
                self.observe(consumer, |observed| {
                    findings.extend(check(consumer, observed, &messages, &dead_letters))
                });
            }
            if findings.is_empty() || Instant::now() >= until {
                return findings;
            }
        }
    }
}

/// Returns all messages of a topic, in ID order. `client` chooses the client for each call.
pub(crate) async fn read_all<'a>(topic: &str, client: impl Fn() -> &'a Client) -> Vec<ReceivedMessage> {
    let (mut messages, until) = (Vec::new(), Instant::now() + SETTLE_TIMEOUT);
    loop {
        match client().read(topic, messages.len() as u64 + 1).await {
            Ok(page) if page.messages.is_empty() => return messages,
            Ok(page) => messages.extend(page.messages),
            Err(error) => {
                assert!(Instant::now() < until, "{topic} is unreadable: {error}");
                sleep(PAUSE).await;
            }
        }
    }
}

/// Redrives the dead letters of `consumer` that are listed as not redriven.
async fn redrive_waiting(client: &Client, consumer: &str) -> Result<(), Status> {
    let (topic, consumer) = (TOPIC.to_owned(), consumer.to_owned());
    let list = ListDeadLettersRequest { topic, consumer, ..ListDeadLettersRequest::default() };
    let page = client.call_with_timeout(CALL_TIMEOUT, pop_service::LIST_DEAD_LETTERS, &list).await?;
    let waiting = page.dead_letters.into_iter().filter(|dead_letter| !dead_letter.redriven);
    let ids: Vec<u64> = waiting.filter_map(|dead_letter| Some(dead_letter.message?.message_id)).collect();
    if !ids.is_empty() {
        let request = RedriveDeadLettersRequest {
            topic: list.topic,
            consumer: list.consumer,
            ids,
            ..Default::default()
        };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::REDRIVE_DEAD_LETTERS, &request).await?;
    }
    Ok(())
}

/// Checks one subscription against the contents of its topic and of the dead-letter topic.
fn check(
    consumer: &str,
    observed: &Observed,
    messages: &[ReceivedMessage],
    dead_letters: &[ReceivedMessage],
) -> Vec<String> {
    let dead: BTreeSet<u64> = dead_letters
        .iter()
        .filter_map(|received| Some(&received.message.as_ref()?.attributes))
        .filter(|attributes| attributes["trunkline-dead-letter-consumer"] == consumer)
        .map(|attributes| attributes["trunkline-dead-letter-message-id"].parse().expect("a number"))
        .collect();
    let mut findings = Vec::new();
    // For each payload, the IDs that the subscription got, and the number of its dead letters.
    let mut payloads: BTreeMap<_, (Vec<u64>, usize)> = BTreeMap::new();
    for received in messages {
        let (id, payload) = (received.message_id, received.message.as_ref().map(|message| &message.payload));
        let (ids, failures) =
            payloads.entry(String::from_utf8_lossy(payload.map_or(&[][..], |bytes| &bytes[..]))).or_default();
        ids.extend((observed.delivered.contains(&id) || dead.contains(&id)).then_some(id));
        *failures += usize::from(dead.contains(&id));

        let is_foreign =
            received.provenance.as_ref().is_some_and(|provenance| provenance.consumer != consumer);
        let passed_at = observed.positions.iter().find(|(_, position)| *position >= id).map(|(at, _)| at);
        let Some(passed_at) = passed_at else {
            findings.push(format!("the position of {consumer} has not reached ID {id}"));
            continue;
        };
        let is_acknowledged = observed.acknowledged.get(&id).is_some_and(|at| at <= passed_at);
        if !(is_acknowledged || dead.contains(&id) || is_foreign || consumer == IMMEDIATE) {
            findings.push(format!("the position of {consumer} passed ID {id}, which was not acknowledged"));
        }
    }
    for (payload, (ids, failures)) in payloads {
        if ids.len() > failures + 1 || (ids.len() <= failures && consumer != IMMEDIATE) {
            findings.push(format!(
                "{consumer} got \"{payload}\" under the IDs {ids:?}, and has {failures} dead letters of it"
            ));
        }
    }
    findings
}
