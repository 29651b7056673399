//! A proxy between clients and a cluster that injects delays and guarantee violations, to test that the probe
//! detects them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trunkline_ports::router::CallContext;
use trunkline_ports::{Class, Network, Peer, Router};
use trunkline_runtime::OsProcess;
use trunkline_testkit::Client;
use trunkline_transport::{Bound, Door, GrpcTransport, Listener, Routes};
use trunkline_wire::method::Unary;
use trunkline_wire::status::not_stored;
use trunkline_wire::v1::{
    AckLevel, GetReceiptRequest, GetReceiptResponse, PopRequest, PopResponse, PushRequest, PushResponse,
    PushResult, ReadRequest, ReadResponse, ReceiptState, ReceivedMessage, pop_service, push_service,
    topic_service,
};
use trunkline_wire::{Message, Status};

/// The receipt that the proxy returns for a dropped message.
const LOST: &str = "lost";
/// An offset that lies in the padding of a probe's payload.
const FLIPPED: usize = 40;

/// A fault that the proxy can inject. Faults that affect a single message fire once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trouble {
    /// Delays reads at sea by 1.2 s.
    SlowLink,
    /// Delays LOCAL pushes at nyc by 600 ms.
    SlowStore,
    /// Rejects LOCAL pushes at nyc.
    Refuses,
    /// Acknowledges a message and drops it.
    Loses,
    /// Pushes a message twice.
    Doubles,
    /// Swaps two messages in a read at sea.
    Swaps,
    /// Flips a bit of a message in a read at sea.
    Flips,
    /// Delivers a message again after it was acknowledged.
    GoesBack,
}

/// One fault-injecting proxy per datacenter. The proxies run until this value is dropped.
#[derive(Debug)]
pub struct Meddler {
    troubles: Arc<Mutex<BTreeSet<Trouble>>>,
    /// The proxies' addresses, in the format of `TRUNKLINE_ENDPOINTS`.
    pub endpoints: String,
    _listeners: Vec<Listener>,
}

impl Meddler {
    /// Starts a proxy in front of the datacenter of each client.
    ///
    /// # Panics
    /// Panics if no port is available.
    pub async fn start(clients: &[Client]) -> Self {
        let process = OsProcess::new(|why| panic!("the fault proxy stopped: {why}")).process();
        let troubles: Arc<Mutex<BTreeSet<Trouble>>> = Arc::default();
        let (mut endpoints, mut listeners) = (Vec::new(), Vec::new());
        for client in clients {
            let way = Way {
                network: Network::new(GrpcTransport::new(process.clone(), client.name().into(), None)),
                to: Peer::new(client.address(), Class::Calls),
                datacenter: client.name().to_owned(),
                troubles: troubles.clone(),
                popped: Mutex::default(),
            };
            let routes = Routes::default();
            routes.replace(router(&Arc::new(way)));
            let bound = Bound::to("127.0.0.1:0").await.expect("a port");
            endpoints.push(format!("{}={}", client.name(), bound.address().expect("it is bound")));
            let ready = Arc::new(|| true);
            listeners.push(Listener::serve(bound, Door::Internal, routes, ready, &process));
        }
        Self { troubles, endpoints: endpoints.join(","), _listeners: listeners }
    }

    /// Activates `fault`.
    pub fn begin(&self, trouble: Trouble) {
        self.troubles.lock().unwrap_or_else(PoisonError::into_inner).insert(trouble);
    }

    /// Deactivates `fault`.
    pub fn end(&self, trouble: Trouble) {
        self.troubles.lock().unwrap_or_else(PoisonError::into_inner).remove(&trouble);
    }
}

/// The proxy for one datacenter.
struct Way {
    network: Network,
    to: Peer,
    datacenter: String,
    troubles: Arc<Mutex<BTreeSet<Trouble>>>,
    /// The last popped message, by topic and consumer.
    popped: Mutex<BTreeMap<(String, String), ReceivedMessage>>,
}

fn router(way: &Arc<Way>) -> Router {
    let [push, receipt, read, pop] = std::array::from_fn(|_| way.clone());
    let mut router = Router::new()
        .unary(push_service::PUSH, move |context, request| {
            let way = push.clone();
            async move { way.push(&context, request).await }
        })
        .unary(push_service::GET_RECEIPT, move |context, request| {
            let way = receipt.clone();
            async move { way.receipt(&context, &request).await }
        })
        .unary(pop_service::READ, move |context, request| {
            let way = read.clone();
            async move { way.read(&context, request).await }
        })
        .unary(pop_service::POP, move |context, request| {
            let way = pop.clone();
            async move { way.pop(&context, request).await }
        });
    router = forward(router, way, pop_service::ACK);
    router = forward(router, way, pop_service::SUBSCRIBE);
    router = forward(router, way, pop_service::DELETE_SUBSCRIPTION);
    router = forward(router, way, pop_service::LIST_SUBSCRIPTIONS);
    router = forward(router, way, topic_service::CREATE_TOPIC);
    router = forward(router, way, topic_service::UPDATE_TOPIC);
    router = forward(router, way, topic_service::GET_TOPIC);
    forward(router, way, topic_service::LIST_TOPICS)
}

/// Delays a proxied call. Tests must not use this to wait for a condition.
async fn late(by: Duration) {
    sleep_until(Instant::now() + by).await;
}

fn forward<Q, A>(router: Router, way: &Arc<Way>, method: Unary<Q, A>) -> Router
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
{
    let way = way.clone();
    router.unary(method, move |context, request| {
        let way = way.clone();
        async move { way.call(&context, method, &request).await }
    })
}

impl Way {
    async fn call<Q: Message, A: Message + Default>(
        &self,
        context: &CallContext,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        self.network.call(&self.to, method, request, context.onward()).await
    }

    fn is_at(&self, datacenter: &str, trouble: Trouble) -> bool {
        let troubles = self.troubles.lock().unwrap_or_else(PoisonError::into_inner);
        self.datacenter == datacenter && troubles.contains(&trouble)
    }

    /// Like `is_active`, but also deactivates the fault so that it fires once.
    fn takes(&self, datacenter: &str, trouble: Trouble) -> bool {
        let mut troubles = self.troubles.lock().unwrap_or_else(PoisonError::into_inner);
        self.datacenter == datacenter && troubles.remove(&trouble)
    }

    async fn push(&self, context: &CallContext, request: PushRequest) -> Result<PushResponse, Status> {
        if request.ack_level() == AckLevel::Local {
            if self.is_at("nyc", Trouble::Refuses) {
                return Err(not_stored(&Status::resource_exhausted("nyc takes nothing")));
            }
            if self.is_at("nyc", Trouble::SlowStore) {
                late(Duration::from_millis(600)).await;
            }
            if self.takes("nyc", Trouble::Loses) {
                let reached = AckLevel::Local.into();
                let lost = PushResult { receipt: LOST.to_owned(), reached, ..PushResult::default() };
                return Ok(PushResponse { results: vec![lost; request.messages.len()] });
            }
            if self.takes("nyc", Trouble::Doubles) {
                let mut again = request.clone();
                for message in &mut again.messages {
                    (message.producer_id, message.producer_sequence) = (bytes::Bytes::new(), 0);
                }
                self.call(context, push_service::PUSH, &again).await?;
            }
        }
        self.call(context, push_service::PUSH, &request).await
    }

    async fn receipt(
        &self,
        context: &CallContext,
        request: &GetReceiptRequest,
    ) -> Result<GetReceiptResponse, Status> {
        if request.receipt == LOST {
            let state = ReceiptState::NeverStored.into();
            return Ok(GetReceiptResponse { state, ..GetReceiptResponse::default() });
        }
        self.call(context, push_service::GET_RECEIPT, request).await
    }

    async fn read(&self, context: &CallContext, request: ReadRequest) -> Result<ReadResponse, Status> {
        let mut page: ReadResponse = self.call(context, pop_service::READ, &request).await?;
        if page.messages.is_empty() {
            return Ok(page);
        }
        if self.is_at("sea", Trouble::SlowLink) {
            late(Duration::from_millis(1_200)).await;
        }
        if self.takes("sea", Trouble::Swaps) {
            let next = ReadRequest { from: page.next, ..request };
            let more: ReadResponse = self.call(context, pop_service::READ, &next).await?;
            page.next = more.next;
            page.messages.extend(more.messages);
            if let [first, .., last] = &mut page.messages[..] {
                std::mem::swap(&mut first.message, &mut last.message);
            }
        }
        if self.takes("sea", Trouble::Flips)
            && let Some(message) = &mut page.messages[0].message
        {
            let mut payload = message.payload.to_vec();
            payload[FLIPPED] ^= 1;
            message.payload = payload.into();
        }
        Ok(page)
    }

    async fn pop(&self, context: &CallContext, request: PopRequest) -> Result<PopResponse, Status> {
        let mut answer: PopResponse = self.call(context, pop_service::POP, &request).await?;
        let Some(last) = answer.deliveries.last().cloned() else { return Ok(answer) };
        let Some(message) = last.message.clone() else { return Ok(answer) };
        let key = (request.topic, request.consumer);
        let before = self.popped.lock().unwrap_or_else(PoisonError::into_inner).insert(key, message);
        if let Some(before) = before
            && self.takes("nyc", Trouble::GoesBack)
        {
            let mut again = last;
            again.message = Some(before);
            answer.deliveries.insert(0, again);
        }
        Ok(answer)
    }
}
