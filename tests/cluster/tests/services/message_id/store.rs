use std::collections::{BTreeMap, VecDeque};

use trunkline_rpc::{CallOptions, Peer, Receiver, Sender, Task, TrafficClass};
use trunkline_types::{Incarnation, Lane, LogId, Ordinal, Sequence};
use trunkline_wire::internal::order_service::SESSION;
use trunkline_wire::internal::session_request::Kind as Says;
use trunkline_wire::internal::session_response::Kind;
use trunkline_wire::internal::{
    Cutover, Digest, EntryEvents, GroupCursor, Heartbeat, LogProgress, OrderEvent, Report, SessionHello,
    SessionRequest, SessionRequests, SessionResponses, StoreProgress, TopicProgress,
};

use super::*;

/// A store's end of a session with one voter. It sends only what the test gives it, also if that is invalid.
pub(super) struct ScriptedStore {
    pub(super) node: SimulatedNode,
    pub(super) group: u32,
    session: u64,
    sender: Sender<SessionRequests>,
    receiver: Receiver<SessionResponses>,
    received: VecDeque<Kind>,
    heartbeats: Option<Task>,
    /// The events received so far, with their log index. Those that the session sends at its start have index
    /// 0.
    pub(super) events: Vec<(u64, OrderEvent)>,
    pub(super) applied: u64,
    /// The voter's running hash at `applied`.
    pub(super) hash: u64,
}

impl ScriptedStore {
    /// Opens a session with the voter in the datacenter `voter`, as the first store of `datacenter`.
    pub(super) async fn open(cluster: &Cluster, datacenter: &str, voter: &str, events_from: u64) -> Self {
        let node = node(Role::MessageStore, &datacenter.into(), 1);
        let node = SimulatedNode::start(&cluster.network, &cluster.map, &node, 1);
        Self::open_on(node, cluster, voter, events_from, 1).await.unwrap()
    }

    pub(super) async fn open_on(
        node: SimulatedNode,
        cluster: &Cluster,
        voter: &str,
        events_from: u64,
        session: u64,
    ) -> Result<Self, Status> {
        let buckets = vec![u32::from(cluster.groups.bucket_of("orders").0)];
        let cursor = GroupCursor { events_from, buckets, ..GroupCursor::default() };
        Self::resume(node, cluster, voter, cursor, session).await
    }

    pub(super) async fn resume(
        node: SimulatedNode,
        cluster: &Cluster,
        voter: &str,
        cursor: GroupCursor,
        session: u64,
    ) -> Result<Self, Status> {
        let peer = Peer::new(cluster.address(voter), TrafficClass::Calls);
        let (sender, mut receiver) = node.ctx.network.open(&peer, SESSION, CallOptions::default()).await?;
        let group = cluster.group().to_u32();
        let hello = SessionHello {
            envelope: Some(node.ctx.envelope()),
            groups: vec![GroupCursor { group, ..cursor }],
        };
        sender.send(&single_request(Says::Hello(hello))).await.unwrap();
        let mut received = VecDeque::new();
        enqueue(receiver.next().await?, &mut received);
        assert!(matches!(received.pop_front(), Some(Kind::Welcome(_))));
        let heartbeat_sender = sender.clone();
        let heartbeats = node.ctx.process.spawn("heartbeat", async move {
            while heartbeat_sender.send(&single_request(Says::Heartbeat(Heartbeat {}))).await.is_ok() {
                sleep(Duration::from_millis(500)).await;
            }
        });
        let heartbeats = Some(heartbeats);
        Ok(Self {
            node,
            group,
            session,
            sender,
            receiver,
            received,
            heartbeats,
            events: Vec::new(),
            applied: 0,
            hash: 0,
        })
    }

    /// Stops sending heartbeats.
    pub(super) fn stop_heartbeats(&mut self) {
        if let Some(heartbeats) = self.heartbeats.take() {
            heartbeats.abort();
        }
    }

    async fn send(&self, kind: Says) {
        self.sender.send(&single_request(kind)).await.unwrap();
    }

    pub(super) async fn report(&mut self, first: bool, logs: Vec<LogReport>) {
        self.send(Says::Report(Report {
            group: self.group,
            session: self.session,
            first,
            logs,
            background: false,
        }))
        .await;
    }

    pub(super) async fn restart_reports(&mut self, logs: Vec<LogReport>) {
        self.session += 1;
        self.report(true, logs).await;
    }

    /// Reports that the store has applied the events up to `event_index`.
    pub(super) async fn report_progress(&self, event_index: u64) {
        self.report_incomplete(event_index, &[]).await;
    }

    /// Like `report_progress`, but also reports the closed `logs` as incomplete.
    pub(super) async fn report_incomplete(&self, event_index: u64, logs: &[LogId]) {
        let lacking = logs.iter().map(|&log| LogProgress { log: Some(log.into()), durable_end: 2 }).collect();
        self.send(Says::Progress(StoreProgress {
            group: self.group,
            event_index,
            incomplete: lacking,
            ..StoreProgress::default()
        }))
        .await;
    }

    /// Reports that the store can read the IDs of a topic below `readable_end`.
    pub(super) async fn report_readable(&self, topic_id: u64, readable_end: u64) {
        let (group, event_index) = (self.group, self.applied);
        let topics = vec![TopicProgress { topic_id, readable_end, ..TopicProgress::default() }];
        self.send(Says::Progress(StoreProgress { group, event_index, topics, ..StoreProgress::default() }))
            .await;
    }

    pub(super) async fn digest(&self, logs: &[(LogId, u64)]) {
        let digest = trunkline_ordering::group::digest(logs.iter().map(|&(log, end)| (log, Sequence(end))));
        let logs = u32::try_from(logs.len()).unwrap();
        self.send(Says::Digest(Digest { group: self.group, session: self.session, digest, logs })).await;
    }

    /// Returns the next response that is not a heartbeat, a stall report or a batch of events.
    pub(super) async fn next(&mut self) -> Result<Kind, Status> {
        loop {
            match self.receive().await? {
                Some(Kind::Events(_) | Kind::Heartbeat(_) | Kind::Stalled(_)) => {}
                Some(kind) => return Ok(kind),
                None => return Err(Status::ok("the session has ended")),
            }
        }
    }

    /// Waits up to 5 s for the voter to report that it is stalled.
    pub(super) async fn stalled(&mut self) {
        let waiting = async { while !matches!(self.receive().await.unwrap().unwrap(), Kind::Stalled(_)) {} };
        tokio::time::timeout(Duration::from_secs(5), waiting).await.expect("the voter reports it");
    }

    async fn receive(&mut self) -> Result<Option<Kind>, Status> {
        while self.received.is_empty() {
            let Some(message) = self.receiver.next().await? else { return Ok(None) };
            enqueue(Some(message), &mut self.received);
        }
        let kind = self.received.pop_front();
        if let Some(Kind::Events(events)) = &kind {
            assert_eq!(events.group, self.group);
            for EntryEvents { index, events, .. } in events.entries.clone() {
                self.events.extend(events.into_iter().map(|event| (index, event)));
            }
            (self.applied, self.hash) = (events.applied, events.hash);
        }
        Ok(kind)
    }

    /// Receives events until `records` records are ordered in total. Returns the IDs of each topic in log
    /// order.
    pub(super) async fn ordered(&mut self, records: u64) -> BTreeMap<u64, Vec<u64>> {
        let receiving = async {
            while self.ids().values().map(|ids| ids.len() as u64).sum::<u64>() < records {
                self.receive().await.unwrap().unwrap();
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(30), receiving).await;
        result.unwrap_or_else(|_| panic!("{:?} of {records}", self.ids()));
        self.ids()
    }

    pub(super) fn ids(&self) -> BTreeMap<u64, Vec<u64>> {
        let mut ids: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (_, event) in &self.events {
            if let Some(order_event::Kind::Ordered(ordered)) = &event.kind {
                for run in &ordered.runs {
                    ids.entry(run.topic_id).or_default().extend(run.first_id..run.first_id + run.count);
                }
            }
        }
        ids
    }

    /// Waits until the events up to `index` have arrived.
    pub(super) async fn wait_applied(&mut self, index: u64) {
        let receiving = async {
            while self.applied < index {
                self.receive().await.unwrap().unwrap();
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(30), receiving).await;
        result.unwrap_or_else(|_| panic!("{} of {index}", self.applied));
    }

    /// Waits for the cutover of `map_version`, and returns the index with which it has arrived.
    pub(super) async fn cutover(&mut self, map_version: u64) -> u64 {
        let cutover = Some(order_event::Kind::Cutover(Cutover { map_version }));
        let receiving = async {
            loop {
                if let Some((index, _)) = self.events.iter().find(|(_, event)| event.kind == cutover) {
                    return *index;
                }
                self.receive().await.unwrap().unwrap();
            }
        };
        tokio::time::timeout(Duration::from_secs(30), receiving).await.expect("the cutover is committed")
    }

    /// Returns the ID of this store's first log in the bucket of "orders".
    pub(super) fn log(&self, cluster: &Cluster) -> LogId {
        log(cluster, &self.node)
    }
}

fn single_request(kind: Says) -> SessionRequests {
    SessionRequests { requests: vec![SessionRequest { kind: Some(kind) }], congested: false }
}

fn enqueue(message: Option<SessionResponses>, received: &mut VecDeque<Kind>) {
    let responses = message.unwrap_or_default().responses;
    received.extend(responses.into_iter().filter_map(|response| response.kind));
}

pub(super) fn log(cluster: &Cluster, node: &SimulatedNode) -> LogId {
    let Incarnation { counter, random } = node.ctx.identity.incarnation;
    LogId {
        bucket: cluster.groups.bucket_of("orders"),
        node: node.ctx.identity.node,
        incarnation: Incarnation { counter, random },
        lane: Lane(0),
        ordinal: Ordinal(1),
    }
}

/// Returns a report that `runs` of (topic ID, count) are durable in `log`, starting at sequence `from`.
pub(super) fn log_report(log: LogId, from: u64, runs: &[(u64, u64)]) -> LogReport {
    let durable_end = from + runs.iter().map(|run| run.1).sum::<u64>();
    let runs = runs.iter().map(|&(topic_id, count)| Run { topic_id, count, ..Run::default() }).collect();
    LogReport { log: Some(log.into()), from, durable_end, runs, ..LogReport::default() }
}
