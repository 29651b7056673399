//! Two producers of a topic that grows, and the checks of their messages' IDs.
//!
//! One has a producer ID, chooses partitions as the client libraries do, and repeats old requests. The other lets the push
//! servers choose. The checks are:
//!
//! - An ID of a partition is the same message in every datacenter (I3).
//! - Every acknowledged message has one ID, in the partition of its result, also if it was repeated after a growth (I4, I6).
//! - The messages of a request have consecutive IDs in each partition (I11).
//! - A key is in the partition of its hash, for one of the numbers of partitions (G18).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;
use trunkline_api::Status;
use trunkline_api::cause::Cause;
use trunkline_api::status::from_message;
use trunkline_api::v1::{AckLevel, Message, PushResult, ReceivedMessage};
use trunkline_types::invariants::{CONSECUTIVE_IDS, DEDUPLICATION, EVENTUAL_ORDERING, TOTAL_ORDER};
use trunkline_types::{Partition, PartitionCount, PartitionedId, Partitioner};

use crate::calls::push;
use crate::check::PARTITIONS_ARE_CONSISTENT;
use crate::features::clients::{Clients, PAUSE};
use crate::oracle::{MessageNumber, payload};
use crate::plan::index;

pub(super) const TOPIC: &str = "clicks";
/// The numbers of partitions that the topic has in turn.
pub(super) const COUNTS: [u32; 3] = [1, 3, 5];
const PRODUCER: [u8; 16] = [7; 16];
/// The oracle's number of the first message. The other loads use lower and higher numbers.
const FIRST_MESSAGE: u64 = 4_500_000_000;
/// The last message of each request has no key.
const REQUEST_MESSAGES: usize = 4;
const KEYS: usize = 13;
const PUSH_INTERVAL: Duration = Duration::from_secs(3);

/// A message that a producer has sent.
struct Sent {
    message: Message,
    /// The partition in its latest successful result.
    acknowledged_in: Option<Partition>,
    /// The first ID under which a client has received it.
    id: Option<PartitionedId>,
}

pub(super) struct Producers {
    clients: Clients,
    /// The highest number of partitions that a push has reported.
    count: Cell<PartitionCount>,
    sent: RefCell<Vec<Sent>>,
    /// For each ID that a client has received, the index of its message in `sent`.
    received: RefCell<BTreeMap<PartitionedId, usize>>,
    has_finished: Cell<bool>,
}

impl Producers {
    pub(super) fn new(clients: &Clients) -> Self {
        Self {
            clients: clients.fork("producers"),
            count: Cell::default(),
            sent: RefCell::default(),
            received: RefCell::default(),
            has_finished: Cell::new(false),
        }
    }

    /// Pushes until the cluster has recovered.
    pub(super) async fn run(&self) {
        tokio::join!(biased; self.push_with_producer_id(), self.push_without_producer_id());
        self.has_finished.set(true);
    }

    async fn push_with_producer_id(&self) {
        let (mut sequences, mut requests) = (BTreeMap::<Partition, u64>::new(), Vec::new());
        while !self.clients.is_recovered() {
            let partitioner = Partitioner::new(self.count.get(), 0, self.clients.now_ms());
            let new = self.new_request(|message| {
                let partition = partitioner.choose(message.key_bytes());
                let sequence = sequences.entry(partition).or_default();
                *sequence += 1;
                message.producer_id = PRODUCER.to_vec().into();
                message.producer_sequence = *sequence;
                message.partition = (partitioner.count() > PartitionCount::ONE).then_some(partition.get());
            });
            requests.push(new);
            let old = requests[index(&self.clients.random, requests.len())];
            for first in [new, old] {
                while !self.push(first).await {
                    sleep(PAUSE).await;
                }
            }
            self.clients.pause(PUSH_INTERVAL).await;
        }
    }

    /// A failed push is not repeated.
    async fn push_without_producer_id(&self) {
        while !self.clients.is_recovered() {
            self.push(self.new_request(|_| {})).await;
            self.clients.pause(PUSH_INTERVAL).await;
        }
    }

    /// Adds the messages of one request, which `complete` can change. Returns the index of the first.
    fn new_request(&self, mut complete: impl FnMut(&mut Message)) -> usize {
        let mut sent = self.sent.borrow_mut();
        let (first, end) = (sent.len(), sent.len() + REQUEST_MESSAGES);
        for index in first..end {
            let mut message = Message {
                payload: payload(number_of(index), 0).into(),
                key: if index + 1 < end { format!("key {}", index % KEYS) } else { String::new() },
                ..Message::default()
            };
            complete(&mut message);
            self.record_bucket(index, message.partition.and_then(Partition::new).unwrap_or_default());
            sent.push(Sent { message, acknowledged_in: None, id: None });
        }
        first
    }

    /// Lets the oracle find out whether a message is lost with a datacenter.
    fn record_bucket(&self, index: usize, partition: Partition) {
        let bucket = self.clients.partition_bucket(TOPIC, partition);
        self.clients.oracle.with(|record| record.other_messages.insert(number_of(index), bucket));
    }

    /// Pushes the request that starts at the index `first` to any datacenter. Returns whether all of it was acknowledged.
    async fn push(&self, first: usize) -> bool {
        let indexes = first..first + REQUEST_MESSAGES;
        let messages = self.sent.borrow()[indexes.clone()].iter().map(|sent| sent.message.clone()).collect();
        let outcome = |mut result: PushResult| match result.error.take() {
            Some(error) => Err(from_message(&error)),
            None => Ok(result),
        };
        let outcomes: Vec<_> = match push(self.clients.any(), TOPIC, AckLevel::Local, messages).await {
            Ok(results) => results.into_iter().map(outcome).collect(),
            Err(error) => vec![Err(error); REQUEST_MESSAGES],
        };
        for (index, outcome) in indexes.zip(&outcomes) {
            self.record_outcome(index, outcome);
        }
        outcomes.iter().all(Result::is_ok)
    }

    fn record_outcome(&self, index: usize, outcome: &Result<PushResult, Status>) {
        let mut sent = self.sent.borrow_mut();
        let count = match outcome {
            Ok(result) => {
                let partition = Partition::new(result.partition).expect("a valid partition");
                sent[index].acknowledged_in = Some(partition);
                self.record_bucket(index, partition);
                PartitionCount::new(result.partitions).expect("a valid count")
            }
            Err(error) => {
                let Cause::WrongPartition(count) = Cause::of(error) else { return };
                // An earlier attempt may be stored in partition 0.
                sent[index].message.partition.get_or_insert(Partition::FIRST.get());
                count
            }
        };
        self.count.set(self.count.get().max(count));
    }

    /// Records and checks a message that a client has received.
    pub(super) fn observe(&self, received: &ReceivedMessage) {
        let number = MessageNumber::of_received(received).expect("the payload has a number");
        let index = usize::try_from(number.0 - FIRST_MESSAGE).expect("the index fits in usize");
        let id = received.partitioned_id();
        match self.received.borrow_mut().insert(id, index) {
            Some(other) if other == index => return,
            Some(other) => {
                self.clients.report(TOTAL_ORDER, format!("ID {id} is message {other} and {index}"))
            }
            None => {}
        }
        let mut all = self.sent.borrow_mut();
        let sent = &mut all[index];
        let first_id = *sent.id.get_or_insert(id);
        if first_id != id {
            let invariant =
                if sent.message.producer_id.is_empty() { EVENTUAL_ORDERING } else { DEDUPLICATION };
            self.clients.report(invariant, format!("message {index} has the IDs {first_id} and {id}"));
        }
        let key = sent.message.key_bytes();
        let mut counts = COUNTS.into_iter().filter_map(PartitionCount::new);
        if key.is_some() && !counts.any(|count| Partitioner::new(count, 0, 0).choose(key) == id.partition) {
            let finding = format!("\"{}\" is in partition {}", sent.message.key, id.partition);
            self.clients.report(PARTITIONS_ARE_CONSISTENT, finding);
        }
    }

    /// Reads all partitions in every datacenter. Describes the acknowledged messages that are not in their partition.
    pub(super) async fn check_ids(&self) -> Result<Vec<String>, Status> {
        if !self.has_finished.get() {
            return Ok(vec!["a push to a topic with partitions keeps failing".to_owned()]);
        }
        for (partition, _) in self.clients.last_ids(TOPIC).await? {
            for client in self.clients.current() {
                let messages = self.clients.read_partition(client, TOPIC, partition).await?;
                for (received, id) in messages.iter().zip(1_u64..) {
                    if (received.partition, received.message_id) != (partition.get(), id) {
                        let found = received.partitioned_id();
                        self.clients
                            .report(TOTAL_ORDER, format!("a read of {partition}:{id} returned {found}"));
                    }
                    self.observe(received);
                }
            }
        }
        let lost = self.clients.oracle.with(|record| record.lost_with_datacenter.clone());
        let mut findings = Vec::new();
        for (index, sent) in self.sent.borrow().iter().enumerate() {
            if let Some(partition) = sent.acknowledged_in
                && sent.id.is_none_or(|id| id.partition != partition)
                && !lost.contains(&number_of(index))
            {
                findings.push(format!(
                    "message {index} was acknowledged, but has no ID in partition {partition}"
                ));
            }
        }
        Ok(findings)
    }

    /// Checks I11. Every partition must have been read from its first ID.
    pub(super) fn check_consecutive_ids(&self) {
        let mut last_ids = BTreeMap::new();
        for (index, sent) in self.sent.borrow().iter().enumerate() {
            if let Some(id) = sent.id
                && let Some(before) = last_ids.insert((index / REQUEST_MESSAGES, id.partition), id)
                && before.id.0 + 1 != id.id.0
            {
                let finding = format!("message {index} has ID {id}, and follows ID {before} in its request");
                self.clients.report(CONSECUTIVE_IDS, finding);
            }
        }
    }

    /// Returns the received IDs whose messages a store still has.
    pub(super) async fn ids_on_disk(&self) -> Vec<PartitionedId> {
        let stored = self.clients.oracle.messages_on_disk().await;
        let received = self.received.borrow();
        received.iter().filter(|(_, index)| stored.contains(&number_of(**index))).map(|(id, _)| *id).collect()
    }
}

fn number_of(index: usize) -> MessageNumber {
    MessageNumber(FIRST_MESSAGE + index as u64)
}
