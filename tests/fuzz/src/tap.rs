//! A layer around every handler of the cluster that records messages, or edits them on their way.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{mpsc, watch};
use trunkline_ports::{Identity, NodeContext};
use trunkline_rpc::{CallContext, Caller, Handler, RawMessage, Router};
use trunkline_testkit::PortHooks;
use trunkline_types::{ClusterMap, MutexExt as _};
use trunkline_wire::internal::node_service;

use crate::samples::Call;

/// Rewrites one encoded message.
pub(crate) type Edit = Box<dyn FnOnce(Bytes) -> Bytes + Send>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Request,
    Response,
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Tap(Arc<Mutex<State>>);

#[derive(Default)]
pub(crate) struct State {
    /// The addresses that serve each method.
    pub(crate) servers: BTreeMap<&'static str, Vec<String>>,
    /// The cluster map of every node that has started.
    pub(crate) maps: Vec<watch::Receiver<Arc<ClusterMap>>>,
    /// All calls so far, if they are being recorded.
    pub(crate) recorded: Option<Vec<Call>>,
    /// Each edit applies to the next message of its method and direction.
    pub(crate) edits: BTreeMap<(&'static str, Direction), Edit>,
}

/// The tap of one call.
#[derive(Clone)]
struct Tapped {
    tap: Tap,
    path: &'static str,
    /// The index in [`State::recorded`].
    index: usize,
}

impl Tap {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.locked()
    }

    /// Taps every method of the node `of`.
    pub(crate) fn wrap_all(&self, of: &Identity, router: Router) -> Router {
        self.wrap_where(of, router, |_| true)
    }

    fn wrap_where(&self, of: &Identity, router: Router, is_tapped: impl Fn(&str) -> bool) -> Router {
        for path in router.paths() {
            if !is_tapped(path) {
                continue;
            }
            let mut state = self.state();
            let servers = state.servers.entry(path).or_default();
            if !servers.contains(&of.address) {
                servers.push(of.address.clone());
            }
        }
        router.map(|path, handler| match is_tapped(path) {
            true => self.clone().wrap(path, of.address.clone(), handler),
            false => handler,
        })
    }

    fn begin(&self, path: &'static str, address: &str) -> Tapped {
        let index = self.state().recorded.as_mut().map_or(0, |calls| {
            calls.push(Call { path, address: address.to_owned(), ..Call::default() });
            calls.len() - 1
        });
        Tapped { tap: self.clone(), path, index }
    }

    fn wrap(self, path: &'static str, address: String, handler: Handler) -> Handler {
        match handler {
            Handler::Unary(inner) => Handler::Unary(Arc::new(move |context, request| {
                let call = self.begin(path, &address);
                let response = inner(unrestricted(context), call.pass(Direction::Request, request));
                Box::pin(async move { Ok(call.pass(Direction::Response, response.await?)) })
            })),
            Handler::Streaming(inner) => Handler::Streaming(Arc::new(move |context, requests, responses| {
                let call = self.begin(path, &address);
                let incoming = call.clone();
                let requests = requests.map(move |frame| Ok(incoming.pass(Direction::Request, frame?)));
                let (sender, mut receiver) = mpsc::channel(responses.max_capacity());
                let mut serving = inner(unrestricted(context), requests.boxed(), sender);
                Box::pin(async move {
                    loop {
                        tokio::select! {
                            biased;
                            Some(frame) = receiver.recv() => {
                                let _ = responses.send(call.pass(Direction::Response, frame)).await;
                            }
                            result = &mut serving => {
                                while let Ok(frame) = receiver.try_recv() {
                                    let _ = responses.send(call.pass(Direction::Response, frame)).await;
                                }
                                return result;
                            }
                        }
                    }
                })
            })),
        }
    }
}

/// Exempts a call from the simulator's check of roles, because an edited message can make a node call the wrong peer.
fn unrestricted(context: CallContext) -> CallContext {
    CallContext { caller: Caller::UNRESTRICTED, ..context }
}

impl Tapped {
    fn pass(&self, direction: Direction, message: RawMessage) -> RawMessage {
        let (message, mut state) = (message.into_bytes(), self.tap.state());
        if let Some(calls) = &mut state.recorded {
            let Call { requests, responses, .. } = &mut calls[self.index];
            if direction == Direction::Request { requests } else { responses }.push(message.clone());
        }
        match state.edits.remove(&(self.path, direction)) {
            Some(edit) => edit(message).into(),
            None => message.into(),
        }
    }
}

impl PortHooks for Tap {
    fn ctx(&self, host: NodeContext) -> NodeContext {
        self.state().maps.push(host.map.clone());
        host
    }

    /// Taps all methods except those of `NodeService` other than `Identify`. The cases call those on the operator nodes.
    /// An edited response to a poll for the map could stop a node on purpose.
    fn router(&self, of: &Identity, router: Router) -> Router {
        let is_tapped = |path: &str| path == node_service::IDENTIFY.path() || !path.contains(".NodeService/");
        self.wrap_where(of, router, is_tapped)
    }
}
