//! A producer that exercises deduplication. It pushes every sequence number, out of order, and repeats some
//! of them: after an error, concurrently or much later, and through other datacenters. Some requests also have the next
//! sequence numbers, so that a batch can be partly duplicate.
//!
//! The oracle treats each attempt as a separate message, so it can tell which attempt got the ID.

use std::sync::Arc;

use futures::future::join;
use trunkline_api::v1::{self, AckLevel};
use trunkline_testkit::Random;
use trunkline_types::{ProducerId, ProducerSeq};
use trunkline_wire::convert::from_producer_seq;

use super::{ERROR_BACKOFF, LoadContext, batches};
use crate::oracle::{PushParams, payload};
use crate::plan::{self, between, index};

/// Number of consecutive sequence numbers that are pushed in random order.
const SHUFFLE_WINDOW: u64 = 4;
/// Maximum number of retries of one sequence number.
const RETRIES_MAX: usize = 3;
const BYTES: usize = 60;

/// Generates a random producer ID.
pub(super) fn random_producer_id(random: &Random) -> [u8; 16] {
    let half = || random.below(u64::MAX).to_be_bytes();
    [half(), half()].concat().try_into().expect("two halves")
}

/// Sets a message's producer ID and sequence number.
pub(super) fn with_producer_seq(message: v1::Message, producer_seq: Option<ProducerSeq>) -> v1::Message {
    let (producer_id, producer_sequence) = from_producer_seq(producer_seq);
    v1::Message { producer_id, producer_sequence, ..message }
}

struct Producer {
    shared: Arc<LoadContext>,
    plan: plan::Producer,
    id: ProducerId,
    random: Random,
}

pub(super) async fn run(shared: Arc<LoadContext>, plan: plan::Producer) {
    let random = shared.random(&plan.name);
    let producer = Producer { id: ProducerId(random_producer_id(&random)), shared, plan, random };
    let mut next = 1;
    loop {
        let mut block: Vec<u64> = (next..next + SHUFFLE_WINDOW).collect();
        next += SHUFFLE_WINDOW;
        while !block.is_empty() {
            let sequence = block.swap_remove(index(&producer.random, block.len()));
            producer.push(sequence).await;
            if producer.random.one_in(6) {
                // Repeat an arbitrary earlier sequence number through a random datacenter.
                producer.attempt(producer.random_datacenter(), 1 + producer.random.below(next - 1)).await;
            }
        }
    }
}

impl Producer {
    fn random_datacenter(&self) -> usize {
        index(&self.random, self.shared.clients.len())
    }

    async fn push(&self, sequence: u64) {
        tokio::time::sleep(self.plan.interval * u32::try_from(between(&self.random, 1, 3)).unwrap_or(1) / 2)
            .await;
        while !self.shared.is_pushing() {
            tokio::time::sleep(ERROR_BACKOFF).await;
        }
        let home = self.plan.datacenter;
        let mut stored = if self.random.one_in(3) {
            let (here, there) =
                join(self.attempt(home, sequence), self.attempt(self.random_datacenter(), sequence)).await;
            here || there
        } else {
            self.attempt(home, sequence).await
        };
        for _ in 0..RETRIES_MAX {
            if stored && !self.random.one_in(5) {
                return;
            }
            stored |= self.attempt(self.random_datacenter(), sequence).await;
        }
    }

    /// Pushes `sequence`, and sometimes the following ones, once through `datacenter`. Returns whether all were
    /// acknowledged.
    async fn attempt(&self, datacenter: usize, sequence: u64) -> bool {
        let levels = [AckLevel::Local, AckLevel::Ordered, AckLevel::Everywhere, AckLevel::Local];
        let level = levels[index(&self.random, levels.len())];
        let count = if self.random.one_in(4) { 2 + self.random.below(SHUFFLE_WINDOW - 1) } else { 1 };
        let topic = self.plan.topic;
        let start = |sequence| {
            let producer_seq = Some(ProducerSeq { producer: self.id, sequence });
            let publisher = self.plan.name.clone();
            let sending =
                PushParams { datacenter, topic, publisher, stream: None, level, producer_seq, roams: true };
            let message = self.shared.oracle.start_push(&sending);
            let body = v1::Message { payload: payload(message, BYTES).into(), ..v1::Message::default() };
            (message, with_producer_seq(body, producer_seq))
        };
        let messages = (sequence..sequence + count).map(start).collect();
        let client = &self.shared.clients[self.plan.datacenter][datacenter];
        batches::push(&self.shared, client, topic, level, messages, &self.random).await
    }
}
