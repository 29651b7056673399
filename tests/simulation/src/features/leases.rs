//! Checks G13 and G14, on which the Google Cloud Pub/Sub API relies.
//!
//! The clients behave like Google's libraries: they receive on streams that they break, and acknowledge with unary calls
//! to any server. Meanwhile, the datacenters try to give the same global names to subscriptions of different topics.
//! The checks are:
//!
//! - At most one subscription has a global name, and a `Subscribe` that succeeded was for its topic.
//! - A message is delivered only after the client has acknowledged the previous message of its key.
//! - Every message is delivered.
//!
//! Two more checks apply to the deliveries of each dispatcher, because a takeover loses the record of earlier ones:
//!
//! - A stream stays within its limit of outstanding messages.
//! - A message whose stream has broken is redelivered only after its ack deadline.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::v1::{
    AckLevel, AckMode, AckRequest, Delivery, DeliveryOptions, KeyDelivery, Message, SubscriptionOptions,
    pop_service,
};
use trunkline_api::{Code, Status};
use trunkline_testkit::Client;

use super::clients::Clients;
use crate::calls::{CALL_TIMEOUT, Subscription, consume, dispatcher_of, id_of, push, tokens};
use crate::check::{GLOBAL_NAMES_ARE_UNIQUE, LEASES_HOLD};
use crate::oracle::Feature;

/// The topics that compete for global names. The first has the messages.
const TOPICS: [&str; 3] = ["mails", "invoices", "reports"];
const WORKERS: Subscription<'_> = Subscription { topic: TOPICS[0], consumer: "@workers" };
const MESSAGES: u64 = 160;
/// The key of the message with ID `n` is `(n - 1) % KEYS`.
const KEYS: u64 = 20;
const OUTSTANDING_MAX: u64 = 4;
const ACK_DEADLINE: Duration = Duration::from_secs(4);
/// The shortest life of a stream. The longest is below [`ACK_DEADLINE`].
const STREAM_LIFETIME: Duration = Duration::from_secs(2);
const NAME_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Leases {
    clients: Clients,
    /// For each ID and dispatcher, the start of the stream that received the last delivery.
    delivered: RefCell<BTreeMap<u64, BTreeMap<u64, Instant>>>,
    /// The IDs that a client has tried to acknowledge.
    acknowledged: RefCell<BTreeSet<u64>>,
    /// For each contested name, the topics for which `Subscribe` has succeeded.
    subscribed: RefCell<BTreeMap<String, BTreeSet<String>>>,
}

impl Leases {
    pub(super) async fn start(clients: &Clients) -> Self {
        let (clients, client) = (clients.fork("leases"), &clients.all()[0]);
        join_all(TOPICS.map(|topic| clients.create_topic(topic))).await;
        WORKERS.create(client, options()).await.expect("there are no faults");
        let message = |number| Message { key: format!("key {}", number % KEYS), ..Message::default() };
        let messages = (0..MESSAGES).map(message).collect();
        push(client, WORKERS.topic, AckLevel::Ordered, messages).await.expect("there are no faults");
        Self {
            clients,
            delivered: RefCell::default(),
            acknowledged: RefCell::default(),
            subscribed: RefCell::default(),
        }
    }

    pub(super) async fn run(&self) {
        let deliveries = async {
            let check = async || {
                Ok(Vec::from_iter(self.undelivered().map(|id| format!("ID {id} was never delivered"))))
            };
            tokio::select! {
                biased;
                () = self.clients.settle(LEASES_HOLD, check) => {}
                _ = join_all([self.consume(), self.consume()]) => {}
            }
        };
        let names = async {
            self.race_for_names().await;
            self.clients.settle(GLOBAL_NAMES_ARE_UNIQUE, async || self.check_names().await).await;
        };
        tokio::join!(biased; deliveries, names);
    }

    fn undelivered(&self) -> Option<u64> {
        (1..=MESSAGES).find(|id| !self.delivered.borrow().contains_key(id))
    }

    /// Receives on one stream after another. After a stream has broken, acknowledges most of its deliveries.
    async fn consume(&self) {
        let random = &self.clients.random;
        while self.undelivered().is_some() {
            let mut deliveries = Vec::new();
            // With a fixed lifetime, every redelivery of a message could go to a stream that has just broken.
            let lifetime = STREAM_LIFETIME + Duration::from_millis(random.below(500));
            let receive = async { tokio::join!(biased; self.receive(&mut deliveries), sleep(lifetime)) };
            let _ = timeout(lifetime, receive).await;
            deliveries.retain(|_| self.clients.is_recovered() || !random.one_in(5));
            if deliveries.is_empty() {
                continue;
            }
            self.acknowledged.borrow_mut().extend(deliveries.iter().map(id_of));
            let (topic, consumer) = WORKERS.names();
            let ack = AckRequest { topic, consumer, tokens: tokens(&deliveries), commit_later: true };
            let _ = self.clients.any().call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &ack).await;
        }
    }

    /// Opens a stream, and checks and collects its deliveries.
    async fn receive(&self, deliveries: &mut Vec<Delivery>) -> Result<(), Status> {
        let (mut first, opened_at) = (WORKERS.consume_request(1_000, 1 << 20), Instant::now());
        first.start.get_or_insert_default().keep_deliveries = true;
        first.delivery = Some(DeliveryOptions {
            ack_deadline: ACK_DEADLINE.try_into().ok(),
            outstanding_messages_max: OUTSTANDING_MAX,
            ..Default::default()
        });
        let (_sender, mut receiver) = consume(self.clients.any(), &first).await?;
        while let Some(response) = receiver.next().await? {
            for delivery in response.deliveries {
                self.check_delivery(&delivery, deliveries, opened_at);
                deliveries.push(delivery);
            }
        }
        Ok(())
    }

    /// Checks a delivery on a stream that has already received `earlier`.
    fn check_delivery(&self, delivery: &Delivery, earlier: &[Delivery], opened_at: Instant) {
        let (id, dispatcher, acknowledged) =
            (id_of(delivery), dispatcher_of(delivery), self.acknowledged.borrow());
        let report = |description| self.clients.report(LEASES_HOLD, description);
        if id > KEYS && !acknowledged.contains(&(id - KEYS)) {
            report(format!("ID {id} was delivered before the ack of ID {}", id - KEYS));
        }
        // Another client's ack, with a token from before a takeover, can end a delivery of this stream.
        let is_held =
            |other: &&Delivery| dispatcher_of(other) == dispatcher && !acknowledged.contains(&id_of(other));
        let held = earlier.iter().filter(is_held).count() as u64 + 1;
        if held > OUTSTANDING_MAX {
            report(format!("a stream held {held} messages"));
        }
        if let Some(previous) =
            self.delivered.borrow_mut().entry(id).or_default().insert(dispatcher, opened_at)
        {
            self.clients.cover(Feature::Lease, true);
            if previous.elapsed() < ACK_DEADLINE {
                report(format!("ID {id} was redelivered within {:?}", previous.elapsed()));
            }
        }
    }

    /// Subscribes to each topic at the same time, in different datacenters, with one global name after another.
    async fn race_for_names(&self) {
        while !self.clients.is_recovered() {
            let name = format!("@name-{}", self.subscribed.borrow().len());
            let attempt = async |(client, topic): (&Client, &str)| {
                let created = Subscription { topic, consumer: &name }.create(client, options()).await;
                self.clients.cover(
                    Feature::GlobalName,
                    created.as_ref().is_err_and(|error| error.code() == Code::AlreadyExists),
                );
                created.is_ok().then(|| topic.to_owned())
            };
            let topics = join_all(self.clients.current().into_iter().cycle().zip(TOPICS).map(attempt)).await;
            self.subscribed.borrow_mut().insert(name, topics.into_iter().flatten().collect());
            self.clients.pause(NAME_INTERVAL).await;
        }
    }

    async fn check_names(&self) -> Result<Vec<String>, Status> {
        let check = async |(name, mut topics): (String, BTreeSet<String>)| {
            topics.extend(
                try_join_all(TOPICS.map(|topic| self.find(topic, &name))).await?.into_iter().flatten(),
            );
            let found = self.find("", &name).await?;
            let is_unique = topics == BTreeSet::from_iter(found.clone());
            Ok::<_, Status>(
                (!is_unique).then(|| format!("{name} was given to {topics:?}, and a lookup finds {found:?}")),
            )
        };
        let subscribed = self.subscribed.borrow().clone();
        Ok(try_join_all(subscribed.into_iter().map(check)).await?.into_iter().flatten().collect())
    }

    /// Returns the topic of a subscription, or `None` if there is no such subscription.
    async fn find(&self, topic: &str, consumer: &str) -> Result<Option<String>, Status> {
        match self.clients.retry(async |client| Subscription { topic, consumer }.get(client).await).await {
            Err(error) if error.code() == Code::NotFound => Ok(None),
            found => Ok(Some(found?.topic)),
        }
    }
}

fn options() -> SubscriptionOptions {
    SubscriptionOptions {
        ack_mode: AckMode::Explicit.into(),
        key_delivery: KeyDelivery::OneAtATime.into(),
        ..Default::default()
    }
}
