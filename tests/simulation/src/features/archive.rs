//! The workload of a cluster that archives. It gives every topic a short local retention, so that all other workloads meet
//! archived messages. It also trims a topic of its own in the middle of its objects, and checks I3 and I10 for that topic:
//!
//! - A read returns consecutive IDs, each with the message that was pushed.
//! - Only the IDs that were trimmed expire, whatever happens to the locations.
//! - After the faults, every datacenter returns all other IDs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::v1::{self, AckLevel, TopicOptions, pop_service, topic_service};
use trunkline_testkit::Client;
use trunkline_types::invariants::{EXPLICIT_DELETION, TOTAL_ORDER};

use super::clients::{Clients, ms, not_readable_yet};
use crate::calls::{CALL_TIMEOUT, push_all, update_topic};

const TOPIC: &str = "annals";
const MESSAGE_BYTES: usize = 300;
const PUSH_INTERVAL: Duration = Duration::from_millis(1_000);
const READ_INTERVAL: Duration = Duration::from_millis(1_500);
/// The mean time between two trims. It often suffices for the rewrite of the first object.
const TRIM_INTERVAL: Duration = Duration::from_secs(16);
const LIST_INTERVAL: Duration = Duration::from_secs(3);

/// The workload that archives all topics, and trims and reads one of them.
#[derive(Debug)]
pub struct Archiving {
    clients: Clients,
    /// The longest local retention of a topic.
    local_retention_max: Duration,
    /// The payload of each ID that a push or a read has returned.
    payloads: RefCell<BTreeMap<u64, Bytes>>,
    /// The highest ID below which a trim was requested.
    trimmed_below: Cell<u64>,
}

impl Archiving {
    /// Creates the workload's topic. No topic gets a longer local retention than `local_retention_max`.
    pub async fn start(clients: &Clients, local_retention_max: Duration) -> Self {
        clients.create_topic(TOPIC).await;
        let clients = clients.fork("archiving");
        Self { clients, local_retention_max, payloads: RefCell::default(), trimmed_below: Cell::new(1) }
    }

    /// Runs until the faults have ended, and makes the last checks.
    pub async fn run(&self) {
        let load = async {
            tokio::join!(biased; self.shorten_local_retention(), self.push(), self.trim(), self.read_at_random())
        };
        tokio::select! { biased; _ = self.clients.recovery() => {}, _ = Box::pin(load) => {} }
        let check = async || {
            self.update_topics(self.clients.any()).await?;
            let last_id = self.clients.range(TOPIC).await?.last_id;
            for client in self.clients.current() {
                let mut next = 1;
                while next <= last_id {
                    next = self.read(client, next).await?;
                }
            }
            Ok(Vec::new())
        };
        self.clients.settle(TOTAL_ORDER, check).await;
    }

    async fn shorten_local_retention(&self) {
        let step = async |client: &Client| {
            self.update_topics(client).await?;
            self.clients.pause(LIST_INTERVAL).await;
            Ok(())
        };
        self.clients.repeat(step).await;
    }

    /// Gives a random local retention to each topic that has none. Some also get a limit on their local size.
    async fn update_topics(&self, client: &Client) -> Result<(), Status> {
        let (request, random) = (v1::ListTopicsRequest::default(), &self.clients.random);
        for topic in
            client.call_with_timeout(CALL_TIMEOUT, topic_service::LIST_TOPICS, &request).await?.topics
        {
            if topic.is_restoring()
                || topic.options.is_some_and(|options| options.local_retention_age.is_some())
            {
                continue;
            }
            let age = Duration::from_millis(1 + random.below(ms(self.local_retention_max)));
            let options = TopicOptions {
                local_retention_age: age.try_into().ok(),
                local_retention_bytes: if random.one_in(3) { 1 + random.below(4_000) } else { 0 },
                ..TopicOptions::default()
            };
            update_topic(client, &topic.name, options).await?;
        }
        Ok(())
    }

    async fn push(&self) {
        let random = &self.clients.random;
        let step = async |client: &Client| {
            self.clients.pause(PUSH_INTERVAL).await;
            let payload = || Bytes::from(random.bits().to_be_bytes().repeat(MESSAGE_BYTES / 8));
            let payloads = Vec::from_iter((0..=random.below(8)).map(|_| payload()));
            let message =
                |payload: &Bytes| v1::Message { payload: payload.clone(), ..v1::Message::default() };
            let results =
                push_all(client, TOPIC, AckLevel::Ordered, payloads.iter().map(message).collect()).await?;
            results
                .iter()
                .zip(&payloads)
                .for_each(|(result, payload)| self.record(result.message_id, payload));
            Ok(())
        };
        self.clients.repeat(step).await;
    }

    /// Trims up to half of the remaining messages, again and again.
    async fn trim(&self) {
        let step = async |client: &Client| {
            self.clients.pause(TRIM_INTERVAL).await;
            let remaining = self.highest_id().saturating_sub(self.trimmed_below.get());
            let below = self.trimmed_below.get() + self.clients.random.below(remaining / 2);
            self.trimmed_below.set(below);
            let request = v1::TrimPartitionRequest { topic: TOPIC.to_owned(), partition: 0, below };
            client.call_with_timeout(CALL_TIMEOUT, topic_service::TRIM_PARTITION, &request).await.map(drop)
        };
        self.clients.repeat(step).await;
    }

    async fn read_at_random(&self) {
        loop {
            self.clients.pause(READ_INTERVAL).await;
            let _ = self.read(self.clients.any(), 1 + self.clients.random.below(self.highest_id())).await;
        }
    }

    /// Makes one read, checks its result, and returns the next ID. Fails if that is still `from`.
    async fn read(&self, client: &Client, from: u64) -> Result<u64, Status> {
        let request = v1::ReadRequest { topic: TOPIC.to_owned(), from, ..v1::ReadRequest::default() };
        let response = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await?;
        let mut next = response.expired.last().map_or(from, |range| range.to);
        if next > self.trimmed_below.get().max(from) {
            let finding = format!("{} reports the IDs below {next} of {TOPIC} as expired", client.name());
            self.clients.report(EXPLICIT_DELETION, finding);
        }
        for received in response.messages {
            if received.message_id != next {
                let finding = format!(
                    "{} returns ID {} of {TOPIC} instead of {next}",
                    client.name(),
                    received.message_id
                );
                self.clients.report(TOTAL_ORDER, finding);
            }
            next = received.message_id + 1;
            self.record(received.message_id, &received.message.unwrap_or_default().payload);
        }
        if response.next > next {
            self.clients.report(TOTAL_ORDER, format!("{} skips ID {next} of {TOPIC}", client.name()));
        }
        if next > from { Ok(next) } else { Err(not_readable_yet()) }
    }

    fn record(&self, id: u64, payload: &Bytes) {
        if self.payloads.borrow_mut().entry(id).or_insert_with(|| payload.clone()) != payload {
            self.clients.report(TOTAL_ORDER, format!("ID {id} of {TOPIC} has two different payloads"));
        }
    }

    fn highest_id(&self) -> u64 {
        self.payloads.borrow().last_key_value().map_or(0, |(id, _)| *id)
    }
}
