//! Checks I4 and I11 for delayed messages.
//!
//! One producer mixes delayed and ordinary messages, and repeats old pushes in any datacenter. The checks are:
//!
//! - Every acknowledged message gets exactly one ID, which is the same in every datacenter.
//! - No message is readable before it is due, unless clocks have jumped.
//! - A delayed message gets a lower ID than the later ones of its batch, unless they are due earlier.
//! - The ordinary messages of a batch get consecutive IDs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use tokio::time::sleep;
use trunkline_api::v1::{AckLevel, Message, ReceivedMessage};
use trunkline_testkit::Client;
use trunkline_types::Partition;
use trunkline_types::invariants::{CONSECUTIVE_IDS, EVENTUAL_ORDERING};
use trunkline_wire::convert::timestamp;

use super::clients::{Clients, PAUSE, USUAL_LAG, ms};
use crate::calls::{push, read};
use crate::oracle::{Feature, MessageNumber, payload};
use crate::plan::index;

const PRODUCER: [u8; 16] = [7; 16];
/// The oracle's number of the first message. The other loads use lower and higher numbers.
const FIRST_MESSAGE: u64 = 4_000_000_000;
const BATCH_MESSAGES: usize = 5;
const DELAY_MS_MAX: u64 = 15_000;

/// A message that the producer has sent.
#[derive(Debug)]
struct Sent {
    message: Message,
    /// The time at which its first push asked it to be due, or `None` if it is not delayed.
    due_ms: Option<u64>,
    /// How much earlier the push servers may have set its due time. `None` if they may have set any time.
    error_ms: Option<u64>,
    /// See [`Clients::may_date_late`].
    may_be_late: bool,
    is_acknowledged: bool,
}

/// A message that a reader has received.
#[derive(Debug)]
struct Seen {
    received: ReceivedMessage,
    at_ms: u64,
    /// Whether no clock had jumped by then.
    is_time_exact: bool,
}

impl Seen {
    fn index(&self) -> usize {
        let number = MessageNumber::of_received(&self.received).expect("the payload has a number");
        usize::try_from(number.0 - FIRST_MESSAGE).expect("the index fits in usize")
    }

    fn due_ms(&self) -> Option<u64> {
        self.received.due_time.as_ref().and_then(timestamp::to_ms)
    }
}

/// A producer of delayed and ordinary messages, and a reader in each datacenter.
#[derive(Debug)]
pub struct Delays {
    clients: Clients,
    interval: Duration,
    sent: RefCell<Vec<Sent>>,
    /// The messages of each reader, in ID order.
    seen: Vec<RefCell<Vec<Seen>>>,
}

impl Delays {
    /// The topic of the workload.
    pub const TOPIC: &str = "reminders";

    /// Creates the topic. The producer will push one batch per `interval`.
    ///
    /// # Panics
    /// Panics if a call fails.
    pub async fn start(clients: &Clients, interval: Duration) -> Self {
        clients.create_topic(Self::TOPIC).await;
        let seen = clients.all().iter().map(|_| RefCell::default()).collect();
        Self { clients: clients.fork("delays"), interval, sent: RefCell::default(), seen }
    }

    /// Runs the clients and the checks.
    pub async fn run(&self) {
        let phases = async {
            tokio::select! { biased; _ = self.clients.recovery() => {}, () = self.publish() => {} }
            // Until then, a retry could still be released as a duplicate.
            sleep(Duration::from_millis(DELAY_MS_MAX) + 4 * PAUSE).await;
            self.clients.settle(EVENTUAL_ORDERING, async || Ok(self.check())).await;
            self.check_consecutive_ids();
        };
        let readers = self.clients.all().iter().zip(&self.seen).map(|(client, seen)| self.read(client, seen));
        tokio::select! { biased; () = phases => {}, _ = join_all(readers) => {} }
    }

    /// Returns how long after its due time each delayed message was readable in each datacenter, in ascending order.
    pub fn lateness(&self) -> Vec<Duration> {
        let (sent, mut all) = (self.sent.borrow(), Vec::new());
        for seen in &self.seen {
            let late_ms = |seen: &Seen| Some(seen.at_ms.saturating_sub(sent[seen.index()].due_ms?));
            all.extend(seen.borrow().iter().filter_map(late_ms).map(Duration::from_millis));
        }
        all.sort_unstable();
        all
    }

    async fn publish(&self) {
        loop {
            let first = self.sent.borrow().len();
            self.sent
                .borrow_mut()
                .extend((first..first + BATCH_MESSAGES).map(|index| self.new_message(index)));
            while !self.push(first).await {
                sleep(PAUSE).await;
            }
            if self.clients.random.one_in(4) {
                self.push(index(&self.clients.random, first / BATCH_MESSAGES + 1) * BATCH_MESSAGES).await;
            }
            self.clients.pause(self.interval).await;
        }
    }

    fn new_message(&self, index: usize) -> Sent {
        let (clients, number) = (&self.clients, number_of(index));
        clients.oracle.with(|record| record.other_messages.insert(number, clients.bucket(Self::TOPIC)));
        let message = Message {
            payload: payload(number, 0).into(),
            producer_id: PRODUCER.to_vec().into(),
            producer_sequence: index as u64 + 1,
            ..Message::default()
        };
        let (now_ms, delay_ms) = (clients.now_ms(), clients.random.below(DELAY_MS_MAX));
        // Whole seconds give many messages the same due time. Some of these times are in the past.
        let second = SystemTime::UNIX_EPOCH + Duration::from_secs((now_ms + delay_ms) / 1_000 - 1);
        let message = match clients.random.below(5) {
            0 => message,
            1 | 2 => message.delayed_until(second),
            _ => message.delayed_by(Duration::from_millis(delay_ms)),
        };
        Sent {
            due_ms: message.due_ms(now_ms),
            error_ms: self.error_ms(&message),
            message,
            may_be_late: false,
            is_acknowledged: false,
        }
    }

    /// Returns [`Sent::error_ms`]. A push server counts a delay from its estimate of the commit time, and moves an
    /// earlier due time up to that estimate. The release takes longer than the estimate's usual lag.
    fn error_ms(&self, message: &Message) -> Option<u64> {
        match self.clients.commit_time_lag() {
            Some(lag) if message.delay.is_some() => Some(ms(lag - USUAL_LAG)),
            None if message.is_delayed() => None,
            _ => Some(0),
        }
    }

    /// Pushes the batch that starts at the index `first` to any datacenter. Returns whether all of it was acknowledged.
    async fn push(&self, first: usize) -> bool {
        let batch = first..first + BATCH_MESSAGES;
        let messages = self.sent.borrow()[batch.clone()].iter().map(|sent| sent.message.clone()).collect();
        let results =
            push(self.clients.any(), Self::TOPIC, AckLevel::Local, messages).await.unwrap_or_default();
        for (index, sent) in self.sent.borrow_mut()[batch].iter_mut().enumerate() {
            sent.is_acknowledged |= results.get(index).is_some_and(|result| result.error.is_none());
            sent.error_ms = self.error_ms(&sent.message);
            sent.may_be_late |= sent.message.is_delayed() && self.clients.may_date_late();
        }
        !results.is_empty() && results.iter().all(|result| result.error.is_none())
    }

    async fn read(&self, client: &Client, seen: &RefCell<Vec<Seen>>) {
        loop {
            let from = seen.borrow().len() as u64 + 1;
            let Ok(messages) = read(client, Self::TOPIC, Partition::FIRST, from).await else {
                sleep(PAUSE).await;
                continue;
            };
            let (at_ms, is_time_exact) = (self.clients.now_ms(), self.clients.commit_time_lag().is_some());
            seen.borrow_mut().extend(messages.into_iter().map(|received| Seen {
                received,
                at_ms,
                is_time_exact,
            }));
        }
    }

    fn check(&self) -> Vec<String> {
        let (first, mut findings) = (self.seen[0].borrow(), Vec::new());
        self.clients.cover(Feature::Delay, first.iter().any(|one| one.due_ms().is_some()));
        for (client, seen) in self.clients.all().iter().zip(&self.seen) {
            let seen = seen.borrow();
            let found = self.check_reader(&seen, self.clients.is_current(client));
            findings.extend(found.into_iter().map(|finding| format!("{finding} in {}", client.name())));
            if let Some((one, _)) =
                seen.iter().zip(&*first).find(|(one, other)| one.received != other.received)
            {
                findings.push(format!("the datacenters differ at ID {}", one.received.message_id));
            }
        }
        findings
    }

    fn check_consecutive_ids(&self) {
        let mut last_of_batch = BTreeMap::new();
        for one in self.seen[0].borrow().iter().filter(|one| one.due_ms().is_none()) {
            let (index, id) = (one.index(), one.received.message_id);
            if let Some((before, before_id)) = last_of_batch.insert(index / BATCH_MESSAGES, (index, id))
                && (before > index || before_id + 1 != id)
            {
                let finding =
                    format!("messages {before} and {index} of one request have the IDs {before_id} and {id}");
                self.clients.report(CONSECUTIVE_IDS, finding);
            }
        }
    }

    /// Checks the messages of one reader. Only the reader of a current datacenter must have all of them.
    fn check_reader(&self, seen: &[Seen], is_current: bool) -> Vec<String> {
        let (sent, mut findings, mut by_index) = (self.sent.borrow(), Vec::new(), BTreeMap::new());
        for one in seen {
            let (index, id) = (one.index(), one.received.message_id);
            let asked_ms =
                sent[index].due_ms.zip(sent[index].error_ms).map(|(due_ms, error_ms)| due_ms - error_ms);
            let due_ms = asked_ms.max(one.due_ms()).unwrap_or(0);
            if one.at_ms < due_ms && one.is_time_exact {
                findings.push(format!("message {index} was readable {} ms early", due_ms - one.at_ms));
            }
            if one.due_ms().is_some() != sent[index].due_ms.is_some() {
                findings.push(format!("message {index} has the due time {:?}", one.due_ms()));
            }
            let batch_end = (index / BATCH_MESSAGES + 1) * BATCH_MESSAGES;
            for (later, later_due_ms) in by_index.range(index + 1..batch_end) {
                if one.due_ms().is_some() && one.due_ms() <= *later_due_ms {
                    findings.push(format!("message {later} has overtaken message {index}"));
                }
            }
            if by_index.insert(index, one.due_ms()).is_some() {
                findings.push(format!("message {index} has got a second ID, {id}"));
            }
        }
        let lost = self.clients.oracle.with(|record| record.lost_with_datacenter.clone());
        for (index, sent) in
            sent.iter().enumerate().filter(|(index, _)| is_current && !by_index.contains_key(index))
        {
            let is_due = sent.error_ms.is_some() && !sent.may_be_late;
            if sent.is_acknowledged && is_due && !lost.contains(&number_of(index)) {
                findings.push(format!("message {index} was acknowledged, but has no ID"));
            }
        }
        findings
    }
}

fn number_of(index: usize) -> MessageNumber {
    MessageNumber(FIRST_MESSAGE + index as u64)
}
