//! Mutants in how voters process the stores' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_ports::NodeContext;
use trunkline_testkit::tamper::{Tamper, TamperStream, edit, lock};
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{ClusterMap, LogId, NodeId, Role, TopicId};
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::internal::{
    Digest, ForwardReportsResponse, Heartbeat, LogReport, Predecessor, Report, Run, SessionRequest,
    SessionRequests, SessionResponse, SessionResponses, order_event, order_service, session_request,
    session_response,
};

/// Applies `change` to every request in a frame.
pub(super) fn edit_requests(frame: Bytes, change: impl FnMut(&mut SessionRequest)) -> Bytes {
    edit(frame, |message: &mut SessionRequests| message.requests.iter_mut().for_each(change))
}

/// Replaces a digest with a heartbeat. The digest would not match the modified reports, and the store would
/// resend them.
pub(super) fn no_digest(kind: &mut Option<session_request::Kind>) {
    if let Some(session_request::Kind::Digest(Digest { .. })) = kind {
        *kind = Some(session_request::Kind::Heartbeat(Heartbeat {}));
    }
}

/// Resolves log aliases to full log IDs before passing requests to the inner interceptor.
pub(super) struct ResolveAliases<T> {
    aliases: AliasDecoder,
    inner: T,
}

impl<T: TamperStream> ResolveAliases<T> {
    pub(super) fn boxed(inner: T) -> Box<dyn TamperStream> {
        Box::new(Self { aliases: AliasDecoder::default(), inner })
    }
}

impl<T: TamperStream> TamperStream for ResolveAliases<T> {
    fn request(&mut self, frame: Bytes) -> Bytes {
        let resolved = edit_requests(frame, |request| {
            self.aliases.decode(request).expect("a store sends only aliases that it has defined")
        });
        self.inner.request(resolved)
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        self.inner.response(frame)
    }
}

/// Reports reach the leader only from a voter of the store's own datacenter, and only directly.
#[derive(Clone, Debug)]
pub(super) struct OneRoute(pub(super) NodeContext);

impl Tamper for OneRoute {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        if path == order_service::FORWARD_REPORTS.path() {
            return Some(Box::new(self.clone()));
        }
        let session = || ResolveAliases::boxed(LocalReportsOnly { voter: self.0.clone(), is_remote: false });
        (path == order_service::SESSION.path()).then(session)
    }
}

impl TamperStream for OneRoute {
    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |response: &mut ForwardReportsResponse| response.reachable_groups.clear())
    }
}

struct LocalReportsOnly {
    voter: NodeContext,
    is_remote: bool,
}

impl TamperStream for LocalReportsOnly {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| match &request.kind {
            Some(session_request::Kind::Hello(hello)) => {
                let (map, store) = (self.voter.map(), NodeId(hello.envelope.unwrap_or_default().node));
                self.is_remote =
                    map.node(store).is_some_and(|store| store.datacenter != self.voter.identity.datacenter);
            }
            _ if self.is_remote => request.kind = Some(session_request::Kind::Heartbeat(Heartbeat {})),
            _ => {}
        })
    }
}

/// Drops reports about the logs of a node's earlier incarnations once the node has restarted.
#[derive(Clone, Debug, Default)]
pub(super) struct IgnoresEarlierIncarnations {
    newest: Arc<Mutex<BTreeMap<u64, u32>>>,
}

impl Tamper for IgnoresEarlierIncarnations {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ResolveAliases::boxed(self.clone()))
    }
}

impl TamperStream for IgnoresEarlierIncarnations {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| {
            let mut newest = lock(&self.newest);
            match &mut request.kind {
                Some(session_request::Kind::Hello(hello)) => {
                    let envelope = hello.envelope.unwrap_or_default();
                    let counter = newest.entry(envelope.node).or_default();
                    *counter = envelope.incarnation().counter.max(*counter);
                }
                Some(session_request::Kind::Report(report)) => report.logs.retain(|log_report| {
                    let log = log_report.log.unwrap_or_default();
                    let counter = log.incarnation.unwrap_or_default().counter;
                    newest.get(&log.node).is_none_or(|newest| counter >= *newest)
                }),
                kind => no_digest(kind),
            }
        })
    }
}

/// Drops reports about logs without a durable record.
#[derive(Debug)]
pub(super) struct IgnoresEmptyLogs;

impl Tamper for IgnoresEmptyLogs {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ResolveAliases::boxed(Self))
    }
}

impl TamperStream for IgnoresEmptyLogs {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| match &mut request.kind {
            Some(session_request::Kind::Report(report)) => report.logs.retain(|log| log.durable_end != 1),
            kind => no_digest(kind),
        })
    }
}

/// Removes the dependencies of batches from all reports.
pub(super) struct IgnoresDependencies;

impl Tamper for IgnoresDependencies {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ResolveAliases::boxed(Self))
    }
}

impl TamperStream for IgnoresDependencies {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| {
            if let Some(session_request::Kind::Report(report)) = &mut request.kind {
                report.logs.iter_mut().for_each(|log| log.dependencies.clear());
            }
        })
    }
}

/// Maps (group, store) to the topics whose creation the store has received.
type TopicsByStore = BTreeMap<(u32, u64), BTreeSet<TopicId>>;

/// Observes the sessions, and changes nothing. Clones share their observations.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownTopics {
    topics: Arc<Mutex<TopicsByStore>>,
    /// Node ID of the store that opened this session.
    store: u64,
}

impl KnownTopics {
    /// Returns whether a voter has sent the creation of `topic` to `store`.
    pub(super) fn has(&self, store: NodeId, topic: TopicId) -> bool {
        lock(&self.topics).iter().any(|((_, node), topics)| *node == store.0 && topics.contains(&topic))
    }
}

impl Tamper for KnownTopics {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| Box::new(self.clone()) as Box<dyn TamperStream>)
    }
}

impl TamperStream for KnownTopics {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| {
            if let Some(session_request::Kind::Hello(hello)) = &request.kind {
                self.store = hello.envelope.unwrap_or_default().node;
            }
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |message: &mut SessionResponses| {
            let mut topics = lock(&self.topics);
            for response in &message.responses {
                let Some(session_response::Kind::Events(facts)) = &response.kind else { continue };
                let store_topics = topics.entry((facts.group, self.store)).or_default();
                for fact in facts.entries.iter().flat_map(|at| &at.events) {
                    if let Some(order_event::Kind::TopicCreated(created)) = &fact.kind {
                        store_topics.extend(created.topic.as_ref().map(|topic| TopicId(topic.topic_id)));
                    }
                }
            }
        })
    }
}

/// Treats records of a topic that their store does not know yet as records of a deleted topic.
#[derive(Clone, Debug, Default)]
pub(super) struct TakesUnknownForDeleted(KnownTopics);

impl TakesUnknownForDeleted {
    /// Returns a topic ID in the same bucket that the group considers deleted, because its counter belongs to
    /// a topic in another bucket.
    fn deleted(created: &BTreeSet<TopicId>, unknown: TopicId) -> Option<TopicId> {
        let elsewhere = created.iter().find(|topic| topic.bucket() != unknown.bucket())?;
        Some(TopicId::new(elsewhere.counter(), unknown.bucket()))
    }
}

impl Tamper for TakesUnknownForDeleted {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| Box::new(self.clone()) as Box<dyn TamperStream>)
    }
}

impl TamperStream for TakesUnknownForDeleted {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(TamperStream::request(&mut self.0, frame), |request| match &mut request.kind {
            Some(session_request::Kind::Report(report)) => {
                let known_topics = lock(&self.0.topics);
                let of_group = known_topics.iter().filter(|((group, _), _)| *group == report.group);
                let created: BTreeSet<TopicId> = of_group.flat_map(|(_, topics)| topics).copied().collect();
                let store_topics = known_topics.get(&(report.group, self.0.store));
                for run in report.logs.iter_mut().flat_map(|log| &mut log.runs) {
                    let topic = TopicId(run.topic_id);
                    if !store_topics.is_some_and(|store_topics| store_topics.contains(&topic))
                        && let Some(deleted) = Self::deleted(&created, topic)
                    {
                        run.topic_id = deleted.0;
                    }
                }
            }
            kind => no_digest(kind),
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        TamperStream::response(&mut self.0, frame)
    }
}

/// Simulates a group that forgets closed logs: a lagging store reports the log from sequence 1, and a new
/// leader orders it again.
///
/// The state machine sees the log under a different lane. Stores see the original log ID.
#[derive(Clone, Debug, Default)]
pub(super) struct OrdersClosedLogsAgain(Arc<Mutex<Logs>>);

/// Added to the lane of a log that is ordered again. Real lanes are much lower.
const LANE_OFFSET: u32 = 200;

#[derive(Debug, Default)]
struct Logs {
    /// Maps (group, log number) to the log ID.
    numbers: BTreeMap<(u32, u32), LogId>,
    /// The topic ID of every record, by log and sequence.
    records: BTreeMap<LogId, BTreeMap<u64, u64>>,
    /// Closed logs with their ends, by group.
    closed: BTreeMap<u32, BTreeMap<LogId, u64>>,
}

impl Tamper for OrdersClosedLogsAgain {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ResolveAliases::boxed(self.clone()))
    }
}

impl TamperStream for OrdersClosedLogsAgain {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| match &mut request.kind {
            Some(session_request::Kind::Report(report)) => {
                let mut logs = lock(&self.0);
                report.logs.iter().for_each(|log_report| logs.record(log_report));
                if report.first {
                    logs.report_closed(report);
                }
            }
            kind => no_digest(kind),
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |message: &mut SessionResponses| {
            message.responses.iter_mut().for_each(|response| lock(&self.0).process_events(response));
        })
    }
}

impl Logs {
    /// Tracks opened and closed logs from the order events, and restores the original ID of logs that are
    /// ordered again.
    fn process_events(&mut self, response: &mut SessionResponse) {
        let Some(session_response::Kind::Events(facts)) = &mut response.kind else { return };
        for fact in facts.entries.iter_mut().flat_map(|at| &mut at.events) {
            match &mut fact.kind {
                Some(order_event::Kind::LogOpened(opened)) => {
                    let Some(log) = &mut opened.log else { continue };
                    if log.lane >= LANE_OFFSET {
                        log.lane -= LANE_OFFSET;
                    } else if let Ok(name) = LogId::try_from(*log) {
                        self.numbers.insert((facts.group, opened.number), name);
                    }
                }
                Some(order_event::Kind::LogClosed(closed)) => {
                    if let Some(name) = self.numbers.get(&(facts.group, closed.number)).copied() {
                        self.closed.entry(facts.group).or_default().insert(name, closed.end);
                    }
                }
                _ => {}
            }
        }
    }

    fn record(&mut self, log_report: &LogReport) {
        let Some(Ok(name)) = log_report.log.map(LogId::try_from) else { return };
        let records = self.records.entry(name).or_default();
        let mut sequence = log_report.from;
        for run in &log_report.runs {
            for _ in 0..run.count {
                records.insert(sequence, run.topic_id);
                sequence += 1;
            }
        }
    }

    fn report_closed(&self, report: &mut Report) {
        for (name, end) in self.closed.get(&report.group).into_iter().flatten() {
            let topics = self.records.get(name).into_iter().flatten();
            let runs: Vec<Run> = topics
                .take_while(|(sequence, _)| *sequence < end)
                .map(|(_, topic_id)| Run { topic_id: *topic_id, count: 1, ..Run::default() })
                .collect();
            let mut log = trunkline_wire::internal::LogId::from(*name);
            log.lane += LANE_OFFSET;
            let before = (name.ordinal.0 > 1).then_some(Predecessor { ordinal: 1, end: 1, overtaking: true });
            report.logs.push(LogReport {
                log: Some(log),
                from: 1,
                durable_end: *end,
                runs,
                predecessor: before,
                dependencies: Vec::new(),
            });
        }
    }
}

/// Treats an unreachable store as if it had stored everything, by removing it from the voters' cluster maps.
#[derive(Clone, Debug, Default)]
pub(super) struct IgnoresUnreachableStores(Arc<Mutex<Stores>>);

#[derive(Debug, Default)]
struct Stores {
    /// Maps a store to its number of open sessions and the time when the last one closed.
    sessions: BTreeMap<u64, (usize, Instant)>,
    maps: Vec<Voter>,
}

#[derive(Debug)]
struct Voter {
    real_map: watch::Receiver<Arc<ClusterMap>>,
    filtered_map: watch::Sender<Arc<ClusterMap>>,
}

impl IgnoresUnreachableStores {
    /// Gives a voter a cluster map that omits unreachable stores.
    pub(super) fn filter_map_of(&self, mut host: NodeContext) -> NodeContext {
        if host.identity.role != Role::MessageId {
            return host;
        }
        let (filtered_map, map) = watch::channel(host.map.borrow().clone());
        lock(&self.0).maps.push(Voter { real_map: host.map.clone(), filtered_map });
        host.map = map;
        let stores = self.0.clone();
        host.process.spawn("silence", async move {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                lock(&stores).publish_maps();
            }
        });
        host
    }
}

impl Stores {
    fn publish_maps(&self) {
        let is_unreachable = |node: &NodeId| {
            self.sessions
                .get(&node.0)
                .is_some_and(|(open, since)| *open == 0 && since.elapsed() >= DEFAULT_FAILURE_TIMEOUT)
        };
        for Voter { real_map, filtered_map } in &self.maps {
            let mut map = ClusterMap::clone(&real_map.borrow());
            map.nodes.retain(|node| !is_unreachable(&node.id));
            let map = Arc::new(map);
            filtered_map.send_if_modified(|current| {
                let changed = **current != *map;
                *current = map;
                changed
            });
        }
    }
}

impl Tamper for IgnoresUnreachableStores {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        let tracker =
            || Box::new(SessionTracker { stores: self.0.clone(), store: None }) as Box<dyn TamperStream>;
        (path == order_service::SESSION.path()).then(tracker)
    }
}

struct SessionTracker {
    stores: Arc<Mutex<Stores>>,
    store: Option<u64>,
}

impl TamperStream for SessionTracker {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit_requests(frame, |request| {
            if let Some(session_request::Kind::Hello(hello)) = &request.kind {
                let store = hello.envelope.unwrap_or_default().node;
                let mut stores = lock(&self.stores);
                stores.sessions.entry(store).or_insert((0, Instant::now())).0 += 1;
                stores.publish_maps();
                self.store = Some(store);
            }
        })
    }
}

impl Drop for SessionTracker {
    fn drop(&mut self) {
        if let Some(store) = self.store {
            let mut stores = lock(&self.stores);
            if let Some((open, since)) = stores.sessions.get_mut(&store) {
                (*open, *since) = (*open - 1, Instant::now());
            }
        }
    }
}

/// Delays all session requests of stores, including their reports, by the given duration.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReportsLate(pub(super) Duration);

impl Tamper for ReportsLate {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for ReportsLate {
    fn request_delay(&self) -> Duration {
        self.0
    }
}
