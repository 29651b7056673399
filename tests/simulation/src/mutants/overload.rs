//! Bugs that let an overload feed itself, or that take an outage for one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::Message;
use trunkline_ports::{Load, NodeContext, Resource};
use trunkline_testkit::tamper::{Tamper, TamperStream, edit, lock};
use trunkline_types::{LogId, NodeId, Role};
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::internal::raft_service::EXCHANGE;
use trunkline_wire::internal::replication_service::REPLICATE;
use trunkline_wire::internal::store_service::{APPEND, READS};
use trunkline_wire::internal::{
    self, AppendResponse, LogRequest, RaftFrames, ReadsResponse, ReplicateRequest, ReplicateResponse,
    raft_frame,
};

use super::Mutant;

/// [`Rewinds`] takes records for lost if they are not acknowledged within this time.
const LOST_AFTER: Duration = Duration::from_millis(300);
/// [`ReportsCuts`] reports pressure after this time without a message from another datacenter.
const CUT_AFTER: Duration = Duration::from_millis(1_500);

/// Hides the pressure on the CPU from a push server, if `mutant` requires that.
pub(super) fn ctx(mutant: Mutant, ctx: NodeContext) -> NodeContext {
    let is_hidden = mutant == Mutant::PushesNeverThrottled && ctx.identity.role == Role::Push;
    if is_hidden { NodeContext { load: Load::default(), ..ctx } } else { ctx }
}

/// Returns the interceptor of `mutant` for the node of `ctx`, if this module has one.
pub(super) fn tamper(mutant: Mutant, ctx: &NodeContext) -> Option<Arc<dyn Tamper>> {
    let hides = |is_hidden: fn(Resource) -> bool| {
        edits_responses(APPEND.path(), move |response: &mut AppendResponse| {
            if is_hidden(Resource::ALL[response.pressure_resource as usize]) {
                response.pressure_percent = 0;
            }
        })
    };
    Some(match mutant {
        Mutant::PushesNeverThrottled => hides(|_| true),
        Mutant::DiskPressureIgnored => hides(|resource| resource != Resource::Cpu),
        Mutant::WanPressureIgnored => {
            hides(|resource| matches!(resource, Resource::Wan | Resource::Ordering))
        }
        Mutant::SlowStoreKept => {
            edits_responses(APPEND.path(), |response: &mut AppendResponse| response.disk_slow = false)
        }
        Mutant::SlowReplicationRewound => Arc::new(Rewinds::default()),
        Mutant::SlowReadsRepeated => {
            edits_responses(READS.path(), |response: &mut ReadsResponse| response.disk_stalled = true)
        }
        Mutant::LateHeartbeatsIgnored => Arc::new(IgnoresLateAppends(ctx.load.clone())),
        Mutant::CutReportedAsPressure => {
            let contact_at = Arc::new(Mutex::new(Instant::now()));
            Arc::new(ReportsCuts { ctx: ctx.clone(), contact_at, path: "", is_remote: false })
        }
        _ => return None,
    })
}

/// Returns an interceptor that applies `change` to each response of the streams at `path`.
fn edits_responses<M: Message + Default>(
    path: &'static str,
    change: impl Fn(&mut M) + Copy + Send + Sync + 'static,
) -> Arc<dyn Tamper> {
    Arc::new(EditsResponses { path, change: move |frame: Bytes| edit::<M>(frame, change) })
}

#[derive(Clone, Copy)]
struct EditsResponses<F> {
    path: &'static str,
    change: F,
}

impl<F: Fn(Bytes) -> Bytes + Copy + Send + Sync + 'static> Tamper for EditsResponses<F> {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == self.path).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl<F: Fn(Bytes) -> Bytes + Send + 'static> TamperStream for EditsResponses<F> {
    fn response(&mut self, frame: Bytes) -> Bytes {
        (self.change)(frame)
    }
}

/// Makes a source send the records of a log again if their acknowledgement is late.
#[derive(Default)]
struct Rewinds {
    request_aliases: AliasDecoder,
    response_aliases: AliasDecoder,
    /// The first sequence and the time of each unacknowledged frame.
    in_flight: BTreeMap<LogId, VecDeque<(u64, Instant)>>,
}

impl Rewinds {
    fn in_flight(&mut self, log: Option<internal::LogId>) -> &mut VecDeque<(u64, Instant)> {
        let log = log.and_then(|log| LogId::try_from(log).ok());
        self.in_flight.entry(log.expect("a store sends valid log IDs")).or_default()
    }
}

impl Tamper for Rewinds {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == REPLICATE.path()).then(|| Box::<Self>::default() as Box<dyn TamperStream>)
    }
}

impl TamperStream for Rewinds {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut ReplicateRequest| {
            self.request_aliases.decode(request).expect("a store sends only aliases that it has defined");
            for ack in &request.on_disk {
                let in_flight = self.in_flight(ack.log);
                in_flight.retain(|(from, _)| *from >= ack.end);
                if in_flight.front().is_some_and(|(_, at)| at.elapsed() > LOST_AFTER) {
                    in_flight.clear();
                    request.requests.push(LogRequest {
                        log: ack.log,
                        from: ack.end,
                        ..LogRequest::default()
                    });
                }
            }
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |response: &mut ReplicateResponse| {
            self.response_aliases.decode(response).expect("a store sends only aliases that it has defined");
            for records in &response.records {
                self.in_flight(records.log).push_back((records.from, Instant::now()));
            }
        })
    }
}

/// Makes a voter discard the appends and heartbeats that have had to wait for the CPU.
struct IgnoresLateAppends(Load);

impl Tamper for IgnoresLateAppends {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == EXCHANGE.path()).then(|| Box::new(Self(self.0.clone())) as Box<dyn TamperStream>)
    }
}

impl TamperStream for IgnoresLateAppends {
    fn request(&mut self, frame: Bytes) -> Bytes {
        if !self.0.is_congested() {
            return frame;
        }
        edit(frame, |request: &mut RaftFrames| {
            request.frames.retain(|frame| !matches!(frame.body, Some(raft_frame::Body::Append(_))));
        })
    }
}

/// Makes a store report pressure on the WAN while its records cannot reach another datacenter.
#[derive(Clone)]
struct ReportsCuts {
    ctx: NodeContext,
    /// When a store of another datacenter last sent a message.
    contact_at: Arc<Mutex<Instant>>,
    /// The method of the intercepted stream, and whether its caller is in another datacenter.
    path: &'static str,
    is_remote: bool,
}

impl Tamper for ReportsCuts {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        Some(Box::new(Self { path, ..self.clone() }))
    }
}

impl TamperStream for ReportsCuts {
    fn request(&mut self, frame: Bytes) -> Bytes {
        if self.path != REPLICATE.path() {
            return frame;
        }
        edit(frame, |request: &mut ReplicateRequest| {
            let map = self.ctx.map();
            let follower = request.hello.as_ref().and_then(|hello| map.node(NodeId(hello.node)));
            self.is_remote |= follower.is_some_and(|node| node.datacenter != self.ctx.identity.datacenter);
            if self.is_remote {
                *lock(&self.contact_at) = Instant::now();
            }
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        if self.path != APPEND.path() || lock(&self.contact_at).elapsed() < CUT_AFTER {
            return frame;
        }
        edit(frame, |response: &mut AppendResponse| {
            (response.pressure_percent, response.pressure_resource) = (200, Resource::Wan as u32);
        })
    }
}
