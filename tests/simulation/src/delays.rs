//! Checks I4 for delayed messages.
//!
//! One producer mixes delayed and ordinary messages, and repeats old pushes in any datacenter. Meanwhile, nodes crash, their
//! clocks jump, and datacenters are cut off. The checks are:
//!
//! - Every acknowledged message gets exactly one ID, which is the same in every datacenter.
//! - No message is readable before it is due.
//! - A delayed message gets a lower ID than the later ones of its batch, unless they are due earlier.
//!
//! The randomized scenario cannot include this, because its checks require that messages keep the order of their pushes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_ports::Process;
use trunkline_testkit::{Client, MapBuilder, Random};
use trunkline_types::Role;
use trunkline_types::invariants::EVENTUAL_ORDERING;
use trunkline_wire::convert::timestamp;
use trunkline_wire::v1::{
    AckLevel, Message, PushRequest, ReadRequest, ReceivedMessage, pop_service, push_service,
};

use crate::check::Violation;
use crate::cluster::Cluster;
use crate::plan::index;
use crate::services::{Options, PortHooks};
use crate::simulation::World;

/// The topic of a [`Load`].
pub const TOPIC: &str = "reminders";
const PRODUCER: [u8; 16] = [7; 16];
const BATCH_MESSAGES: usize = 5;
const DELAY_MS_MAX: u64 = 15_000;
const FAULTS: usize = 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);
/// Time limit for releasing everything after the last push.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs the scenario and returns its violations.
///
/// # Panics
/// Panics if the cluster fails before the first fault or after the last.
pub async fn explore_with(world: World, hooks: Arc<dyn PortHooks>) -> Vec<String> {
    let map = MapBuilder::three_datacenters().round_trips(70).groups(2, 2).build();
    // With these limits, a node that was down needs a snapshot or an index copy.
    let mut options = Options::default();
    (options.consensus.snapshot_entries, options.consensus.trailing_entries) = (100, 20);
    options.message_id.event_history_max = Some(20);
    let mut cluster = Cluster::new(&world, &map, hooks, options);
    cluster.start_all().await;
    let load = Load::new(&world, &cluster).await;
    let findings = load.run_during(inject_faults(&mut cluster, &load.random)).await;
    cluster.assert_alive();
    let violation = |description| Violation { invariant: EVENTUAL_ORDERING, description }.to_string();
    findings.into_iter().map(violation).collect()
}

/// Injects [`FAULTS`] faults, mostly into stores and voters, and undoes each after a few seconds.
async fn inject_faults(cluster: &mut Cluster, random: &Random) {
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(random.below(3_000))).await;
        let role = [Role::MessageStore, Role::MessageStore, Role::MessageId, Role::Push][index(random, 4)];
        let names: Vec<&str> = cluster.names().filter(|name| cluster.node(name).role == role).collect();
        let name = names[index(random, names.len())].to_owned();
        let duration = Duration::from_millis(500 + random.below(6_000));
        match random.below(5) {
            0 | 1 => {
                cluster.cut_off(&cluster.node(&name).datacenter.0);
                sleep(duration).await;
                cluster.heal();
            }
            2 => {
                let process = cluster.process(&name).expect("all nodes run between faults");
                process.set_clock_offset_ms(if random.one_in(2) { 3_600_000 } else { -3_600_000 });
                sleep(duration).await;
                process.set_clock_offset_ms(0);
            }
            _ => {
                cluster.crash(&name);
                sleep(duration).await;
                cluster.start_node(&name);
            }
        }
    }
}

/// A message that the producer has sent. Its payload is its index among all of them.
#[derive(Debug)]
struct Sent {
    message: Message,
    /// The time at which its first push asked it to be due, or `None` if it is not delayed.
    due_ms: Option<u64>,
    is_acknowledged: bool,
}

/// A message that a reader has received.
#[derive(Debug)]
struct Seen {
    received: ReceivedMessage,
    at_ms: u64,
}

impl Seen {
    fn index(&self) -> usize {
        let payload = self.received.message.as_ref().map_or(&[][..], |message| &message.payload);
        String::from_utf8_lossy(payload).parse().expect("the payload is a number")
    }

    fn due_ms(&self) -> Option<u64> {
        self.received.due_time.as_ref().and_then(timestamp::to_ms)
    }
}

/// A producer of delayed and ordinary messages, and a reader in each datacenter.
#[derive(Debug)]
pub struct Load {
    clients: Vec<Client>,
    random: Random,
    /// Its wall clock is always correct.
    process: Process,
    sent: RefCell<Vec<Sent>>,
    /// The messages of each reader, in ID order.
    seen: Vec<RefCell<Vec<Seen>>>,
}

impl Load {
    /// Creates [`TOPIC`].
    ///
    /// # Panics
    /// Panics if that fails.
    pub async fn new(world: &World, cluster: &Cluster) -> Self {
        let clients = cluster.clients_everywhere();
        clients[0].create_topic(TOPIC).await.expect("there are no faults");
        let (random, process) = (world.random.fork("delays"), cluster.clients().process());
        let seen = clients.iter().map(|_| RefCell::default()).collect();
        Self { clients, random, process, sent: RefCell::default(), seen }
    }

    /// Pushes until `phase` ends, waits for the remaining messages, and returns what the checks have found.
    pub async fn run_during(&self, phase: impl Future<Output = ()>) -> Vec<String> {
        let phases = async {
            tokio::select! { biased; () = phase => {}, () = self.publish() => {} }
            let until = Instant::now() + SETTLE_TIMEOUT;
            while !self.check().is_empty() && Instant::now() < until {
                sleep(10 * PAUSE).await;
            }
            // A duplicate may still be on its way.
            sleep(Duration::from_millis(DELAY_MS_MAX)).await;
        };
        let readers =
            join_all(self.clients.iter().zip(&self.seen).map(|(client, seen)| self.read(client, seen)));
        tokio::select! { biased; () = phases => {}, _ = readers => {} }
        self.check()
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
            if self.random.one_in(4) {
                self.push(index(&self.random, first / BATCH_MESSAGES + 1) * BATCH_MESSAGES).await;
            }
            sleep(PAUSE).await;
        }
    }

    fn new_message(&self, index: usize) -> Sent {
        let message = Message {
            payload: index.to_string().into(),
            producer_id: PRODUCER.to_vec().into(),
            producer_sequence: index as u64 + 1,
            ..Message::default()
        };
        let (now_ms, delay_ms) = (self.process.wall_clock_ms(), self.random.below(DELAY_MS_MAX));
        // Whole seconds give many messages the same due time. Some of these times are in the past.
        let second = SystemTime::UNIX_EPOCH + Duration::from_secs((now_ms + delay_ms) / 1_000 - 1);
        let message = match self.random.below(5) {
            0 => message,
            1 | 2 => message.delayed_until(second),
            _ => message.delayed_by(Duration::from_millis(delay_ms)),
        };
        Sent { due_ms: message.due_ms(now_ms), message, is_acknowledged: false }
    }

    /// Pushes the batch that starts at the index `first` to any datacenter. Returns whether all of it was acknowledged.
    async fn push(&self, first: usize) -> bool {
        let batch = first..first + BATCH_MESSAGES;
        let messages = self.sent.borrow()[batch.clone()].iter().map(|sent| sent.message.clone()).collect();
        let request = PushRequest {
            topic: TOPIC.to_owned(),
            messages,
            ack_level: AckLevel::Local.into(),
            ..Default::default()
        };
        let client = &self.clients[index(&self.random, self.clients.len())];
        let Ok(response) = client.call_with_timeout(CALL_TIMEOUT, push_service::PUSH, &request).await else {
            return false;
        };
        for (sent, result) in self.sent.borrow_mut()[batch].iter_mut().zip(&response.results) {
            sent.is_acknowledged |= result.error.is_none();
        }
        response.results.iter().all(|result| result.error.is_none())
    }

    async fn read(&self, client: &Client, seen: &RefCell<Vec<Seen>>) {
        loop {
            let (from, wait) = (seen.borrow().len() as u64 + 1, (CALL_TIMEOUT / 2).try_into().ok());
            let request = ReadRequest { topic: TOPIC.to_owned(), from, wait, ..ReadRequest::default() };
            match client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await {
                Ok(page) => {
                    let at_ms = self.process.wall_clock_ms();
                    seen.borrow_mut()
                        .extend(page.messages.into_iter().map(|received| Seen { received, at_ms }));
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    fn check(&self) -> Vec<String> {
        let (sent, first, mut findings) = (self.sent.borrow(), self.seen[0].borrow(), Vec::new());
        for (client, seen) in self.clients.iter().zip(&self.seen) {
            let seen = seen.borrow();
            findings.extend(
                check(&sent, &seen).into_iter().map(|finding| format!("{finding} in {}", client.name())),
            );
            if let Some((one, _)) =
                seen.iter().zip(&*first).find(|(one, other)| one.received != other.received)
            {
                findings.push(format!("the datacenters differ at ID {}", one.received.message_id));
            }
        }
        findings
    }
}

/// Checks the messages of one reader.
fn check(sent: &[Sent], seen: &[Seen]) -> Vec<String> {
    let (mut findings, mut by_index) = (Vec::new(), BTreeMap::new());
    for one in seen {
        let (index, id) = (one.index(), one.received.message_id);
        let due_ms = sent[index].due_ms.unwrap_or(0);
        if one.at_ms < due_ms {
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
    let missing =
        sent.iter().enumerate().filter(|(index, sent)| sent.is_acknowledged && !by_index.contains_key(index));
    findings.extend(missing.map(|(index, _)| format!("message {index} was acknowledged, but has no ID")));
    findings
}
