//! Two clients of one subscription to a topic that grows. The subscription delivers one message of a key at a time, and one
//! of its partitions is sometimes rewound. The checks are:
//!
//! - A position passes only IDs that were acknowledged in its partition, and every committed position reaches the end (I5).
//! - An expired range has only IDs that its partition has trimmed (I5).
//! - One dispatcher never has two deliveries of a key outstanding, whatever their partitions (G18).
//! - A message is delivered only after the ack of the previous one with its key and partition (G18).
//!
//! The checks of keys apply only if no message expires, because expiry also ends a delivery.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{
    self, AckMode, Delivery, ExpiredRange, KeyDelivery, SubscriptionOptions, backup_service,
};
use trunkline_testkit::Client;
use trunkline_types::invariants::NO_SKIPPED_MESSAGES;
use trunkline_types::{MessageId, Partition, PartitionCount, PartitionedId};

use super::producers::{Producers, TOPIC};
use crate::calls::{Subscription, dispatcher_of, tokens};
use crate::check::PARTITIONS_ARE_CONSISTENT;
use crate::features::clients::Clients;
use crate::oracle::Feature;
use crate::plan::index;

const WORKERS: Subscription<'_> = Subscription { topic: TOPIC, consumer: "workers" };
/// Longer than a call, so that a delivery has not ended when its response arrives.
const ACK_DEADLINE: Duration = Duration::from_secs(4);
/// The mean time for which a client holds its deliveries.
const PROCESSING_TIME: Duration = Duration::from_millis(1_200);
const REWIND_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Workers {
    clients: Clients,
    /// Whether the topic's messages expire during the run.
    expires: bool,
    /// For each ID, its key and the time of its first delivery.
    delivered: RefCell<BTreeMap<PartitionedId, (String, Instant)>>,
    /// For each ID, when a client first started to acknowledge it, or an expired range with it.
    acknowledged: RefCell<BTreeMap<PartitionedId, Instant>>,
    /// For each dispatcher and key, the latest delivery and the earliest time at which its ack deadline can pass.
    held: RefCell<BTreeMap<(u64, String), (PartitionedId, Instant)>>,
}

impl Workers {
    /// Creates the subscription, before the first fault.
    pub(super) async fn subscribe(clients: &Clients, expires: bool) -> Self {
        let options = SubscriptionOptions {
            ack_mode: AckMode::Explicit.into(),
            ack_deadline: ACK_DEADLINE.try_into().ok(),
            key_delivery: KeyDelivery::OneAtATime.into(),
            ..SubscriptionOptions::default()
        };
        WORKERS.create(&clients.all()[0], options).await.expect("there are no faults");
        Self {
            clients: clients.fork("workers"),
            expires,
            delivered: RefCell::default(),
            acknowledged: RefCell::default(),
            held: RefCell::default(),
        }
    }

    /// Consumes forever, and shows each message to `producers`.
    pub(super) async fn run(&self, producers: &Producers) {
        tokio::join!(biased; self.work("first", producers), self.work("second", producers), self.rewind());
    }

    async fn work(&self, client_id: &str, producers: &Producers) {
        self.clients.roam(async |client| self.step(client, client_id, producers).await).await;
    }

    /// Pops once, and acknowledges most of the response after a pause.
    async fn step(&self, client: &Client, client_id: &str, producers: &Producers) -> Result<(), Status> {
        let started_at = Instant::now();
        let v1::PopResponse { mut deliveries, expired, .. } = WORKERS.pop_as(client, client_id, 100).await?;
        for delivery in &deliveries {
            producers.observe(delivery.message.as_ref().expect("a delivery has a message"));
            self.record_delivery(delivery, started_at);
        }
        for range in &expired {
            self.check_expired(range).await?;
        }
        if !self.clients.is_recovered() {
            self.clients.pause(PROCESSING_TIME).await;
            deliveries.retain(|_| !self.clients.random.one_in(10));
        }
        self.ack(client, &deliveries, &expired).await?;
        if self.clients.random.one_in(4) {
            self.check_positions(&WORKERS.positions(client).await?.1);
        }
        Ok(())
    }

    fn record_delivery(&self, delivery: &Delivery, requested_at: Instant) {
        let (id, now) = (id_of(delivery), Instant::now());
        let message = delivery.message.as_ref().and_then(|received| received.message.as_ref());
        let key = message.map(|message| message.key.clone()).unwrap_or_default();
        self.clients.cover(Feature::Partition, id.partition != Partition::FIRST);
        self.delivered.borrow_mut().entry(id).or_insert((key.clone(), now));
        if key.is_empty() || self.expires {
            return;
        }
        let holder = (dispatcher_of(delivery), key);
        let previous = self.held.borrow_mut().insert(holder, (id, requested_at + ACK_DEADLINE));
        // An ack with the token of an earlier delivery can end either of the two.
        let is_open = |id: PartitionedId| !self.acknowledged.borrow().contains_key(&id);
        if let Some((other, until)) = previous
            && now < until
            && is_open(id)
            && is_open(other)
        {
            let finding = format!("ID {id} was delivered while ID {other} of the same key was held");
            self.clients.report(PARTITIONS_ARE_CONSISTENT, finding);
        }
    }

    async fn check_expired(&self, range: &ExpiredRange) -> Result<(), Status> {
        let partition = partition_of(range);
        let first_id = self.clients.partition_range(TOPIC, partition).await?.first_id;
        if range.to > first_id {
            let last = range.to - 1;
            let finding =
                format!("ID {last} of partition {partition} was reported as expired, but is retained");
            self.clients.report(NO_SKIPPED_MESSAGES, finding);
        }
        Ok(())
    }

    async fn ack(
        &self,
        client: &Client,
        deliveries: &[Delivery],
        expired: &[ExpiredRange],
    ) -> Result<(), Status> {
        let (mut ids, mut tokens) = (Vec::from_iter(deliveries.iter().map(id_of)), tokens(deliveries));
        for range in expired {
            let partition = partition_of(range);
            ids.extend((range.from..range.to).map(|id| PartitionedId { partition, id: MessageId(id) }));
            tokens.push(range.token.clone());
        }
        for id in ids {
            self.acknowledged.borrow_mut().entry(id).or_insert_with(Instant::now);
        }
        WORKERS.ack_tokens(client, tokens).await
    }

    /// Rewinds random partitions until the cluster has recovered. A seek would skip expired IDs without a report.
    async fn rewind(&self) {
        loop {
            self.clients.pause(REWIND_INTERVAL).await;
            let Ok(last_ids) = self.clients.last_ids(TOPIC).await else { continue };
            if self.expires || self.clients.is_recovered() {
                return;
            }
            let (partition, _) = last_ids[index(&self.clients.random, last_ids.len())];
            let _ = WORKERS.seek(self.clients.any(), Some(partition), At::MessageId(1)).await;
        }
    }

    /// Checks positions that a server has just reported, by partition.
    fn check_positions(&self, positions: &[u64]) {
        let acknowledged = self.acknowledged.borrow();
        for (partition, &position) in PartitionCount::MAX.partitions().zip(positions) {
            let mut passed = (1..=position).map(|id| PartitionedId { partition, id: MessageId(id) });
            if let Some(id) = passed.find(|id| !acknowledged.contains_key(id)) {
                let finding =
                    format!("partition {partition} is at {position}, but ID {id} was not acknowledged");
                self.clients.report(NO_SKIPPED_MESSAGES, finding);
            }
        }
    }

    /// Describes the partitions whose committed position is not at their end. A backup reads those positions, whereas
    /// `GetSubscription` includes acknowledgements that only the dispatcher has.
    pub(super) async fn check_committed(&self) -> Result<Vec<String>, Status> {
        let topic_id = self.clients.range(TOPIC).await?.topic.unwrap_or_default().topic_id;
        let topic = Some(v1::TopicReference { name: TOPIC.to_owned(), topic_id, partition: 0 });
        let list = v1::ListSavedSubscriptionsRequest { topic, page_token: String::new() };
        let all = self.clients.call(backup_service::LIST_SAVED_SUBSCRIPTIONS, &list).await?.subscriptions;
        let saved = all.into_iter().find(|saved| saved.consumer == WORKERS.consumer).unwrap_or_default();
        let mut positions = vec![saved.position];
        positions.extend(saved.further_partitions.iter().map(|progress| progress.position));
        self.check_positions(&positions);
        let mut findings = Vec::new();
        for (partition, last_id) in self.clients.last_ids(TOPIC).await? {
            let position = positions.get(partition.index()).copied().unwrap_or(0);
            if position < last_id {
                findings
                    .push(format!("partition {partition} has {last_id} IDs, but its position is {position}"));
            }
        }
        Ok(findings)
    }

    pub(super) fn check_key_order(&self) {
        if self.expires {
            return;
        }
        let (delivered, acknowledged) = (self.delivered.borrow(), self.acknowledged.borrow());
        let mut last_ids = BTreeMap::new();
        for (id, (key, delivered_at)) in delivered.iter().filter(|(_, (key, _))| !key.is_empty()) {
            if let Some(before) = last_ids.insert((id.partition, key), *id)
                && acknowledged.get(&before).is_none_or(|at| at > delivered_at)
            {
                let finding = format!("ID {id} was delivered before the ack of ID {before} of the same key");
                self.clients.report(PARTITIONS_ARE_CONSISTENT, finding);
            }
        }
    }
}

fn id_of(delivery: &Delivery) -> PartitionedId {
    delivery.message.as_ref().map(v1::ReceivedMessage::partitioned_id).unwrap_or_default()
}

fn partition_of(range: &ExpiredRange) -> Partition {
    Partition::new(range.partition).expect("a valid partition")
}
