//! The simulated clients: unary and streaming publishers, retrying producers, Pop and Consume subscribers in
//! all ack modes, readers, and principals whose grants change. They record everything that they observe in the oracle.

mod access;
mod batches;
mod consumer;
mod dead_letters;
mod ephemeral;
mod large;
mod producer;
mod publisher;
mod reader;
mod replayer;
mod stream_publisher;
mod subscriber;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::v1::{
    AckLevel, CreateTopicRequest, GetReceiptRequest, ReadRequest, ReceiptState, TopicOptions, pop_service,
    push_service, topic_service,
};
use trunkline_rpc::process::TaskGuard;
use trunkline_testkit::process::EPOCH_MS;
use trunkline_testkit::{Client, Random, eventually};
use trunkline_types::ClusterMap;
use trunkline_wire::convert::timestamp;

use self::access::AccessLoad;
use crate::cluster::Cluster;
use crate::oracle::{MessageNumber, Oracle, PushOutcome, ResolvedReceipt, TimeRead};
use crate::plan::Plan;
use crate::simulation::World;

pub use access::initial_policy;
pub use ephemeral::FIRST_EPHEMERAL_MESSAGE;
pub(crate) use ephemeral::SHORT_RETENTION_TOPIC;

/// Timeout of one push.
pub(crate) const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
const ERROR_BACKOFF: Duration = Duration::from_millis(200);
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of passes over all topics in the final read.
const PASSES_MAX: usize = 20;
/// Number of receipts sampled and resolved at the end of a run.
const RECEIPTS: usize = 30;
const TIME_READ_TOPIC: &str = "times";
const TIME_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The clients of a run. They stop when this is dropped.
pub struct Load {
    shared: Arc<LoadContext>,
    access: Arc<AccessLoad>,
    tasks: Cell<Vec<TaskGuard>>,
}

impl fmt::Debug for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Load")
    }
}

/// State shared by all clients.
struct LoadContext {
    plan: Arc<Plan>,
    oracle: Oracle,
    /// Indexed by the datacenter where the client runs, then by the datacenter that it calls.
    clients: Vec<Vec<Client>>,
    /// The newest cluster map.
    maps: watch::Receiver<Arc<ClusterMap>>,
    pushing: AtomicBool,
    world: World,
}

impl LoadContext {
    fn random(&self, name: &str) -> Random {
        self.world.random.fork(name)
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.maps.borrow().clone()
    }

    /// Returns the indexes of the datacenters that the cluster has now. The clients of the others keep failing.
    fn current_datacenters(&self) -> Vec<usize> {
        let (map, names) = (self.map(), self.plan.datacenters());
        (0..names.len()).filter(|&at| map.datacenter(&names[at].into()).is_some()).collect()
    }

    fn is_pushing(&self) -> bool {
        self.pushing.load(Ordering::Relaxed)
    }
}

impl Load {
    /// Creates the topics and starts all clients. The cluster must have the [`initial_policy`].
    ///
    /// # Panics
    /// Panics if a topic cannot be created.
    pub async fn start(world: &World, cluster: &Cluster, plan: &Arc<Plan>, oracle: &Oracle) -> Self {
        let datacenters = plan.datacenters();
        let clients_of = |&from: &&str| -> Vec<Client> {
            datacenters.iter().map(|&to| cluster.client(&from.into(), &to.into())).collect()
        };
        let shared = Arc::new(LoadContext {
            plan: plan.clone(),
            oracle: oracle.clone(),
            clients: datacenters.iter().map(clients_of).collect(),
            maps: cluster.maps(),
            pushing: AtomicBool::new(true),
            world: world.clone(),
        });
        for topic in 0..plan.topics {
            let (client, name) = (&shared.clients[0][0], plan.topic(topic));
            let compression = batches::random_compression(&shared.random(&name)).into();
            let options = Some(TopicOptions { compression, ..TopicOptions::default() });
            let request = CreateTopicRequest { topic: name, options };
            eventually(CREATE_TIMEOUT, "a topic to be created", async || {
                client.call(topic_service::CREATE_TOPIC, &request).await.ok()
            })
            .await;
        }
        for topic in [SHORT_RETENTION_TOPIC, ephemeral::RECREATED_TOPIC] {
            eventually(CREATE_TIMEOUT, "a topic to be created", async || {
                ephemeral::create(&shared, topic).await
            })
            .await;
        }
        let process = cluster.clients().process();
        let mut tasks = Vec::new();
        let mut spawn =
            |name, client: BoxFuture<'static, ()>| tasks.push(process.spawn(name, client).abort_on_drop());
        spawn("deleter", ephemeral::delete(shared.clone()).boxed());
        spawn("brief-producer", ephemeral::retry(shared.clone()).boxed());
        for plan in plan.subscribers.iter().cloned() {
            if plan.by_stream {
                spawn("consumer", consumer::run(shared.clone(), plan).boxed());
            } else {
                spawn("subscriber", subscriber::run(shared.clone(), plan).boxed());
            }
        }
        for plan in &plan.replayers {
            spawn("replayer", replayer::pop(shared.clone(), plan.clone()).boxed());
            spawn("mover", replayer::rewind(shared.clone(), plan.clone()).boxed());
        }
        for plan in plan.publishers.iter().cloned() {
            if plan.by_stream {
                spawn("stream-publisher", stream_publisher::run(shared.clone(), plan).boxed());
            } else {
                spawn("publisher", publisher::run(shared.clone(), plan).boxed());
            }
        }
        for plan in &plan.producers {
            spawn("producer", producer::run(shared.clone(), plan.clone()).boxed());
        }
        spawn("letters", dead_letters::run(shared.clone()).boxed());
        for datacenter in 0..datacenters.len() {
            spawn("brief-publisher", ephemeral::publish(shared.clone(), datacenter).boxed());
            spawn("brief-reader", ephemeral::read(shared.clone(), datacenter).boxed());
            spawn("reader", reader::run(shared.clone(), datacenter).boxed());
        }
        let access = AccessLoad::start(&shared, cluster, &mut tasks);
        Self { shared, access, tasks: Cell::new(tasks) }
    }

    /// Grants and revokes permissions once more, and waits until every datacenter has applied both changes. All nodes
    /// must have recovered.
    pub async fn finish_access(&self) {
        self.access.finish().await;
    }

    /// Stops all clients.
    pub fn stop(&self) {
        self.tasks.take();
    }

    /// Stops new pushes. Pushes in flight run to completion.
    pub fn stop_pushing(&self) {
        self.shared.pushing.store(false, Ordering::Relaxed);
    }

    /// Resumes pushing after [`Load::stop_pushing`].
    pub fn resume_pushing(&self) {
        self.shared.pushing.store(true, Ordering::Relaxed);
    }

    /// Reads every topic in every datacenter from ID 1 to the highest observed ID, then resolves a sample of
    /// receipts.
    ///
    /// Repeats the reads while higher IDs appear, because unacknowledged messages may still be ordered.
    pub async fn read_everything(&self, timeout: Duration) {
        let shared = &self.shared;
        for _ in 0..PASSES_MAX {
            let now = shared.oracle.now();
            shared.oracle.with(|record| record.final_reads_from = now);
            let highest: Vec<u64> = (0..shared.plan.topics).map(|topic| self.highest(topic)).collect();
            for datacenter in shared.current_datacenters() {
                for (topic, highest) in highest.iter().enumerate() {
                    let rows = self.read(datacenter, topic, *highest, timeout).await;
                    shared.oracle.with(|record| record.final_reads.insert((datacenter, topic), rows));
                }
            }
            if highest.iter().enumerate().all(|(topic, highest)| self.highest(topic) == *highest) {
                break;
            }
        }
        self.resolve_receipts().await;
    }

    /// Returns the highest ID of `topic` observed so far.
    fn highest(&self, topic: usize) -> u64 {
        self.shared.oracle.with(|record| {
            let ids = record.sightings.keys().filter(|name| name.topic == topic).map(|name| name.id);
            ids.max().unwrap_or_default()
        })
    }

    /// Reads a topic in one datacenter up to ID `highest`, retrying until `timeout` has passed.
    async fn read(
        &self,
        datacenter: usize,
        topic: usize,
        highest: u64,
        timeout: Duration,
    ) -> Vec<(u64, MessageNumber)> {
        let client = &self.shared.clients[datacenter][datacenter];
        let (mut rows, mut from) = (Vec::new(), 1);
        let deadline = Instant::now() + timeout;
        while from <= highest && Instant::now() < deadline {
            let request =
                ReadRequest { topic: self.shared.plan.topic(topic), from, ..ReadRequest::default() };
            let Ok(response) = client.call(pop_service::READ, &request).await else {
                sleep(ERROR_BACKOFF).await;
                continue;
            };
            for received in &response.messages {
                self.shared.oracle.record_received(topic, received, "the last read");
                while !large::fetch_and_verify(&self.shared, datacenter, topic, received).await
                    && Instant::now() < deadline
                {
                    sleep(ERROR_BACKOFF).await;
                }
                let message = MessageNumber::of_received(received);
                message.into_iter().for_each(|message| rows.push((received.message_id, message)));
            }
            if response.messages.is_empty() {
                sleep(ERROR_BACKOFF).await;
            }
            from = response.next.max(from);
        }
        rows.retain(|(id, _)| *id <= highest);
        rows
    }

    async fn resolve_receipts(&self) {
        let shared = &self.shared;
        let receipts: Vec<(MessageNumber, GetReceiptRequest)> = shared.oracle.with(|record| {
            let receipt = |(message, push): (MessageNumber, &crate::oracle::PushAttempt)| match &push.outcome
            {
                PushOutcome::Acked(acked) if !acked.receipt.is_empty() => Some((
                    message,
                    GetReceiptRequest {
                        receipt: acked.receipt.clone(),
                        offset: acked.receipt_offset,
                        local_only: false,
                    },
                )),
                _ => None,
            };
            record.messages().filter_map(receipt).collect()
        });
        let random = shared.random("receipts");
        let datacenters = shared.current_datacenters();
        let mut sampled = BTreeSet::new();
        for _ in 0..RECEIPTS {
            let Some((message, request)) =
                random.pick(&receipts).filter(|(message, _)| sampled.insert(*message))
            else {
                continue;
            };
            let datacenter = datacenters[crate::plan::index(&random, datacenters.len())];
            if let Ok(response) =
                shared.clients[datacenter][datacenter].call(push_service::GET_RECEIPT, request).await
                && response.state() != ReceiptState::Unspecified
            {
                let topic = shared.oracle.with(|record| record.push(*message).map_or(0, |push| push.topic));
                let archived_below = shared.oracle.archived_below(&shared.plan.topic(topic));
                let (state, id) = (response.state(), response.message_id);
                let receipt = ResolvedReceipt { message: *message, state, id, datacenter, archived_below };
                shared.oracle.with(|record| record.receipts.push(receipt));
            }
        }
    }
}

/// Reads by time at the end of a run, to show whether commit time has recovered from wrong clocks.
impl Load {
    /// Pushes a message, waits for `pause`, pushes another, and records where a read from the end of the pause starts.
    pub async fn read_by_time(&self, pause: Duration) {
        let until = Instant::now() + TIME_READ_TIMEOUT;
        let mut read = self.try_read_by_time(pause).await;
        while read.is_err() && Instant::now() < until {
            sleep(ERROR_BACKOFF).await;
            read = self.try_read_by_time(pause).await;
        }
        self.shared.oracle.with(|record| record.time_read = Some(read.map_err(|error| error.to_string())));
    }

    async fn try_read_by_time(&self, pause: Duration) -> Result<TimeRead, Status> {
        let client = &self.shared.clients[0][0];
        client.push(TIME_READ_TOPIC, "before", AckLevel::Ordered, PUSH_TIMEOUT).await?;
        sleep(pause).await;
        let now_ms = EPOCH_MS + u64::try_from(self.shared.oracle.now().as_millis()).unwrap_or(0);
        let expected =
            client.push(TIME_READ_TOPIC, "after", AckLevel::Ordered, PUSH_TIMEOUT).await?.message_id;
        let request = ReadRequest {
            topic: TIME_READ_TOPIC.to_owned(),
            from_time: Some(timestamp::from_ms(now_ms)),
            wait: PUSH_TIMEOUT.try_into().ok(),
            ..ReadRequest::default()
        };
        let response = client.call(pop_service::READ, &request).await?;
        Ok(TimeRead { expected, found: response.messages.first().map(|first| first.message_id) })
    }
}
