//! A fake cluster of three datacenters that implements the public API correctly, apart from one injected
//! fault.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_api::Status;
use trunkline_api::status::{invalid, not_found, not_stored};
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{
    AckLevel, AckRequest, AckResponse, CreateTopicResponse, DeleteSubscriptionResponse, DeleteTopicResponse,
    Delivery, GetReceiptRequest, GetReceiptResponse, GetTopicResponse, ListTopicsResponse, Message,
    PopRequest, PopResponse, PushRequest, PushResponse, PushResult, ReadRequest, ReadResponse, ReceiptState,
    ReceivedMessage, SubscribeRequest, SubscribeResponse, Subscription, Topic, pop_service, push_service,
    topic_service,
};
use trunkline_rpc::Router;
use trunkline_testkit::{SimulatedNetwork, SimulatedProcess};

pub(super) const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
/// The replication delay over a slow link.
const DELAY_MAX: Duration = Duration::from_millis(1_200);
/// The receipt of the lost message.
const LOST: &str = "lost";

/// The fault to inject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// Messages from other datacenters become readable in sea after 1.2 s.
    SlowLink,
    /// A LOCAL push at nyc takes 600 ms.
    SlowStore,
    /// nyc rejects all LOCAL pushes.
    RejectsPushes,
    /// A message is acknowledged and not stored.
    LosesMessage,
    /// A message is stored twice.
    DuplicatesMessage,
    /// Two messages are swapped in sea.
    SwapsMessages,
    /// One payload byte is corrupted in sea.
    CorruptsByte,
    /// An acknowledgement is forgotten.
    ForgetsAck,
    /// The probe runs only a fifth of the time. The cluster itself is healthy.
    StarvesProbe,
    /// At most three topics can be created.
    TopicLimit,
}

#[derive(Debug, Default)]
struct State {
    topics: BTreeMap<String, Vec<StoredMessage>>,
    /// The last acknowledged ID, by topic and consumer.
    positions: BTreeMap<(String, String), u64>,
    fault: Fault,
    has_failed: bool,
}

#[derive(Clone, Debug)]
struct StoredMessage {
    message: Message,
    from: &'static str,
    at: Instant,
    /// The single-message fault that applies to this message.
    fault: Fault,
}

/// A handle to the fake cluster. Clones share its state.
#[derive(Clone, Debug)]
pub(super) struct FakeCluster {
    state: Arc<Mutex<State>>,
    changed: Arc<watch::Sender<()>>,
    _servers: Arc<Vec<SimulatedProcess>>,
}

impl FakeCluster {
    pub(super) fn start(network: &SimulatedNetwork, fault: Fault) -> Self {
        let servers = DATACENTERS.map(|name| network.process(&format!("{name}-server"), &name.into()));
        let cluster = Self {
            state: Arc::default(),
            changed: Arc::new(watch::Sender::new(())),
            _servers: Arc::new(servers.to_vec()),
        };
        cluster.inject(fault);
        for (name, server) in DATACENTERS.into_iter().zip(&servers) {
            network.listen(server, &Self::address(name), cluster.router(name));
        }
        cluster
    }

    /// Enables a fault from now on.
    pub(super) fn inject(&self, fault: Fault) {
        self.state().fault = fault;
    }

    pub(super) fn address(datacenter: &str) -> String {
        format!("{datacenter}-server:7001")
    }

    pub(super) fn topics(&self) -> Vec<String> {
        self.state().topics.keys().cloned().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Returns true once: the first time that `fault` is enabled and `applies` is true.
    fn trigger_once(&self, fault: Fault, applies: bool) -> bool {
        let mut state = self.state();
        let fails = state.fault == fault && applies && !state.has_failed;
        state.has_failed |= fails;
        fails
    }

    fn router(&self, at: &'static str) -> Router {
        self.topic_calls(at).merge(self.message_calls(at))
    }

    fn topic_calls(&self, at: &'static str) -> Router {
        let [create, get, list, delete] = std::array::from_fn(|_| self.clone());
        Router::new()
            .unary(topic_service::CREATE_TOPIC, move |_, request| {
                let fault = create.state().fault;
                let is_rejected = fault == Fault::TopicLimit && create.topics().len() >= 3;
                if !is_rejected {
                    create.state().topics.entry(request.topic.clone()).or_default();
                }
                async move {
                    let created =
                        CreateTopicResponse { topic: Some(topic(request.topic)), ..Default::default() };
                    if is_rejected {
                        Err(Status::resource_exhausted("there are enough"))
                    } else {
                        Ok(created)
                    }
                }
            })
            .unary(topic_service::GET_TOPIC, move |_, request| {
                let (_, watermark, _) = get.readable(at, &request.topic, u64::MAX);
                async move {
                    Ok(GetTopicResponse {
                        topic: Some(topic(request.topic)),
                        watermark,
                        earliest: 1,
                        ..GetTopicResponse::default()
                    })
                }
            })
            .unary(topic_service::LIST_TOPICS, move |_, request| {
                let names = list.topics().into_iter().filter(|name| name.starts_with(&request.prefix));
                let topics = names.map(topic).collect();
                async move { Ok(ListTopicsResponse { topics, ..ListTopicsResponse::default() }) }
            })
            .unary(topic_service::DELETE_TOPIC, move |_, request| {
                delete.state().topics.remove(&request.topic);
                async move { Ok(DeleteTopicResponse { deleted: true }) }
            })
    }

    fn message_calls(&self, at: &'static str) -> Router {
        let [push, read, pop, ack, subscribe] = std::array::from_fn(|_| self.clone());
        Router::new()
            .unary(push_service::PUSH, move |_, request| {
                let cluster = push.clone();
                async move { cluster.push(at, request).await }
            })
            .unary(push_service::GET_RECEIPT, |_, request: GetReceiptRequest| async move {
                match request.receipt.as_str() {
                    "" => Err(invalid("receipt", "is not a receipt")),
                    LOST => Ok(receipt(ReceiptState::NeverStored)),
                    _ => Ok(receipt(ReceiptState::Pending)),
                }
            })
            .unary(pop_service::READ, move |_, request| {
                let cluster = read.clone();
                async move { Ok(cluster.read(at, request).await) }
            })
            .unary(pop_service::POP, move |_, request| {
                let cluster = pop.clone();
                async move { cluster.pop(at, request).await }
            })
            .unary(pop_service::ACK, move |_, request| {
                ack.ack(&request);
                async { Ok(AckResponse {}) }
            })
            .unary(pop_service::SUBSCRIBE, move |_, request| {
                let subscription = subscribe.subscribe(at, request);
                async { Ok(SubscribeResponse { subscription: Some(subscription), ..Default::default() }) }
            })
            .unary(pop_service::DELETE_SUBSCRIPTION, |_, _| async {
                Ok(DeleteSubscriptionResponse { deleted: true })
            })
    }

    async fn push(&self, at: &'static str, request: PushRequest) -> Result<PushResponse, Status> {
        let level = request.ack_level();
        let fault = if at == "nyc" && level == AckLevel::Local { self.state().fault } else { Fault::None };
        sleep(Duration::from_millis(if fault == Fault::SlowStore { 600 } else { 1 })).await;
        if fault == Fault::RejectsPushes {
            return Err(not_stored(&Status::resource_exhausted("nyc takes nothing")));
        }
        let mut results = Vec::new();
        for message in request.messages {
            let loses = self.trigger_once(Fault::LosesMessage, level == AckLevel::Local);
            let doubles = self.trigger_once(Fault::DuplicatesMessage, level == AckLevel::Local);
            let copies = if loses { 0 } else { 1 + usize::from(doubles) };
            // Choose the first push of a round, because another message follows it soon.
            let message_fault = [Fault::SwapsMessages, Fault::CorruptsByte]
                .into_iter()
                .find(|fault| self.trigger_once(*fault, at == "nyc"));
            let stored = StoredMessage {
                message,
                from: at,
                at: Instant::now(),
                fault: message_fault.unwrap_or_default(),
            };
            let mut state = self.state();
            let log = state.topics.entry(request.topic.clone()).or_default();
            log.extend(std::iter::repeat_n(stored, copies));
            let is_ordered = matches!(level, AckLevel::Ordered | AckLevel::Everywhere);
            results.push(PushResult {
                receipt: if loses { LOST.to_owned() } else { "stored".to_owned() },
                message_id: if is_ordered { log.len() as u64 } else { 0 },
                reached: level.into(),
                ..PushResult::default()
            });
        }
        self.changed.send_replace(());
        sleep(Duration::from_millis(if level == AckLevel::Everywhere { 150 } else { 4 })).await;
        Ok(PushResponse { results })
    }

    /// Returns the messages from ID `from` that are readable in datacenter `at`, the watermark, and the time
    /// at which the next stored message becomes readable.
    fn readable(&self, at: &str, topic: &str, from: u64) -> (Vec<ReceivedMessage>, u64, Option<Instant>) {
        let state = self.state();
        let log = state.topics.get(topic).map(Vec::as_slice).unwrap_or_default();
        let mut messages = Vec::new();
        let now = Instant::now();
        let everywhere = log.partition_point(|stored| stored.at + DELAY_MAX < now) as u64;
        for id in from.min(everywhere + 1)..=log.len() as u64 {
            let Some(stored) = log.get(log_index(log, at, id)) else {
                return (messages, id - 1, None);
            };
            let delay = match state.fault {
                _ if stored.from == at => Duration::from_millis(10),
                Fault::SlowLink if at == "sea" => DELAY_MAX,
                _ => Duration::from_millis(90),
            };
            let due = stored.at + delay;
            if due > now {
                return (messages, id - 1, Some(due));
            }
            if id >= from {
                let mut message = stored.message.clone();
                if stored.fault == Fault::CorruptsByte && at == "sea" {
                    let mut payload = message.payload.to_vec();
                    payload[30] ^= 1;
                    message.payload = payload.into();
                }
                messages.push(ReceivedMessage {
                    message_id: id,
                    message: Some(message),
                    ..ReceivedMessage::default()
                });
            }
        }
        (messages, log.len() as u64, None)
    }

    /// Like `readable`, but waits up to `wait` for a message.
    async fn wait_for_messages(
        &self,
        at: &str,
        topic: &str,
        from: u64,
        wait: Option<prost_types::Duration>,
    ) -> (Vec<ReceivedMessage>, u64) {
        let wait = wait.and_then(|wait| Duration::try_from(wait).ok()).unwrap_or_default();
        let until = Instant::now() + wait;
        let mut changed = self.changed.subscribe();
        loop {
            let (messages, watermark, due) = self.readable(at, topic, from);
            if !messages.is_empty() || Instant::now() >= until {
                return (messages, watermark);
            }
            tokio::select! {
                biased;
                _ = changed.changed() => {}
                () = sleep_until(due.map_or(until, |due| due.min(until))) => {}
            }
        }
    }

    async fn read(&self, at: &str, request: ReadRequest) -> ReadResponse {
        assert_eq!(request.partition, Some(0), "this read fails if the topic gets more partitions");
        let (messages, watermark) =
            self.wait_for_messages(at, &request.topic, request.from, request.wait).await;
        let next = request.from + messages.len() as u64;
        ReadResponse { messages, next, watermark, ..ReadResponse::default() }
    }

    async fn pop(&self, at: &str, request: PopRequest) -> Result<PopResponse, Status> {
        let key = (request.topic, request.consumer);
        let position = self.state().positions.get(&key).copied();
        let position = position.ok_or_else(|| not_found("there is no such subscription"))?;
        let (messages, _) = self.wait_for_messages(at, &key.0, position + 1, request.wait).await;
        let delivery = |message: ReceivedMessage| Delivery {
            token: message.message_id.to_be_bytes().to_vec().into(),
            message: Some(message),
            attempt: 1,
            ..Delivery::default()
        };
        let deliveries = messages.into_iter().take(request.max_messages as usize).map(delivery).collect();
        Ok(PopResponse { deliveries, ..PopResponse::default() })
    }

    fn ack(&self, request: &AckRequest) {
        let id = |token: &bytes::Bytes| u64::from_be_bytes(token[..].try_into().expect("one of ours"));
        let Some(last) = request.tokens.iter().map(id).max() else { return };
        // The fault applies only to a subscription that is popped again later.
        let forgets = self.trigger_once(Fault::ForgetsAck, !request.consumer.starts_with("moves-"));
        let key = (request.topic.clone(), request.consumer.clone());
        self.state().positions.insert(key, if forgets { last - 1 } else { last });
    }

    fn subscribe(&self, at: &str, request: SubscribeRequest) -> Subscription {
        let (_, watermark, _) = self.readable(at, &request.topic, u64::MAX);
        let start = request.options.and_then(|options| options.start?.at);
        let position = if let Some(At::MessageId(first)) = start { first - 1 } else { watermark };
        let mut state = self.state();
        let key = (request.topic.clone(), request.consumer.clone());
        let position = *state.positions.entry(key).or_insert(position);
        Subscription { topic: request.topic, consumer: request.consumer, position, ..Subscription::default() }
    }
}

/// Returns the index in `log` of the message that datacenter `at` serves for `id`.
fn log_index(log: &[StoredMessage], at: &str, id: u64) -> usize {
    let index = usize::try_from(id - 1).expect("few");
    let is_swapped = |index: usize| {
        at == "sea" && log.get(index).is_some_and(|stored| stored.fault == Fault::SwapsMessages)
    };
    match index {
        first if is_swapped(first) => first + 1,
        second if second > 0 && is_swapped(second - 1) => second - 1,
        other => other,
    }
}

fn topic(name: String) -> Topic {
    Topic { name, topic_id: 1, ..Topic::default() }
}

fn receipt(state: ReceiptState) -> GetReceiptResponse {
    GetReceiptResponse { state: state.into(), ..GetReceiptResponse::default() }
}
