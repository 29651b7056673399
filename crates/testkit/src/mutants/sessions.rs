//! Mutants in how voters process the stores' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_ports::Host;
use trunkline_types::limits::{HEARTBEAT_INTERVAL, SILENCE_MAX};
use trunkline_types::{ClusterMap, LogName, NodeId, Role, TopicId};
use trunkline_wire::internal::{
    Digest, Heartbeat, LogReport, Predecessor, RelayResponse, Report, Run, SessionRequest, SessionRequests,
    SessionResponse, SessionResponses, fact, order_service, session_request, session_response,
};
use trunkline_wire::short::Restoring;

use super::tamper::{Tamper, TamperStream, edit, lock};

/// Applies `change` to every request in a frame.
pub(super) fn requests(frame: Bytes, change: impl FnMut(&mut SessionRequest)) -> Bytes {
    edit(frame, |message: &mut SessionRequests| message.requests.iter_mut().for_each(change))
}

/// Replaces a digest with a heartbeat. The digest would not match the modified reports, and the store would
/// resend them.
pub(super) fn no_digest(what: &mut Option<session_request::What>) {
    if let Some(session_request::What::Digest(Digest { .. })) = what {
        *what = Some(session_request::What::Heartbeat(Heartbeat {}));
    }
}

/// Resolves log aliases to full log IDs before passing requests to the inner interceptor.
pub(super) struct ByName<T> {
    names: Restoring,
    reads: T,
}

impl<T: TamperStream> ByName<T> {
    pub(super) fn boxed(reads: T) -> Box<dyn TamperStream> {
        Box::new(Self { names: Restoring::default(), reads })
    }
}

impl<T: TamperStream> TamperStream for ByName<T> {
    fn request(&mut self, frame: Bytes) -> Bytes {
        let whole = requests(frame, |request| self.names.restore(request).expect("a store sends only aliases that it has defined"));
        self.reads.request(whole)
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        self.reads.response(frame)
    }
}

/// Reports reach the leader only from a voter of the store's own datacenter, and only directly.
#[derive(Clone, Debug)]
pub(super) struct OneRoute(pub(super) Host);

impl Tamper for OneRoute {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        if path == order_service::RELAY.path() {
            return Some(Box::new(self.clone()));
        }
        let session = || ByName::boxed(LocalReportsOnly { voter: self.0.clone(), is_remote: false });
        (path == order_service::SESSION.path()).then(session)
    }
}

impl TamperStream for OneRoute {
    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |response: &mut RelayResponse| response.reaches.clear())
    }
}

struct LocalReportsOnly {
    voter: Host,
    is_remote: bool,
}

impl TamperStream for LocalReportsOnly {
    fn request(&mut self, frame: Bytes) -> Bytes {
        requests(frame, |request| match &request.what {
            Some(session_request::What::Hello(hello)) => {
                let (map, store) = (self.voter.map(), NodeId(hello.envelope.unwrap_or_default().node));
                self.is_remote =
                    map.node(store).is_some_and(|store| store.datacenter != self.voter.identity.datacenter);
            }
            _ if self.is_remote => request.what = Some(session_request::What::Heartbeat(Heartbeat {})),
            _ => {}
        })
    }
}

/// Drops reports about the logs of a node's earlier incarnations once the node has restarted.
#[derive(Clone, Debug, Default)]
pub(super) struct ForgetsStragglers {
    newest: Arc<Mutex<BTreeMap<u64, u32>>>,
}

impl Tamper for ForgetsStragglers {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ByName::boxed(self.clone()))
    }
}

impl TamperStream for ForgetsStragglers {
    fn request(&mut self, frame: Bytes) -> Bytes {
        requests(frame, |request| {
            let mut newest = lock(&self.newest);
            match &mut request.what {
                Some(session_request::What::Hello(hello)) => {
                    let envelope = hello.envelope.unwrap_or_default();
                    let known = newest.entry(envelope.node).or_default();
                    *known = envelope.boot().counter.max(*known);
                }
                Some(session_request::What::Report(report)) => report.logs.retain(|said| {
                    let log = said.log.unwrap_or_default();
                    let counter = log.boot.unwrap_or_default().counter;
                    newest.get(&log.node).is_none_or(|newest| counter >= *newest)
                }),
                what => no_digest(what),
            }
        })
    }
}

/// Maps (group, store) to the topics whose creation the store has received.
type Told = BTreeMap<(u32, u64), BTreeSet<TopicId>>;

/// Treats records of a topic that their store does not know yet as records of a deleted topic.
#[derive(Clone, Debug, Default)]
pub(super) struct TakesUnknownForDeleted {
    told: Arc<Mutex<Told>>,
    /// Node ID of the store that opened this session.
    store: u64,
}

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
        requests(frame, |request| match &mut request.what {
            Some(session_request::What::Hello(hello)) => self.store = hello.envelope.unwrap_or_default().node,
            Some(session_request::What::Report(report)) => {
                let told = lock(&self.told);
                let of_group = told.iter().filter(|((group, _), _)| *group == report.group);
                let created: BTreeSet<TopicId> = of_group.flat_map(|(_, topics)| topics).copied().collect();
                let here = told.get(&(report.group, self.store));
                for run in report.logs.iter_mut().flat_map(|log| &mut log.runs) {
                    let topic = TopicId(run.topic_id);
                    if !here.is_some_and(|here| here.contains(&topic))
                        && let Some(deleted) = Self::deleted(&created, topic)
                    {
                        run.topic_id = deleted.0;
                    }
                }
            }
            what => no_digest(what),
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |message: &mut SessionResponses| {
            let mut told = lock(&self.told);
            for response in &message.responses {
                let Some(session_response::What::Facts(facts)) = &response.what else { continue };
                let here = told.entry((facts.group, self.store)).or_default();
                for fact in facts.at.iter().flat_map(|at| &at.facts) {
                    if let Some(fact::What::TopicCreated(created)) = &fact.what {
                        here.extend(created.topic.as_ref().map(|topic| TopicId(topic.topic_id)));
                    }
                }
            }
        })
    }
}

/// Simulates a group that forgets closed logs: a lagging store reports the log from sequence 1, and a new
/// leader orders it again.
///
/// The state machine sees the log under a different lane. Stores see the original log ID.
#[derive(Clone, Debug, Default)]
pub(super) struct OrdersClosedLogsAgain(Arc<Mutex<Logs>>);

/// Added to the lane of a log that is ordered again. Real lanes are much lower.
const AGAIN: u32 = 200;

#[derive(Debug, Default)]
struct Logs {
    /// Maps (group, log number) to the log ID.
    numbers: BTreeMap<(u32, u32), LogName>,
    /// The topic ID of every record, by log and sequence.
    records: BTreeMap<LogName, BTreeMap<u64, u64>>,
    /// Closed logs with their ends, by group.
    closed: BTreeMap<u32, BTreeMap<LogName, u64>>,
}

impl Tamper for OrdersClosedLogsAgain {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ByName::boxed(self.clone()))
    }
}

impl TamperStream for OrdersClosedLogsAgain {
    fn request(&mut self, frame: Bytes) -> Bytes {
        requests(frame, |request| match &mut request.what {
            Some(session_request::What::Report(report)) => {
                let mut logs = lock(&self.0);
                report.logs.iter().for_each(|said| logs.note(said));
                if report.first {
                    logs.report_closed(report);
                }
            }
            what => no_digest(what),
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |message: &mut SessionResponses| {
            message.responses.iter_mut().for_each(|response| lock(&self.0).hear(response));
        })
    }
}

impl Logs {
    /// Tracks opened and closed logs from the order events, and restores the original ID of logs that are
    /// ordered again.
    fn hear(&mut self, response: &mut SessionResponse) {
        let Some(session_response::What::Facts(facts)) = &mut response.what else { return };
        for fact in facts.at.iter_mut().flat_map(|at| &mut at.facts) {
            match &mut fact.what {
                Some(fact::What::LogOpened(opened)) => {
                    let Some(log) = &mut opened.log else { continue };
                    if log.lane >= AGAIN {
                        log.lane -= AGAIN;
                    } else if let Ok(name) = LogName::try_from(*log) {
                        self.numbers.insert((facts.group, opened.number), name);
                    }
                }
                Some(fact::What::LogClosed(closed)) => {
                    if let Some(name) = self.numbers.get(&(facts.group, closed.number)).copied() {
                        self.closed.entry(facts.group).or_default().insert(name, closed.end);
                    }
                }
                _ => {}
            }
        }
    }

    fn note(&mut self, said: &LogReport) {
        let Some(Ok(name)) = said.log.map(LogName::try_from) else { return };
        let records = self.records.entry(name).or_default();
        let mut sequence = said.from;
        for run in &said.runs {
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
            let mut log = trunkline_wire::internal::LogName::from(*name);
            log.lane += AGAIN;
            let before = (name.ordinal.0 > 1).then_some(Predecessor { ordinal: 1, end: 1, overtaking: true });
            report.logs.push(LogReport { log: Some(log), from: 1, held: *end, runs, predecessor: before });
        }
    }
}

/// Treats an unreachable store as if it had stored everything, by removing it from the voters' cluster maps.
#[derive(Clone, Debug, Default)]
pub(super) struct TakesSilenceForHeld(Arc<Mutex<Stores>>);

#[derive(Debug, Default)]
struct Stores {
    /// Maps a store to its number of open sessions and the time when the last one closed.
    heard: BTreeMap<u64, (usize, Instant)>,
    maps: Vec<Voter>,
}

#[derive(Debug)]
struct Voter {
    whole: watch::Receiver<Arc<ClusterMap>>,
    heard: watch::Sender<Arc<ClusterMap>>,
}

impl TakesSilenceForHeld {
    /// Gives a voter a cluster map that omits unreachable stores.
    pub(super) fn host(&self, mut host: Host) -> Host {
        if host.identity.role != Role::MessageId {
            return host;
        }
        let (heard, map) = watch::channel(host.map.borrow().clone());
        lock(&self.0).maps.push(Voter { whole: host.map.clone(), heard });
        host.map = map;
        let stores = self.0.clone();
        host.process.spawn("silence", async move {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                lock(&stores).tell();
            }
        });
        host
    }
}

impl Stores {
    fn tell(&self) {
        let silent = |node: &NodeId| {
            self.heard.get(&node.0).is_some_and(|(open, since)| *open == 0 && since.elapsed() >= SILENCE_MAX)
        };
        for Voter { whole, heard } in &self.maps {
            let mut map = ClusterMap::clone(&whole.borrow());
            map.nodes.retain(|node| !silent(&node.id));
            let map = Arc::new(map);
            heard.send_if_modified(|was| {
                let changed = **was != *map;
                *was = map;
                changed
            });
        }
    }
}

impl Tamper for TakesSilenceForHeld {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        let listens = || Box::new(Listens { stores: self.0.clone(), store: None }) as Box<dyn TamperStream>;
        (path == order_service::SESSION.path()).then(listens)
    }
}

struct Listens {
    stores: Arc<Mutex<Stores>>,
    store: Option<u64>,
}

impl TamperStream for Listens {
    fn request(&mut self, frame: Bytes) -> Bytes {
        requests(frame, |request| {
            if let Some(session_request::What::Hello(hello)) = &request.what {
                let store = hello.envelope.unwrap_or_default().node;
                let mut stores = lock(&self.stores);
                stores.heard.entry(store).or_insert((0, Instant::now())).0 += 1;
                stores.tell();
                self.store = Some(store);
            }
        })
    }
}

impl Drop for Listens {
    fn drop(&mut self) {
        if let Some(store) = self.store {
            let mut stores = lock(&self.stores);
            if let Some((open, since)) = stores.heard.get_mut(&store) {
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
