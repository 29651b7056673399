//! The server side of calls and streams. Services register typed handlers. Transports call them with bytes, and
//! gateways with messages.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::future::ready;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, once, poll_fn};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::{Status, gateway_v1, status};
use trunkline_types::FeatureVersion;
use trunkline_types::access::Permission;

use crate::budget::{Reservation, ResponseMeter};
use crate::caller::Caller;
use crate::declaration::{Audit, Backpressure, Cost, Declaration, Guard, Limits, Needs};
use crate::network::{CallOptions, Receiver};
use crate::pauses::PauseDetector;
use crate::process::{Process, box_in_place};
use crate::raw_message::RawMessage;
use crate::responder::{Responder, Sink};
use crate::trace;

/// The metadata of an incoming call.
#[derive(Clone, Debug)]
pub struct CallContext {
    /// The time at which the caller stops waiting. If the caller set none, this is the default deadline for
    /// unary calls, and a time far in the future for streams.
    pub deadline: Instant,
    /// The W3C `traceparent` for the calls to other nodes that this call causes.
    pub trace: Option<String>,
    /// Counts the caller's unread responses. Set for calls that come through a listener for clients.
    pub meter: Option<Arc<dyn ResponseMeter>>,
    /// The party that makes the call.
    pub caller: Caller,
}

impl CallContext {
    /// Returns options that propagate this call's deadline and trace context to a downstream call.
    pub fn downstream(&self) -> CallOptions {
        CallOptions { deadline: Some(self.deadline), trace: self.trace.clone() }
    }

    /// Counts `response` toward the limit on the caller's unread responses, until the result is dropped.
    pub fn reserve_response(&self, response: &impl Message) -> Option<Reservation> {
        self.meter.as_ref()?.reserve(response.encoded_len())
    }
}

/// The channel through which a server sends the encoded responses of a streaming call.
pub type RawResponder = mpsc::Sender<RawMessage>;
type UnaryHandler =
    Arc<dyn Fn(CallContext, RawMessage) -> BoxFuture<'static, Result<RawMessage, Status>> + Send + Sync>;
type RawRequests = BoxStream<'static, Result<RawMessage, Status>>;
type StreamingHandler = Arc<
    dyn Fn(CallContext, RawRequests, RawResponder) -> BoxFuture<'static, Result<(), Status>> + Send + Sync,
>;

/// The function that serves one RPC method. It takes and returns encoded messages.
///
/// For each call, the function returns a future. The transport runs that future in a task of the node that serves
/// the call, and drops it if the caller cancels.
#[derive(Clone)]
pub enum Handler {
    /// Handles a unary call.
    Unary(UnaryHandler),
    /// Handles a stream. The result becomes the stream's final status.
    Streaming(StreamingHandler),
}

impl Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unary(_) => "Unary",
            Self::Streaming(_) => "Streaming",
        })
    }
}

type TypedUnary<Q, A> = Arc<dyn Fn(CallContext, Q) -> BoxFuture<'static, Result<A, Status>> + Send + Sync>;
type TypedStreaming<Q, A> = Arc<
    dyn Fn(CallContext, Receiver<Q>, Responder<A>) -> BoxFuture<'static, Result<(), Status>> + Send + Sync,
>;
type Describe = Arc<dyn Fn(&RawMessage) -> Option<String> + Send + Sync>;

/// A registered method.
#[derive(Clone)]
pub struct Route {
    /// Serves the calls that arrive as bytes.
    pub handler: Handler,
    /// The limits that the method has declared.
    pub limits: Limits,
    /// The permissions of which a principal needs one, on any topic, before its request is read. If it is empty, any
    /// permission is enough.
    pub permissions: &'static [Permission],
    /// Set if every call gets an audit record.
    describe: Option<Describe>,
    /// A [`TypedUnary`] or a [`TypedStreaming`].
    typed: Option<Arc<dyn Any + Send + Sync>>,
    is_declared: bool,
}

impl Route {
    /// Returns whether every call gets an audit record. Otherwise only denials do.
    pub fn is_audited(&self) -> bool {
        self.describe.is_some()
    }

    /// Returns the target of an encoded request for its audit record, or an empty string if there is none.
    pub fn target(&self, request: &RawMessage) -> String {
        self.describe.as_ref().and_then(|describe| describe(request)).unwrap_or_default()
    }
}

impl Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handler.fmt(f)
    }
}

/// Maps gRPC method paths to handlers and their declarations. Each service builds one router, and a listener merges the
/// routers of the services that it hosts. Handlers run with their call's [trace context](crate::trace).
///
/// A service gets its router from its generated trait in `trunkline_ports::services`.
#[derive(Clone, Debug, Default)]
pub struct Router {
    routes: BTreeMap<&'static str, Arc<Route>>,
    guard: Option<Arc<dyn Guard>>,
}

impl Router {
    /// Creates a router without handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a router without handlers. `guard` checks the calls of the methods that are then registered in it.
    pub fn guarded(guard: Arc<dyn Guard>) -> Self {
        Self { guard: Some(guard), ..Self::default() }
    }

    /// Registers a unary method.
    ///
    /// # Panics
    /// If the declaration needs a permission, and the router is not [guarded](Self::guarded).
    #[must_use]
    pub fn declare_unary<Q, A, F, R>(
        self,
        method: Unary<Q, A>,
        declaration: Declaration<Q>,
        handler: F,
    ) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Fn(CallContext, Q) -> R + Send + Sync + 'static,
        R: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let Declaration { limits, needs, audit, cost, overwrites } = declaration;
        let permissions = needs.permissions();
        let check = self.checker(method.path(), needs);
        let target = match audit {
            Audit::Denials => None,
            Audit::Target(target) => Some(target),
        };
        let typed: TypedUnary<Q, A> = Arc::new(move |context: CallContext, request: Q| {
            let (topic, consumer) = method.names(&request);
            context.caller.trace.set_names(topic, consumer);
            if let Some(target) = target {
                context.caller.add_to_record(|| target(&request));
            }
            match check(&context, Some(&request)) {
                Ok(()) => in_trace(context.trace.clone(), || handler(context, request)),
                Err(error) => Box::pin(ready(Err(error))),
            }
        });
        let typed = match self.guard.clone().zip(cost) {
            Some((guard, cost)) => counted(guard, cost, typed),
            None => typed,
        };
        let typed = match self.guard.as_ref().and_then(|guard| guard.pauses()) {
            Some(pauses) if overwrites => unless_abandoned(pauses, typed),
            _ => typed,
        };
        let handler = typed.clone();
        let handler = Handler::Unary(Arc::new(move |context, bytes| {
            let handler = handler.clone();
            Box::pin(async move {
                let meter = context.meter.clone();
                let response = RawMessage::encode(&handler(context, decode(bytes)?).await?);
                // Count the response before this task yields. Otherwise, all the calls that one message wakes would
                // see the same headroom. Without headroom, the listener may still replace the response by an error.
                Ok(match meter {
                    Some(meter) if meter.headroom() > 0 => meter.count_message(response),
                    _ => response,
                })
            })
        }));
        let describe = target.map(|target| -> Describe {
            Arc::new(move |request: &RawMessage| Some(target(&request.clone().decode::<Q>().ok()?)))
        });
        self.with(
            method.path(),
            Route { handler, limits, permissions, describe, typed: Some(Arc::new(typed)), is_declared: true },
        )
    }

    /// Registers a method with a stream in at least one direction.
    ///
    /// # Panics
    /// Like [`Self::declare_unary`], and if a part of the declaration is only for unary methods.
    #[must_use]
    pub fn declare_streaming<Q, A, F, R>(
        self,
        method: Streaming<Q, A>,
        declaration: Declaration<Q>,
        handler: F,
    ) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Fn(CallContext, Receiver<Q>, Responder<A>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let Declaration { limits, needs, audit, .. } = declaration;
        let needs_request = matches!(needs, Needs::Topic(..)) || !matches!(audit, Audit::Denials);
        assert!(!needs_request && limits.backpressure != Backpressure::Discard, "{method:?} is not unary");
        let permissions = needs.permissions();
        let check = self.checker(method.path(), needs);
        let typed: TypedStreaming<Q, A> =
            Arc::new(move |context, requests, responses| match check(&context, None) {
                Ok(()) => in_trace(context.trace.clone(), || handler(context, requests, responses)),
                Err(error) => Box::pin(ready(Err(error))),
            });
        let handler = typed.clone();
        let handler = Handler::Streaming(Arc::new(move |context: CallContext, requests, responses| {
            let (requests, sink) = if context.caller.is_in_process {
                (Receiver::in_process(requests), Sink::InProcess(responses))
            } else {
                (Receiver::new(requests), Sink::Transport(responses))
            };
            let responses = Responder::new(sink, context.meter.clone());
            handler(context, requests, responses)
        }));
        let typed = Some(Arc::new(typed) as _);
        self.with(
            method.path(),
            Route { handler, limits, permissions, describe: None, typed, is_declared: true },
        )
    }

    /// Returns the check that precedes each call of the method at `path`. A stream has no request yet.
    fn checker<Q: 'static>(
        &self,
        path: &str,
        needs: Needs<Q>,
    ) -> impl Fn(&CallContext, Option<&Q>) -> Result<(), Status> + Send + Sync + use<Q> {
        let guard = self.guard.clone();
        assert!(
            guard.is_some() || !matches!(needs, Needs::Cluster(_) | Needs::Topic(..)),
            "{path} needs a guard"
        );
        move |context, request| {
            let Some(guard) = &guard else { return Ok(()) };
            guard.check_available()?;
            match needs {
                Needs::Listener | Needs::Handler | Needs::OneOf(_) => Ok(()),
                Needs::Cluster(permission) => guard.check_cluster(&context.caller, permission),
                Needs::Topic(permission, topic) => guard.check_topic(
                    &context.caller,
                    permission,
                    &topic(request.expect("the method is unary"))?,
                ),
            }
        }
    }

    /// Registers a unary method without a declaration. This is for tests and fakes; see [`Self::undeclared`].
    #[must_use]
    pub fn unary<Q, A, F, R>(self, method: Unary<Q, A>, handler: F) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Fn(CallContext, Q) -> R + Send + Sync + 'static,
        R: Future<Output = Result<A, Status>> + Send + 'static,
    {
        self.declare_unary(method, Declaration::BETWEEN_NODES, handler).mark_undeclared(method.path())
    }

    /// Like [`Self::unary`], for a method with a stream in at least one direction.
    #[must_use]
    pub fn streaming<Q, A, F, R>(self, method: Streaming<Q, A>, handler: F) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Fn(CallContext, Receiver<Q>, Responder<A>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Status>> + Send + 'static,
    {
        self.declare_streaming(method, Declaration::BETWEEN_NODES, handler).mark_undeclared(method.path())
    }

    fn with(mut self, path: &'static str, route: Route) -> Self {
        self.routes.insert(path, Arc::new(route));
        self
    }

    fn mark_undeclared(self, path: &'static str) -> Self {
        let route = Route { is_declared: false, ..Route::clone(&self.routes[path]) };
        self.with(path, route)
    }

    /// Returns a method that was registered without a declaration. A server must not offer such a method to clients.
    pub fn undeclared(&self) -> Option<&'static str> {
        self.routes.iter().find(|(_, route)| !route.is_declared).map(|(path, _)| *path)
    }

    /// Adds the methods of `other`. They replace methods with the same path.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.routes.extend(other.routes);
        self.guard = self.guard.or(other.guard);
        self
    }

    /// Removes the methods that only [gateways](gateway_v1) may call.
    #[must_use]
    pub fn without_gateway_methods(mut self) -> Self {
        self.routes.retain(|path, _| !path.starts_with(gateway_v1::PATH_PREFIX));
        self
    }

    /// Replaces each handler with the result of `wrap`, which receives the method's path. Used to add middleware.
    ///
    /// The result does not support [`Self::call`] and [`Self::open`], because they would bypass the middleware.
    #[must_use]
    pub fn map(mut self, wrap: impl Fn(&'static str, Handler) -> Handler) -> Self {
        for (path, route) in &mut self.routes {
            let route = Arc::make_mut(route);
            (route.handler, route.typed) = (wrap(path, route.handler.clone()), None);
        }
        self
    }

    /// Returns the method at `path`, such as `/trunkline.v1.PushService/Push`.
    pub fn route(&self, path: &str) -> Option<&Arc<Route>> {
        self.routes.get(path)
    }

    /// Returns the handler of the method at `path`.
    pub fn handler(&self, path: &str) -> Option<&Handler> {
        self.route(path).map(|route| &route.handler)
    }

    /// Returns whether `caller` has `permission` on the topic or consumer group `name`, without making a call. A router
    /// without a guard allows all.
    pub fn allows(&self, caller: &Caller, permission: Permission, name: &str) -> bool {
        self.guard.as_ref().is_none_or(|guard| guard.allows(caller, permission, name))
    }

    /// See [`Guard::is_rate_limited`].
    pub fn is_rate_limited(&self, caller: &Caller) -> bool {
        self.guard.as_ref().is_some_and(|guard| guard.is_rate_limited(caller))
    }

    /// See [`Guard::feature_version`].
    pub fn feature_version(&self) -> FeatureVersion {
        self.guard.as_ref().map_or(FeatureVersion::LATEST, |guard| guard.feature_version())
    }

    /// Returns the paths of all registered methods.
    pub fn paths(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.routes.keys().copied()
    }

    /// Calls a unary method without encoding its messages, as the caller of `context` and until its deadline.
    ///
    /// Permissions and quotas apply. The method's limits do not, because the gateway's own call has them. The method's
    /// audit target is added to the record of that call.
    /// A gateway that keeps a large response while it waits must count it with [`CallContext::reserve_response`].
    ///
    /// # Errors
    /// The handler's error, `DEADLINE_EXCEEDED`, or `UNIMPLEMENTED` if the router has no such method.
    pub async fn call<Q: 'static, A: 'static>(
        &self,
        method: Unary<Q, A>,
        context: &CallContext,
        request: Q,
    ) -> Result<A, Status> {
        let response = self.typed::<TypedUnary<Q, A>>(method.path())?(context.clone(), request);
        timeout_at(context.deadline, response).await.unwrap_or_else(|_| Err(status::deadline_exceeded()))
    }

    /// Like [`Self::call`], for a stream. The handler runs as a task of `process`, until the receiver is dropped. The
    /// receiver reports all errors.
    pub fn open<Q: Send + 'static, A: Message + 'static>(
        &self,
        method: Streaming<Q, A>,
        context: &CallContext,
        process: &Process,
    ) -> (mpsc::Sender<Q>, Receiver<A>) {
        let ((sender, mut requests), (responder, mut responses)) = (mpsc::channel(1), mpsc::channel(1));
        let requests = Receiver::typed(poll_fn(move |task| requests.poll_recv(task)).map(Ok).boxed());
        let responder = Responder::new(Sink::Gateway(responder), context.meter.clone());
        let handled = match self.typed::<TypedStreaming<Q, A>>(method.path()) {
            Ok(handler) => handler(context.clone(), requests, responder),
            Err(error) => {
                drop(responder);
                Box::pin(ready(Err(error)))
            }
        };
        let (done, outcome) = oneshot::channel();
        let task = process.spawn("gateway stream", async { drop(done.send(handled.await)) }).abort_on_drop();
        let error = once(async move {
            let _task = task;
            outcome.await.ok()?.err().map(Err)
        });
        let responses =
            poll_fn(move |task| responses.poll_recv(task)).map(|(response, _reservation)| Ok(response));
        (sender, Receiver::typed(responses.chain(error.filter_map(ready)).boxed()))
    }

    fn typed<T: 'static>(&self, path: &str) -> Result<&T, Status> {
        let typed = self.route(path).and_then(|route| route.typed.as_ref()?.downcast_ref());
        typed.ok_or_else(|| Status::unimplemented(format!("{path} is not served here")))
    }
}

/// Returns the future of `handler`, with `traceparent` as its trace context.
///
/// A handler's future can have many kilobytes, and each wrapper would copy it. It is therefore boxed first.
fn in_trace<R: Future + Send + 'static>(
    traceparent: Option<String>,
    handler: impl FnOnce() -> R,
) -> BoxFuture<'static, R::Output> {
    Box::pin(trace::scope(traceparent, box_in_place(handler)))
}

/// Returns a method that counts each call toward its caller's quota, with the size of its request or of its response,
/// whichever is larger. `method` checks the permission afterward, so a revocation also applies to a call that waits.
fn counted<Q: Message + 'static, A: Message + 'static>(
    guard: Arc<dyn Guard>,
    cost: Cost,
    method: TypedUnary<Q, A>,
) -> TypedUnary<Q, A> {
    Arc::new(move |context: CallContext, request: Q| -> BoxFuture<'static, Result<A, Status>> {
        if context.caller.principal().is_none() || (cost == Cost::Lookup && context.caller.is_admitted) {
            return method(context, request);
        }
        let (guard, method) = (guard.clone(), method.clone());
        Box::pin(async move {
            let (caller, bytes) = (context.caller.clone(), request.encoded_len() as u64);
            guard.admit(&caller, cost, bytes, context.deadline).await?;
            let response = method(context, request).await?;
            guard.charge(&caller, cost, (response.encoded_len() as u64).saturating_sub(bytes));
            Ok::<A, Status>(response)
        })
    })
}

/// Returns a method that stops when its client may have given up.
fn unless_abandoned<Q: 'static, A: Send + 'static>(
    pauses: Arc<PauseDetector>,
    method: TypedUnary<Q, A>,
) -> TypedUnary<Q, A> {
    Arc::new(move |context: CallContext, request: Q| -> BoxFuture<'static, Result<A, Status>> {
        let (pauses, caller) = (pauses.clone(), context.caller.clone());
        let change = method(context, request);
        Box::pin(async move { pauses.unless_abandoned(&caller, change).await? })
    })
}

fn decode<Q: Message + Default>(bytes: RawMessage) -> Result<Q, Status> {
    bytes.decode().map_err(|error| Status::invalid_argument(format!("malformed message: {error}")))
}
