//! Checks I5 with filters and TTLs.
//!
//! Four subscriptions consume a topic and nack messages at random, so that short TTLs end before a redelivery. Nodes
//! crash and datacenters are cut off. One voter, and every push and pop server, has a wrong wall clock until it
//! restarts. The checks are:
//!
//! - A message's TTL ends at the true time of its push plus the TTL.
//! - No message is delivered that does not match the filter, or whose TTL had ended when the Pop started.
//! - A position passes only IDs that were acknowledged, do not match the filter, or are past their TTL.
//! - If the policy asks for it, a message that expires has exactly one dead letter. No other message has one.
//! - Every position reaches the end of the topic.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_ports::Process;
use trunkline_testkit::{Client, MapBuilder, Random};
use trunkline_types::Role;
use trunkline_types::invariants::NO_SKIPPED_MESSAGES;
use trunkline_wire::Status;
use trunkline_wire::convert::timestamp;
use trunkline_wire::v1::{
    AckLevel, AckMode, AckRequest, DeadLetterPolicy, GetSubscriptionRequest, Message, NackRequest,
    PopRequest, PushRequest, ReceivedMessage, SubscribeRequest, SubscriptionOptions, pop_service,
    push_service,
};

use crate::check::Violation;
use crate::cluster::Cluster;
use crate::plan::index;
use crate::redrive::{inject_faults, read_all};
use crate::services::{Options, PortHooks};
use crate::simulation::World;

const TOPIC: &str = "jobs";
const DEAD: &str = "jobs-expired";
const FILTER: &str = r#"attributes.region != "us""#;
/// The only consumer without a filter.
const UNFILTERED: &str = "unfiltered";
/// The consumer whose expired messages are dead-lettered.
const DEAD_LETTERING: &str = "dead-lettering";
/// The consumer in ack mode IMMEDIATE, which may lose messages.
const IMMEDIATE: &str = "immediate";
const CONSUMERS: [&str; 4] = [UNFILTERED, "filtered", DEAD_LETTERING, IMMEDIATE];
const TTLS_MS: [Option<u64>; 4] = [None, Some(1_000), Some(3_000), Some(3_600_000)];
const NACK_DELAY: Duration = Duration::from_secs(2);
/// The allowed difference between a server's estimate of the commit time and the true time.
const TOLERANCE_MS: u64 = 500;
const CALL_TIMEOUT_MS: u64 = 3_000;
const CALL_TIMEOUT: Duration = Duration::from_millis(CALL_TIMEOUT_MS);
const PAUSE: Duration = Duration::from_millis(500);
/// Time limit for consuming everything after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A run with fewer dead letters tests too little.
const DEAD_LETTERS_MIN: usize = 5;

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
        clock: cluster.clients().process(),
        random: world.random.fork("skips"),
        is_failing: Cell::new(true),
        pushes: RefCell::default(),
        observed: RefCell::default(),
    };
    load.subscribe().await;
    // A push server must have its first estimate of the commit time before its own clock goes wrong.
    sleep(2 * PAUSE).await;
    set_wrong_clocks(&cluster, &load.random);
    let clients = async {
        tokio::join!(biased; load.publish(), join_all(CONSUMERS.map(|consumer| load.consume(consumer))))
    };
    let phases = async {
        inject_faults(&mut cluster, &load.random).await;
        load.is_failing.set(false);
        // A message or a duplicate dead letter may still be on its way.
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
    assert!(
        dead_letters >= DEAD_LETTERS_MIN || !findings.is_empty(),
        "{dead_letters} dead letters test too little"
    );
    let violation = |description| Violation { invariant: NO_SKIPPED_MESSAGES, description }.to_string();
    findings.into_iter().map(violation).collect()
}

/// Moves the wall clocks of one voter, and of all push and pop servers, by a day in either direction.
fn set_wrong_clocks(cluster: &Cluster, random: &Random) {
    let of_role = |role| Vec::from_iter(cluster.names().filter(|name| cluster.node(name).role == role));
    let voters = of_role(Role::MessageId);
    let voter = voters[index(random, voters.len())];
    for name in [vec![voter], of_role(Role::Push), of_role(Role::Pop)].concat() {
        let offset_ms = if random.one_in(2) { 86_400_000 } else { -86_400_000 };
        cluster.process(name).expect("there are no faults").set_clock_offset_ms(offset_ms);
    }
}

/// A message that was pushed. Its payload is its index in [`Load::pushes`].
#[derive(Clone, Copy, Debug)]
struct Pushed {
    at_ms: u64,
    ttl_ms: Option<u64>,
    matches: bool,
}

/// The observations of one subscription's client. Times are true Unix milliseconds.
#[derive(Debug, Default)]
struct Observed {
    /// For each ID, the start of the last Pop that delivered it.
    delivered: BTreeMap<u64, u64>,
    /// The IDs that the client has tried to acknowledge.
    acknowledged: BTreeSet<u64>,
    /// The positions that the server has reported, as (time, position).
    positions: Vec<(u64, u64)>,
}

/// The clients of the scenario.
struct Load {
    clients: Vec<Client>,
    /// A process whose wall clock is right.
    clock: Process,
    random: Random,
    /// Whether messages are still pushed and nacked.
    is_failing: Cell<bool>,
    pushes: RefCell<Vec<Pushed>>,
    observed: RefCell<BTreeMap<&'static str, Observed>>,
}

impl Load {
    fn any_client(&self) -> &Client {
        &self.clients[index(&self.random, self.clients.len())]
    }

    fn observe<R>(&self, consumer: &'static str, record: impl FnOnce(&mut Observed) -> R) -> R {
        record(self.observed.borrow_mut().entry(consumer).or_default())
    }

    async fn subscribe(&self) {
        for topic in [TOPIC, DEAD] {
            self.clients[0].create_topic(topic).await.expect("there are no faults");
        }
        for consumer in CONSUMERS {
            let policy = DeadLetterPolicy { topic: DEAD.to_owned(), attempts: 1_000, ttl_expired: true };
            let options = Some(SubscriptionOptions {
                ack_mode: if consumer == IMMEDIATE { AckMode::Immediate } else { AckMode::Explicit }.into(),
                ack_deadline: Duration::from_secs(2).try_into().ok(),
                dead_letter: (consumer == DEAD_LETTERING).then_some(policy),
                filter: if consumer == UNFILTERED { "" } else { FILTER }.to_owned(),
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

    /// Pushes batches of messages. A failed push is not repeated.
    async fn publish(&self) {
        while self.is_failing.get() {
            let messages = std::iter::repeat_with(|| self.next_message()).take(8).collect();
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

    /// Returns a message with a random TTL and region, and records it. Every other message has a key.
    fn next_message(&self) -> Message {
        let ttl_ms = TTLS_MS[index(&self.random, TTLS_MS.len())];
        let region = [None, Some("eu"), Some("us")][index(&self.random, 3)];
        let mut pushes = self.pushes.borrow_mut();
        let number = pushes.len();
        pushes.push(Pushed { at_ms: self.clock.wall_clock_ms(), ttl_ms, matches: region != Some("us") });
        Message {
            payload: number.to_string().into(),
            key: if number.is_multiple_of(2) { format!("key {}", number % 16) } else { String::new() },
            attributes: region.map(|region| ("region".to_owned(), region.to_owned())).into_iter().collect(),
            ttl: ttl_ms.and_then(|ms| Duration::from_millis(ms).try_into().ok()),
            ..Message::default()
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

    /// Pops once, acks or nacks the deliveries, and records the position.
    async fn pop(&self, client: &Client, name: &'static str) -> Result<(), Status> {
        let (topic, consumer) = (|| TOPIC.to_owned(), || name.to_owned());
        let (started_ms, wait) = (self.clock.wall_clock_ms(), PAUSE.try_into().ok());
        let pop =
            PopRequest { topic: topic(), consumer: consumer(), max_messages: 20, wait, ..Default::default() };
        let (mut acks, mut nacks) = (Vec::new(), Vec::new());
        for delivery in client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &pop).await?.deliveries {
            let id = delivery.message.map_or(0, |message| message.message_id);
            self.observe(name, |observed| observed.delivered.insert(id, started_ms));
            if self.is_failing.get() && self.random.one_in(3) {
                nacks.push(delivery.token);
            } else {
                self.observe(name, |observed| observed.acknowledged.insert(id));
                acks.push(delivery.token);
            }
        }
        if !nacks.is_empty() && name != IMMEDIATE {
            let delay = NACK_DELAY.try_into().ok();
            let nack = NackRequest { topic: topic(), consumer: consumer(), tokens: nacks, delay };
            client.call_with_timeout(CALL_TIMEOUT, pop_service::NACK, &nack).await?;
        }
        if !acks.is_empty() && name != IMMEDIATE {
            let ack = AckRequest { topic: topic(), consumer: consumer(), tokens: acks, ..Default::default() };
            client.call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &ack).await?;
        }
        let get = GetSubscriptionRequest { topic: topic(), consumer: consumer(), ..Default::default() };
        let found = client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_SUBSCRIPTION, &get).await?;
        let position = found.subscription.map_or(0, |subscription| subscription.position);
        self.observe(name, |observed| observed.positions.push((self.clock.wall_clock_ms(), position)));
        Ok(())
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
            let findings = Vec::from_iter(messages.iter().flat_map(|one| self.check(one, &dead_letters)));
            if findings.is_empty() || Instant::now() >= until {
                return findings;
            }
        }
    }

    /// Checks what has happened to one message.
    fn check(&self, received: &ReceivedMessage, dead_letters: &[ReceivedMessage]) -> Vec<String> {
        let payload = |one: &ReceivedMessage| one.message.as_ref().map(|message| message.payload.clone());
        let number = String::from_utf8_lossy(&payload(received).unwrap_or_default()).parse::<usize>();
        let (id, pushed) = (received.message_id, self.pushes.borrow()[number.expect("a number")]);
        let end_ms = received.expire_time.as_ref().and_then(timestamp::to_ms).unwrap_or(u64::MAX);
        let expected = pushed.ttl_ms.map_or(u64::MAX..=u64::MAX, |ttl_ms| {
            pushed.at_ms + ttl_ms - TOLERANCE_MS..=pushed.at_ms + ttl_ms + CALL_TIMEOUT_MS + TOLERANCE_MS
        });
        let mut findings = Vec::new();
        if !expected.contains(&end_ms) {
            findings.push(format!("the TTL of ID {id} ends at {end_ms}, but should end in {expected:?}"));
        }
        let copies = Vec::from_iter(dead_letters.iter().filter(|dead| payload(dead) == payload(received)));
        let is_due = pushed.matches && end_ms <= self.clock.wall_clock_ms();
        if copies.len() > usize::from(is_due) || copies.iter().any(|dead| dead.expire_time.is_some()) {
            findings.push(format!("ID {id} has the dead letters {copies:?}"));
        }
        for consumer in CONSUMERS {
            let matches = pushed.matches || consumer == UNFILTERED;
            let may_expire = consumer != DEAD_LETTERING || !copies.is_empty();
            let problem = self.observe(consumer, |observed| {
                let passed = observed.positions.iter().find(|(_, position)| *position >= id);
                let is_settled = !matches || consumer == IMMEDIATE || observed.acknowledged.contains(&id);
                match (observed.delivered.get(&id), passed) {
                    (Some(_), _) if !matches => Some("was delivered although it does not match the filter"),
                    (Some(at_ms), _) if at_ms - TOLERANCE_MS > end_ms => Some("was delivered after its TTL"),
                    (_, None) => Some("was not reached by the position"),
                    (_, Some((at_ms, _))) if is_settled || (may_expire && at_ms + TOLERANCE_MS >= end_ms) => {
                        None
                    }
                    (_, Some(_)) => Some("was passed without an acknowledgement"),
                }
            });
            findings.extend(problem.map(|problem| format!("ID {id} of the consumer {consumer} {problem}")));
        }
        findings
    }
}
