//! In-memory calls between nodes of one datacenter that share an OS process, bypassing HTTP/2 and the
//! loopback interface.
//!
//! A message that its sender [gives up](trunkline_rpc::Sender::send_owned) is moved. Any other is encoded, but its payloads
//! are [shared](trunkline_rpc::raw_message) and not copied.
//!
//! Callers see the same behavior as over gRPC. A handler runs in its own node's process and ends when its
//! caller or its node does. A node that has stopped is `UNAVAILABLE`.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use trunkline_api::Status;
use trunkline_api::status::{self, deadline_exceeded};
use trunkline_rpc::{
    CallContext, CallOptions, Caller, Handler, Peer, Process, RawMessage, RawStream, Transport,
};
use trunkline_types::DatacenterName;
use trunkline_types::limits::{
    DEADLINE_DEFAULT, DEADLINE_MAX, FRAME_BYTES_MAX, OVERLOAD_RETRY, STREAM_QUEUE_MAX,
    STREAMS_PER_CONNECTION_MAX,
};

use crate::bounds::{NO_DEADLINE_TIMEOUT, too_large};
use crate::handler_task::run_in_process;
use crate::response_stream::ResponseStream;
use crate::routes::Routes;

const SLOTS: u32 = STREAMS_PER_CONNECTION_MAX;

type NodeRegistry = Arc<RwLock<BTreeMap<Arc<str>, LocalNode>>>;

/// A registry of the nodes that run in this OS process, so that they can call each other in memory instead of over
/// TCP. Nodes are looked up by the address of their internal listener. Clones share the registry.
#[derive(Clone, Debug, Default)]
pub struct InProcessTransport(NodeRegistry);

#[derive(Clone, Debug)]
struct LocalNode {
    datacenter: DatacenterName,
    routes: Routes,
    process: Process,
    /// One permit for each call or stream that may be in flight.
    slots: Arc<Semaphore>,
}

/// A guard for a node's entry in [`InProcessTransport`]. Dropping it removes the entry, so that the node can no
/// longer be called in memory.
#[derive(Debug)]
pub struct InProcessRegistration {
    registry: NodeRegistry,
    address: Arc<str>,
    slots: Arc<Semaphore>,
}

impl InProcessTransport {
    /// Registers a node under `address`, so that other nodes of `datacenter` in this OS process can call it in
    /// memory. The node stays registered until the returned guard is dropped.
    ///
    /// `routes` holds the node's gRPC methods. `process` is the node's handle for spawning tasks, and is used to
    /// run each incoming call as a task.
    pub fn join(
        &self,
        datacenter: DatacenterName,
        address: &str,
        routes: Routes,
        process: Process,
    ) -> InProcessRegistration {
        let (address, slots) = (Arc::from(address), Arc::new(Semaphore::new(SLOTS as usize)));
        let node = LocalNode { datacenter, routes, process, slots: slots.clone() };
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(Arc::clone(&address), node);
        InProcessRegistration { registry: self.0.clone(), address, slots }
    }

    /// Returns the transport for a node in `datacenter`. It calls the registered nodes of that datacenter in
    /// memory, and uses `fallback` for all others.
    pub fn transport(&self, datacenter: DatacenterName, fallback: impl Transport) -> impl Transport {
        LocalFirstTransport { local: self.clone(), datacenter, fallback }
    }

    fn find(&self, datacenter: &DatacenterName, address: &str) -> Option<LocalNode> {
        let registry = self.0.read().unwrap_or_else(PoisonError::into_inner);
        registry.get(address).filter(|node| node.datacenter == *datacenter).cloned()
    }
}

impl InProcessRegistration {
    /// Unregisters the node, so that it receives no more in-memory calls. Then waits for the calls in flight to
    /// finish, at most until `deadline`.
    pub async fn leave(self, deadline: Instant) {
        let slots = self.slots.clone();
        drop(self);
        let _ = timeout_at(deadline, slots.acquire_many(SLOTS)).await;
    }
}

impl Drop for InProcessRegistration {
    fn drop(&mut self) {
        let mut registry = self.registry.write().unwrap_or_else(PoisonError::into_inner);
        // Another node may have registered the same address in the meantime.
        if registry.get(&self.address).is_some_and(|node| Arc::ptr_eq(&node.slots, &self.slots)) {
            registry.remove(&self.address);
        }
    }
}

struct LocalFirstTransport<T> {
    local: InProcessTransport,
    datacenter: DatacenterName,
    fallback: T,
}

impl<T: Transport> Transport for LocalFirstTransport<T> {
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>> {
        match self.local.find(&self.datacenter, &to.address) {
            Some(node) => Box::pin(node.call(path, request, options)),
            None => self.fallback.call(to, path, request, options),
        }
    }

    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        match self.local.find(&self.datacenter, &to.address) {
            Some(node) => Box::pin(std::future::ready(node.open(path, options))),
            None => self.fallback.open(to, path, options),
        }
    }
}

impl LocalNode {
    fn slot(&self) -> Result<OwnedSemaphorePermit, Status> {
        let slot = self.slots.clone().try_acquire_owned();
        slot.map_err(|_| status::overloaded("too many calls to this node are in flight", OVERLOAD_RETRY))
    }

    async fn call(
        self,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> Result<RawMessage, Status> {
        let now = Instant::now();
        let deadline = options.deadline.unwrap_or(now + DEADLINE_DEFAULT).min(now + DEADLINE_MAX);
        if deadline <= now {
            return Err(deadline_exceeded());
        }
        let _slot = self.slot()?;
        let Handler::Unary(handler) = self.routes.find(path)?.handler.clone() else {
            return Err(wrong_method_kind(path));
        };
        let context = CallContext { deadline, trace: options.trace, meter: None, caller: local_caller() };
        let response = run_in_process(handler(context, check_size(request)?), self.process);
        timeout_at(deadline, response).await.unwrap_or_else(|_| Err(deadline_exceeded())).and_then(check_size)
    }

    fn open(self, path: &'static str, options: CallOptions) -> Result<RawStream, Status> {
        let slot = self.slot()?;
        let Handler::Streaming(handler) = self.routes.find(path)?.handler.clone() else {
            return Err(wrong_method_kind(path));
        };
        let deadline = options.deadline.unwrap_or_else(|| Instant::now() + NO_DEADLINE_TIMEOUT);
        let context = CallContext { deadline, trace: options.trace, meter: None, caller: local_caller() };
        let (sender, requests) = mpsc::channel(STREAM_QUEUE_MAX);
        let requests = ReceiverStream::new(requests).map(check_size).boxed();
        let handled = |responder| -> BoxFuture<'static, _> {
            let handled = handler(context, requests, responder);
            Box::pin(async move {
                let _slot = slot;
                handled.await
            })
        };
        let responses = ResponseStream::spawn(handled, options.deadline, STREAM_QUEUE_MAX, &self.process);
        let receiver = responses.map(|frame| frame.and_then(check_size)).boxed();
        Ok(RawStream { sender, receiver, is_in_process: true })
    }
}

fn local_caller() -> Caller {
    Caller { is_in_process: true, ..Caller::UNRESTRICTED }
}

/// Enforces the same size limit as gRPC.
fn check_size(frame: RawMessage) -> Result<RawMessage, Status> {
    if frame.len() <= FRAME_BYTES_MAX {
        Ok(frame)
    } else {
        Err(Status::out_of_range(too_large(FRAME_BYTES_MAX)))
    }
}

fn wrong_method_kind(path: &str) -> Status {
    Status::internal(format!("{path} is a unary method called as a stream, or the reverse"))
}
