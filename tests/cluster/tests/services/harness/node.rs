//! A running node, and the interception of the calls that it serves.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_api::admin_v1::NodeReport;
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::{Message, Status};
use trunkline_ports::{Identity, NodeContext};
use trunkline_rpc::Router;
use trunkline_test_cluster::cluster::RunningNode;
use trunkline_test_cluster::services::Started;
use trunkline_testkit::tamper::{Tamper, TamperStream, edit, intercept};
use trunkline_testkit::{PortHooks, RecordedTraces, SimulatedNode};
use trunkline_types::Role;

/// One incarnation of a node. An edit replaces the earlier one of the same method and direction, also on open streams.
#[derive(Clone)]
pub(crate) struct TestNode {
    running: RunningNode,
    interceptor: Interceptor,
}

impl Deref for TestNode {
    type Target = SimulatedNode;

    fn deref(&self) -> &SimulatedNode {
        &self.running.node
    }
}

impl TestNode {
    pub(super) fn has_started(&self) -> bool {
        self.running.with_service(|_| ()).is_some()
    }

    pub(crate) fn with_service<T>(&self, access: impl FnOnce(&mut Started) -> T) -> T {
        self.running.with_service(access).expect("the service has started")
    }

    pub(crate) fn name(&self) -> &str {
        &self.ctx.identity.name
    }

    /// Returns the public methods, as a gateway calls them.
    pub(crate) fn public(&self) -> Router {
        self.with_service(|started| started.service.public.clone())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.running.is_ready()
    }

    pub(crate) fn status(&self) -> NodeReport {
        self.with_service(|started| (started.service.status)())
    }

    /// Returns the value of the first series whose line starts with `name`.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        self.running.metric(name)
    }

    pub(crate) fn drain(&self) {
        self.with_service(|started| started.shutdown.drain());
    }

    /// Returns the service's work after [`Self::drain`]. Call it only once.
    pub(crate) fn drained(&self) -> BoxFuture<'static, ()> {
        self.with_service(|started| std::mem::replace(&mut started.service.drained, Box::pin(async {})))
    }

    /// Returns the requests that the method at `path` has received, before any edit.
    pub(crate) fn requests<Q: Message + Default>(&self, path: &'static str) -> Vec<Q> {
        let frames = self.interceptor.with(path, |method| method.received.clone());
        frames.into_iter().map(|frame| Q::decode(frame).unwrap()).collect()
    }

    /// Returns the number of open streams of the method at `path`.
    pub(crate) fn streams_open(&self, path: &'static str) -> usize {
        self.interceptor.with(path, |method| method.streams_open)
    }

    /// Changes the requests of the method at `path` before the service sees them.
    pub(crate) fn edit_requests<Q: Message + Default>(
        &self,
        path: &'static str,
        mut change: impl FnMut(&mut Q) + Send + 'static,
    ) {
        let change: Edit = Box::new(move |frame| edit(frame, &mut change));
        self.interceptor.with(path, |method| method.request = Some(change));
    }

    /// Changes the responses of a streaming method.
    pub(crate) fn edit_responses<Q, A: Message + Default>(
        &self,
        method: Streaming<Q, A>,
        mut change: impl FnMut(&mut A) + Send + 'static,
    ) {
        let change: Edit = Box::new(move |frame| edit(frame, &mut change));
        self.interceptor.with(method.path(), |method| method.response = Some(change));
    }

    /// Changes the results of a unary method.
    pub(crate) fn edit_results<Q: Message + Default, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        mut change: impl FnMut(Q, Result<A, Status>) -> Result<A, Status> + Send + 'static,
    ) {
        let change: EditResult = Box::new(move |request, result| {
            let result = result.map(|response| A::decode(response).unwrap());
            Ok(change(Q::decode(request).unwrap(), result)?.encode_to_vec().into())
        });
        self.interceptor.with(method.path(), |method| method.result = Some(change));
    }

    /// Delays the requests of the streams at `path` that are opened from now on.
    pub(crate) fn delay_new_streams(&self, path: &'static str, delay: Duration) {
        self.interceptor.with(path, |method| method.request_delay = delay);
    }

    /// Replaces the node's handlers with the result of `change`, which gets the service's.
    pub(crate) fn replace_router(&self, change: impl FnOnce(Router) -> Router) {
        self.listen(change(self.with_service(|started| started.router.clone())));
    }

    /// Removes the edits of the method at `path`.
    pub(crate) fn stop_editing(&self, path: &'static str) {
        self.interceptor
            .with(path, |method| (method.request, method.response, method.result) = (None, None, None));
    }
}

type Edit = Box<dyn FnMut(Bytes) -> Bytes + Send>;
type EditResult = Box<dyn FnMut(Bytes, Result<Bytes, Status>) -> Result<Bytes, Status> + Send>;

/// The traffic and the edits of one method at one node.
#[derive(Default)]
struct Method {
    received: Vec<Bytes>,
    streams_open: usize,
    request_delay: Duration,
    request: Option<Edit>,
    response: Option<Edit>,
    result: Option<EditResult>,
}

/// The methods of one node, by path.
#[derive(Clone, Default)]
struct Interceptor(Arc<Mutex<BTreeMap<&'static str, Method>>>);

impl Interceptor {
    fn with<T>(&self, path: &'static str, access: impl FnOnce(&mut Method) -> T) -> T {
        access(self.0.lock().unwrap().entry(path).or_default())
    }
}

impl Tamper for Interceptor {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        self.with(path, |method| {
            method.received.push(request.clone());
            if let Some(change) = &mut method.request { change(request) } else { request }
        })
    }

    fn response(
        &self,
        path: &'static str,
        request: &Bytes,
        result: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        self.with(path, |method| {
            if let Some(change) = &mut method.result { change(request.clone(), result) } else { result }
        })
    }

    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        // Interception adds a queue, which would hide the backpressure on clients.
        if path.starts_with("/trunkline.v1.") || path.starts_with("/trunkline.gateway.v1.") {
            return None;
        }
        self.with(path, |method| method.streams_open += 1);
        Some(Box::new(InterceptedStream { interceptor: self.clone(), path }))
    }
}

struct InterceptedStream {
    interceptor: Interceptor,
    path: &'static str,
}

impl TamperStream for InterceptedStream {
    fn request_delay(&self) -> Duration {
        self.interceptor.with(self.path, |method| method.request_delay)
    }

    fn request(&mut self, frame: Bytes) -> Bytes {
        self.interceptor.request(self.path, frame)
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        self.interceptor.with(self.path, |method| {
            if let Some(change) = &mut method.response { change(frame) } else { frame }
        })
    }
}

impl Drop for InterceptedStream {
    fn drop(&mut self) {
        self.interceptor.with(self.path, |method| method.streams_open -= 1);
    }
}

/// Gives every node its interceptor, and records the spans of one role.
pub(super) struct Hooks {
    traced: Role,
    traces: RecordedTraces,
    interceptors: Mutex<BTreeMap<String, Interceptor>>,
}

impl Hooks {
    pub(super) fn new(traced: Role, traces: RecordedTraces) -> Self {
        Self { traced, traces, interceptors: Mutex::default() }
    }

    /// Creates the interceptor of a node whose service has not started yet.
    pub(super) fn attach(&self, running: RunningNode) -> TestNode {
        let node = TestNode { running, interceptor: Interceptor::default() };
        self.interceptors.lock().unwrap().insert(node.ctx.identity.name.clone(), node.interceptor.clone());
        node
    }
}

impl PortHooks for Hooks {
    fn ctx(&self, mut ctx: NodeContext) -> NodeContext {
        if ctx.identity.role == self.traced {
            ctx.traces = self.traces.for_node(&ctx.identity.name);
        }
        ctx
    }

    fn router(&self, identity: &Identity, router: Router) -> Router {
        let interceptor: Arc<dyn Tamper> =
            Arc::new(self.interceptors.lock().unwrap()[&identity.name].clone());
        intercept(router, &interceptor)
    }
}
