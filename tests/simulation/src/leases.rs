//! Checks G13 and G14, on which the Google Cloud Pub/Sub API relies.
//!
//! The clients behave like Google's libraries: they receive on streams that they break, and acknowledge with unary calls
//! to any server. Meanwhile, every datacenter tries to give the same global names to subscriptions of different topics.
//! After a while without faults, nodes crash and datacenters are cut off. The checks are:
//!
//! - At most one subscription has a global name, and a `Subscribe` that succeeded was for its topic.
//! - A message is delivered only after the client has acknowledged the previous message of its key.
//! - Every message is delivered.
//!
//! Two more checks run only before the first fault, because a takeover loses the record of earlier deliveries:
//!
//! - A stream stays within its limit of outstanding messages.
//! - A message whose stream has broken is redelivered only after its ack deadline.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use trunkline_testkit::{Client, MapBuilder, Random};
use trunkline_types::invariants::Invariant;
use trunkline_wire::v1::{
    AckLevel, AckMode, AckRequest, ConsumeRequest, ConsumeStart, Delivery, DeliveryOptions,
    GetSubscriptionRequest, KeyDelivery, Message, PushRequest, SubscribeRequest, SubscriptionOptions,
    pop_service, push_service,
};
use trunkline_wire::{Code, Status};

use crate::check::{GLOBAL_NAMES_ARE_UNIQUE, LEASES_HOLD, Violation};
use crate::cluster::Cluster;
use crate::plan::index;
use crate::redrive::inject_faults;
use crate::services::{Options, PortHooks};
use crate::simulation::World;

/// Each datacenter subscribes to one of these. The first has the messages.
const TOPICS: [&str; 3] = ["jobs", "mails", "reports"];
const CONSUMER: &str = "@workers";
const MESSAGES: u64 = 200;
/// The key of the message with ID `n` is `(n - 1) % KEYS`.
const KEYS: u64 = 20;
const OUTSTANDING_MAX: u64 = 4;
const ACK_DEADLINE: Duration = Duration::from_secs(4);
/// The allowed difference between the times that two responses take to arrive.
const TOLERANCE: Duration = Duration::from_millis(500);
const STREAM_LIFETIME: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_FAULT: Duration = Duration::from_secs(10);
/// Time limit for consuming everything after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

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
        random: world.random.fork("leases"),
        has_had_faults: Cell::new(false),
        delivered: RefCell::default(),
        acknowledged: RefCell::default(),
        redeliveries: Cell::new(0),
        subscribed: RefCell::default(),
        violations: RefCell::default(),
    };
    load.prepare().await;
    let phases = async {
        sleep(FIRST_FAULT).await;
        assert!(load.redeliveries.get() > 0, "no ack deadline has passed before the first fault");
        load.has_had_faults.set(true);
        tokio::select! {
            biased;
            () = inject_faults(&mut cluster, &load.random) => {}
            () = load.race_for_names() => unreachable!("the race never ends"),
        }
        load.settle().await;
        load.check_names().await;
    };
    tokio::select! {
        biased;
        () = phases => {}
        _ = join_all(load.clients.iter().map(|_| load.consume())) => unreachable!("the clients run forever"),
    }
    cluster.assert_alive();
    load.violations.take()
}

/// The clients of the scenario.
struct Load {
    clients: Vec<Client>,
    random: Random,
    has_had_faults: Cell<bool>,
    /// The time of the last delivery of each ID.
    delivered: RefCell<BTreeMap<u64, Instant>>,
    /// The IDs that a client has tried to acknowledge.
    acknowledged: RefCell<BTreeSet<u64>>,
    redeliveries: Cell<u64>,
    /// For each contested name, the topics for which `Subscribe` has succeeded.
    subscribed: RefCell<BTreeMap<String, BTreeSet<String>>>,
    violations: RefCell<Vec<String>>,
}

impl Load {
    fn any_client(&self) -> &Client {
        &self.clients[index(&self.random, self.clients.len())]
    }

    fn report(&self, invariant: Invariant, description: String) {
        self.violations.borrow_mut().push(Violation { invariant, description }.to_string());
    }

    async fn prepare(&self) {
        let client = &self.clients[0];
        for topic in TOPICS {
            client.create_topic(topic).await.expect("there are no faults");
        }
        subscribe(client, TOPICS[0], CONSUMER).await.expect("there are no faults");
        let message = |number| Message { key: format!("key {}", number % KEYS), ..Message::default() };
        let request = PushRequest {
            topic: TOPICS[0].to_owned(),
            messages: (0..MESSAGES).map(message).collect(),
            ack_level: AckLevel::Ordered.into(),
            ..Default::default()
        };
        client.call(push_service::PUSH, &request).await.expect("there are no faults");
    }

    /// Receives on one stream after another. After a stream has broken, acknowledges most of its deliveries.
    async fn consume(&self) {
        loop {
            let mut deliveries = Vec::new();
            // With a fixed lifetime, every redelivery of a message could go to a stream that has just broken.
            let lifetime = STREAM_LIFETIME + Duration::from_millis(self.random.below(500));
            let receive = async { tokio::join!(biased; self.receive(&mut deliveries), sleep(lifetime)) };
            let _ = timeout(lifetime, receive).await;
            if !self.has_had_faults.get() && deliveries.len() as u64 > OUTSTANDING_MAX {
                self.report(LEASES_HOLD, format!("a stream held {} messages", deliveries.len()));
            }
            deliveries.retain(|_| !self.random.one_in(5));
            if deliveries.is_empty() {
                continue;
            }
            self.acknowledged.borrow_mut().extend(deliveries.iter().map(id_of));
            let ack = AckRequest {
                topic: TOPICS[0].to_owned(),
                consumer: CONSUMER.to_owned(),
                tokens: deliveries.into_iter().map(|delivery| delivery.token).collect(),
                commit_later: true,
            };
            let _ = self.any_client().call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &ack).await;
        }
    }

    /// Opens a stream, and checks and collects its deliveries.
    async fn receive(&self, deliveries: &mut Vec<Delivery>) -> Result<(), Status> {
        let (topic, consumer) = (TOPICS[0].to_owned(), CONSUMER.to_owned());
        let first = ConsumeRequest {
            start: Some(ConsumeStart { topic, consumer, keep_deliveries: true, ..Default::default() }),
            credit_messages: 1_000,
            credit_bytes: 1 << 20,
            delivery: Some(DeliveryOptions {
                ack_deadline: ACK_DEADLINE.try_into().ok(),
                outstanding_messages_max: OUTSTANDING_MAX,
                ..Default::default()
            }),
            ..Default::default()
        };
        let (sender, mut receiver) = self.any_client().open(pop_service::CONSUME).await?;
        // If the stream is closed, the receiver has the reason.
        let _ = sender.send(&first).await;
        while let Some(response) = receiver.next().await? {
            response.deliveries.iter().for_each(|delivery| self.check_delivery(id_of(delivery)));
            deliveries.extend(response.deliveries);
        }
        Ok(())
    }

    fn check_delivery(&self, id: u64) {
        if id > KEYS && !self.acknowledged.borrow().contains(&(id - KEYS)) {
            self.report(LEASES_HOLD, format!("ID {id} was delivered before the ack of ID {}", id - KEYS));
        }
        let Some(previous) = self.delivered.borrow_mut().insert(id, Instant::now()) else { return };
        self.redeliveries.set(self.redeliveries.get() + 1);
        if !self.has_had_faults.get() && previous.elapsed() + TOLERANCE < ACK_DEADLINE {
            self.report(LEASES_HOLD, format!("ID {id} was redelivered after {:?}", previous.elapsed()));
        }
    }

    /// Waits until every message has been delivered.
    async fn settle(&self) {
        let until = Instant::now() + SETTLE_TIMEOUT;
        while let Some(id) = (1..=MESSAGES).find(|id| !self.delivered.borrow().contains_key(id)) {
            if Instant::now() >= until {
                return self.report(LEASES_HOLD, format!("ID {id} was never delivered"));
            }
            sleep(STREAM_LIFETIME).await;
        }
    }

    /// Subscribes to a different topic in each datacenter at the same time, with one global name after another.
    async fn race_for_names(&self) {
        loop {
            let name = format!("@name-{}", self.subscribed.borrow().len());
            self.subscribed.borrow_mut().insert(name.clone(), BTreeSet::new());
            let attempt = async |(client, topic): (&Client, &str)| {
                subscribe(client, topic, &name).await.is_ok().then(|| topic.to_owned())
            };
            let topics = join_all(self.clients.iter().zip(TOPICS).map(attempt)).await;
            self.subscribed.borrow_mut().insert(name, topics.into_iter().flatten().collect());
            sleep(STREAM_LIFETIME).await;
        }
    }

    async fn check_names(&self) {
        let subscribed = self.subscribed.take();
        assert!(subscribed.values().any(|topics| !topics.is_empty()), "no name was taken");
        for (name, mut topics) in subscribed {
            for topic in TOPICS {
                topics.extend(self.find(topic, &name).await);
            }
            let found = self.find("", &name).await;
            if topics != BTreeSet::from_iter(found.clone()) {
                let description = format!("{name} was given to {topics:?}, and a lookup finds {found:?}");
                self.report(GLOBAL_NAMES_ARE_UNIQUE, description);
            }
        }
    }

    /// Returns the topic of a subscription, or `None` if there is no such subscription.
    async fn find(&self, topic: &str, consumer: &str) -> Option<String> {
        let (topic, consumer) = (topic.to_owned(), consumer.to_owned());
        let request = GetSubscriptionRequest { topic, consumer, without_status: true };
        loop {
            match self.any_client().call(pop_service::GET_SUBSCRIPTION, &request).await {
                Ok(response) => return response.subscription.map(|subscription| subscription.topic),
                Err(error) if error.code() == Code::NotFound => return None,
                Err(error) => assert_eq!(error.code(), Code::Unavailable, "{error}"),
            }
            sleep(STREAM_LIFETIME).await;
        }
    }
}

async fn subscribe(client: &Client, topic: &str, consumer: &str) -> Result<(), Status> {
    let options = Some(SubscriptionOptions {
        ack_mode: AckMode::Explicit.into(),
        key_delivery: KeyDelivery::OneAtATime.into(),
        ..Default::default()
    });
    let (topic, consumer) = (topic.to_owned(), consumer.to_owned());
    let request = SubscribeRequest { topic, consumer, options, require_topic: true };
    client.call_with_timeout(CALL_TIMEOUT, pop_service::SUBSCRIBE, &request).await.map(drop)
}

fn id_of(delivery: &Delivery) -> u64 {
    delivery.message.as_ref().map_or(0, |message| message.message_id)
}
