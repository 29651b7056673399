//! In-memory calls between nodes of one datacenter that share an OS process, bypassing HTTP/2 and the
//! loopback interface.
//!
//! Callers see the same behavior as over gRPC. A handler runs in its own node's process and ends when its
//! caller or its node does. A node that has stopped is `UNAVAILABLE`.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use trunkline_ports::{CallContext, CallOptions, Handler, Peer, Process, RawStream, Transport};
use trunkline_types::DatacenterName;
use trunkline_types::limits::{
    DEADLINE_DEFAULT, DEADLINE_MAX, FRAME_BYTES_MAX, OVERLOAD_RETRY, STREAM_QUEUE_MAX,
    STREAMS_PER_CONNECTION_MAX,
};
use trunkline_wire::{Status, status};

use crate::elsewhere::elsewhere;
use crate::hosting::{FAR_AWAY, Responses, Routes, too_large, too_late};

const SLOTS: u32 = STREAMS_PER_CONNECTION_MAX;

type Known = Arc<RwLock<BTreeMap<Arc<str>, Neighbor>>>;

/// The nodes of this OS process that can be called in memory, by the address of their internal listener.
/// Clones share the registry.
#[derive(Clone, Debug, Default)]
pub struct Neighbors(Known);

#[derive(Clone, Debug)]
struct Neighbor {
    datacenter: DatacenterName,
    routes: Routes,
    process: Process,
    /// One permit for each call or stream that may be in flight.
    slots: Arc<Semaphore>,
}

/// Keeps a node reachable through [`InProcessTransport`] until it is dropped.
#[derive(Debug)]
pub struct Joined {
    known: Known,
    address: Arc<str>,
    slots: Arc<Semaphore>,
}

impl Neighbors {
    /// Registers a node under `address`. Calls to `routes` run as tasks of `process`.
    pub fn join(
        &self,
        datacenter: DatacenterName,
        address: &str,
        routes: Routes,
        process: Process,
    ) -> Joined {
        let (address, slots) = (Arc::from(address), Arc::new(Semaphore::new(SLOTS as usize)));
        let neighbor = Neighbor { datacenter, routes, process, slots: slots.clone() };
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(Arc::clone(&address), neighbor);
        Joined { known: self.0.clone(), address, slots }
    }

    /// Returns the transport for a node in `datacenter`. It calls the registered nodes of that datacenter in
    /// memory, and uses `fallback` for all others.
    pub fn transport(&self, datacenter: DatacenterName, far: impl Transport) -> impl Transport {
        Near { neighbors: self.clone(), datacenter, far }
    }

    fn find(&self, datacenter: &DatacenterName, address: &str) -> Option<Neighbor> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known.get(address).filter(|neighbor| neighbor.datacenter == *datacenter).cloned()
    }
}

impl Joined {
    /// Stops accepting calls, and waits until `deadline` for those in flight.
    pub async fn leave(self, deadline: Instant) {
        let slots = self.slots.clone();
        drop(self);
        let _ = timeout_at(deadline, slots.acquire_many(SLOTS)).await;
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        // Another node may have registered the same address in the meantime.
        if known.get(&self.address).is_some_and(|there| Arc::ptr_eq(&there.slots, &self.slots)) {
            known.remove(&self.address);
        }
    }
}

struct Near<T> {
    neighbors: Neighbors,
    datacenter: DatacenterName,
    far: T,
}

impl<T: Transport> Transport for Near<T> {
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: Bytes,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        match self.neighbors.find(&self.datacenter, &to.address) {
            Some(neighbor) => Box::pin(neighbor.call(path, request, options)),
            None => self.far.call(to, path, request, options),
        }
    }

    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        match self.neighbors.find(&self.datacenter, &to.address) {
            Some(neighbor) => Box::pin(std::future::ready(neighbor.open(path, options))),
            None => self.far.open(to, path, options),
        }
    }
}

impl Neighbor {
    fn slot(&self) -> Result<OwnedSemaphorePermit, Status> {
        let slot = self.slots.clone().try_acquire_owned();
        slot.map_err(|_| status::overloaded("too many calls to this node are in flight", OVERLOAD_RETRY))
    }

    async fn call(self, path: &'static str, request: Bytes, options: CallOptions) -> Result<Bytes, Status> {
        let now = Instant::now();
        let deadline = options.deadline.unwrap_or(now + DEADLINE_DEFAULT).min(now + DEADLINE_MAX);
        if deadline <= now {
            return Err(too_late());
        }
        let _slot = self.slot()?;
        let Handler::Unary(handler) = self.routes.find(path)? else { return Err(of_another_kind(path)) };
        let context = CallContext { deadline, trace: options.trace, meter: None };
        let answer = elsewhere(handler(context, fitting(request)?), self.process);
        timeout_at(deadline, answer).await.unwrap_or_else(|_| Err(too_late())).and_then(fitting)
    }

    fn open(self, path: &'static str, options: CallOptions) -> Result<RawStream, Status> {
        let slot = self.slot()?;
        let Handler::Streaming(handler) = self.routes.find(path)? else { return Err(of_another_kind(path)) };
        let deadline = options.deadline.unwrap_or_else(|| Instant::now() + FAR_AWAY);
        let context = CallContext { deadline, trace: options.trace, meter: None };
        let (sender, requests) = mpsc::channel(STREAM_QUEUE_MAX);
        let requests = ReceiverStream::new(requests).map(fitting).boxed();
        let handled = |responder| -> BoxFuture<'static, _> {
            let handled = handler(context, requests, responder);
            Box::pin(async move {
                let _slot = slot;
                handled.await
            })
        };
        let responses = Responses::of(handled, options.deadline, STREAM_QUEUE_MAX, &self.process);
        Ok(RawStream { sender, receiver: responses.map(|frame| frame.and_then(fitting)).boxed() })
    }
}

/// Enforces the same size limit as gRPC.
fn fitting(frame: Bytes) -> Result<Bytes, Status> {
    if frame.len() <= FRAME_BYTES_MAX { Ok(frame) } else { Err(Status::out_of_range(too_large())) }
}

fn of_another_kind(path: &str) -> Status {
    Status::internal(format!("{path} is a unary method called as a stream, or the reverse"))
}
