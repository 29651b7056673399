//! An open loop of pushes and pops: calls start at a given rate, however slowly the cluster responds.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, interval, sleep};
use trunkline_api::v1::{AckLevel, Message, PopRequest, PushRequest, pop_service, push_service};
use trunkline_api::{Status, status};
use trunkline_rpc::Process;
use trunkline_testkit::{Client, Random};
use trunkline_types::MutexExt as _;

use crate::cluster::Cluster;

pub(super) const PAYLOAD_BYTES: usize = 5_000;
/// Without principals, each topic is a tenant.
const TOPICS: usize = 12;
/// The number of the topic that gets one push per second at any load.
pub(super) const SMALL_TENANT: usize = TOPICS;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of different payloads, which is too large for a batch to compress.
const PAYLOADS: usize = 256;

/// One push of one message.
pub(super) struct Push {
    pub(super) topic: usize,
    pub(super) sent_at: Instant,
    /// The duration of the call if it succeeded. `None` while it is in flight.
    pub(super) result: Option<Result<Duration, Status>>,
    /// When the last of the topic's subscriptions received the message.
    pub(super) delivered_at: Option<Instant>,
    receivers: BTreeSet<usize>,
}

/// All that the clients have observed.
#[derive(Default)]
pub(super) struct Record {
    pub(super) pushes: Vec<Push>,
    pub(super) pop_errors: Vec<Status>,
    /// Number of deliveries, without repeated ones.
    deliveries: usize,
    /// Number of turns that the subscriptions have had.
    turns: usize,
}

struct Subscription {
    client: Client,
    /// The next request, with the tokens to acknowledge. Locked while a pop is in flight.
    request: Arc<tokio::sync::Mutex<PopRequest>>,
}

/// The producers and consumers of all datacenters. Clones share the record.
#[derive(Clone)]
pub(super) struct Traffic {
    process: Process,
    random: Random,
    producers: Vec<Client>,
    subscriptions: Arc<[Subscription]>,
    noise: Bytes,
    record: Arc<Mutex<Record>>,
}

fn topic_name(number: usize) -> String {
    format!("topic-{number}")
}

impl Traffic {
    /// Creates the topics. Each gets `consumers` subscriptions in the datacenter of each client.
    pub(super) async fn new(
        cluster: &Cluster,
        random: Random,
        clients: Vec<Client>,
        consumers: usize,
    ) -> Self {
        let of_topic = async |topic: String| {
            clients[0].create_topic(&topic).await.expect("there is no load");
            let mut subscriptions = Vec::new();
            for (number, client) in clients.iter().cycle().take(consumers * clients.len()).enumerate() {
                let (topic, consumer) = (topic.clone(), format!("consumer-{number}"));
                client.subscribe(&topic, &consumer).await.expect("there is no load");
                let client_id = "client".to_owned();
                let request =
                    PopRequest { topic, consumer, client_id, max_messages: 100, ..Default::default() };
                subscriptions
                    .push(Subscription { client: client.clone(), request: Arc::new(request.into()) });
            }
            subscriptions
        };
        let subscriptions = join_all((0..=SMALL_TENANT).map(topic_name).map(of_topic)).await;
        Self {
            process: cluster.clients().process(),
            subscriptions: subscriptions.into_iter().flatten().collect(),
            noise: (0..PAYLOADS * PAYLOAD_BYTES / 8).flat_map(|_| random.bits().to_le_bytes()).collect(),
            record: Arc::default(),
            random,
            producers: clients,
        }
    }

    /// Sends all later pushes to `datacenter`.
    pub(super) fn push_only_in(&mut self, datacenter: &str) {
        self.producers.retain(|client| client.name() == datacenter);
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.locked()
    }

    /// Returns the number of messages that an average subscription of every topic has received, in total.
    pub(super) fn delivered(&self) -> usize {
        self.record().deliveries / self.subscriptions_per_topic()
    }

    fn subscriptions_per_topic(&self) -> usize {
        self.subscriptions.len() / (TOPICS + 1)
    }

    /// Starts `pushes` and `pops` per second for `duration`. A subscription with a pop in flight misses its turn.
    pub(super) async fn offer(&self, pushes: u32, pops: u32, duration: Duration) {
        let any = |end: usize| usize::try_from(self.random.below(end as u64)).expect("it is below a usize");
        let any_producer = || self.producers[any(self.producers.len())].clone();
        tokio::select! {
            biased;
            () = sleep(duration) => {}
            () = at_rate(pushes, || self.push(any_producer(), any(TOPICS))) => {}
            () = at_rate(1, || self.push(self.producers[0].clone(), SMALL_TENANT)) => {}
            () = at_rate(pops, || self.pop()) => {}
        }
    }

    /// Starts a push whose payload begins with its index in the record.
    fn push(&self, client: Client, topic: usize) {
        let (sent_at, traffic, mut record) = (Instant::now(), self.clone(), self.record());
        let index = record.pushes.len();
        record.pushes.push(Push {
            topic,
            sent_at,
            result: None,
            delivered_at: None,
            receivers: BTreeSet::new(),
        });
        let noise = &self.noise[index % PAYLOADS * PAYLOAD_BYTES..][size_of::<usize>()..PAYLOAD_BYTES];
        let message =
            Message { payload: [&index.to_le_bytes()[..], noise].concat().into(), ..Default::default() };
        let (topic, messages, ack_level) = (topic_name(topic), vec![message], AckLevel::Local.into());
        let request = PushRequest { topic, messages, ack_level, ..Default::default() };
        self.process.spawn("push", async move {
            let response = client.call_with_timeout(CALL_TIMEOUT, push_service::PUSH, &request).await;
            let result = response.and_then(|response| match &response.results[0].error {
                Some(error) => Err(status::from_message(error)),
                None => Ok(sent_at.elapsed()),
            });
            traffic.record().pushes[index].result = Some(result);
        });
    }

    /// Starts a pop of the next subscription.
    fn pop(&self) {
        let number = self.record().turns % self.subscriptions.len();
        self.record().turns += 1;
        let Ok(mut request) = self.subscriptions[number].request.clone().try_lock_owned() else { return };
        let traffic = self.clone();
        self.process.spawn("pop", async move {
            let client = &traffic.subscriptions[number].client;
            let deliveries = match client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &*request).await {
                Ok(response) => response.deliveries,
                Err(error) => return traffic.record().pop_errors.push(error),
            };
            request.ack_tokens = deliveries.iter().map(|delivery| delivery.token.clone()).collect();
            let mut record = traffic.record();
            for message in deliveries.into_iter().filter_map(|delivery| delivery.message?.message) {
                let index = usize::from_le_bytes(*message.payload.first_chunk().expect("as it was pushed"));
                let push = &mut record.pushes[index];
                if push.receivers.insert(number) {
                    let is_last = push.receivers.len() == traffic.subscriptions_per_topic();
                    push.delivered_at = is_last.then(Instant::now);
                    record.deliveries += 1;
                }
            }
        });
    }
}

/// Calls `start` at even intervals, `per_second` times per second. Never returns.
async fn at_rate(per_second: u32, mut start: impl FnMut()) {
    let Some(period) = Duration::from_secs(1).checked_div(per_second) else {
        return std::future::pending().await;
    };
    let mut ticks = interval(period);
    loop {
        ticks.tick().await;
        start();
    }
}
