//! The fake orderer's sessions: receives reports from stores and sends them order events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;
use trunkline_api::Status;
use trunkline_rpc::{Receiver, Responder};
use trunkline_types::{GroupId, LogId, NodeId};
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::convert::producer_seq;
use trunkline_wire::internal::{
    CheckpointCompared, EntryEvents, EventsUnavailable, Heartbeat, OrderEvent, OrderEvents, Report,
    SessionRequest, SessionRequests, SessionResponse, SessionResponses, SessionWelcome, StoreProgress,
    order_event, session_request, session_response,
};

use super::{Log, Orderer, State};

impl Orderer {
    pub(super) async fn session(
        self,
        mut requests: Receiver<SessionRequests>,
        responses: Responder<SessionResponses>,
    ) -> Result<(), Status> {
        let mut first = requests.next().await?.unwrap_or_default().requests.into_iter();
        let Some(SessionRequest { kind: Some(session_request::Kind::Hello(hello)) }) = first.next() else {
            return Err(Status::invalid_argument("hello"));
        };
        let (store, incarnation) =
            (NodeId(hello.envelope.unwrap().node), hello.envelope.unwrap().incarnation());
        let hello_response = session_response::Kind::Welcome(SessionWelcome { envelope: hello.envelope });
        send(&responses, hello_response).await?;
        let mut next: BTreeMap<u16, (u64, &[u32])> = hello
            .groups
            .iter()
            .map(|g| (GroupId::from_u32(g.group).unwrap().number, (g.events_from, &g.buckets[..])))
            .collect();
        self.with(|state| {
            state.sessions += 1;
            // A new session reports everything again.
            state.topic_progress.retain(|(reporter, _), _| *reporter != store);
            for group in next.keys() {
                state.groups.entry(*group).or_default().end_incarnations(store, incarnation.counter);
            }
        });
        let hash = self.state.lock().unwrap().hash;
        for cursor in &hello.groups {
            if let Some(checkpoint) = cursor.checkpoint.filter(|_| hash != 0) {
                let compared = CheckpointCompared { group: cursor.group, matches: checkpoint.hash == hash };
                send(&responses, session_response::Kind::Compared(compared)).await?;
            }
        }
        let mut aliases = AliasDecoder::default();
        self.handle_requests(store, first, &mut aliases)?;
        let mut behind = BTreeSet::new();
        let mut changed = self.changed.subscribe();
        for (&group, &(from, buckets)) in &next {
            self.send_preamble(group, from, buckets, &responses).await?;
        }
        loop {
            for (&group, (next, buckets)) in &mut next {
                self.send_events(group, next, buckets, &mut behind, &responses).await?;
            }
            tokio::select! {
                biased;
                message = requests.next() => match message? {
                    Some(message) => self.handle_requests(store, message.requests.into_iter(), &mut aliases)?,
                    None => return Ok(()),
                },
                waited = timeout(Duration::from_millis(500), changed.changed()) => if waited.is_err() {
                    send(&responses, session_response::Kind::Heartbeat(Heartbeat {})).await?;
                }
            }
        }
    }

    fn handle_requests(
        &self,
        store: NodeId,
        requests: impl Iterator<Item = SessionRequest>,
        aliases: &mut AliasDecoder,
    ) -> Result<(), Status> {
        for mut request in requests {
            aliases.decode(&mut request)?;
            match request.kind {
                Some(session_request::Kind::Report(report)) => self.report(store, report),
                Some(session_request::Kind::Progress(progress)) => self.handle_progress(store, progress),
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends the log numbers and the cutovers of the events before the store's first requested one.
    async fn send_preamble(
        &self,
        group: u16,
        from: u64,
        buckets: &[u32],
        to: &Responder<SessionResponses>,
    ) -> Result<(), Status> {
        let events = self.state.lock().unwrap().groups.get(&group).map_or(Vec::new(), |state| {
            let before = state.events.iter().filter(|at| at.index < from).flat_map(|at| &at.events);
            let is_cutover = |fact: &&OrderEvent| matches!(fact.kind, Some(order_event::Kind::Cutover(_)));
            let cutover = before.clone().rfind(is_cutover);
            let closed: BTreeSet<u32> = before
                .filter_map(|fact| match &fact.kind {
                    Some(order_event::Kind::LogClosed(closed)) => Some(closed.number),
                    _ => None,
                })
                .collect();
            let opened = |fact: &&OrderEvent| match &fact.kind {
                Some(order_event::Kind::LogOpened(opened)) => !closed.contains(&opened.number),
                _ => false,
            };
            // Like a voter, this includes the logs that are opened after `from`.
            let all = state.events.iter().flat_map(|at| &at.events);
            all.filter(opened).filter(|fact| state.is_for(fact, buckets)).chain(cutover).cloned().collect()
        });
        let events = OrderEvents {
            group: packed(group),
            entries: vec![EntryEvents { index: 0, events, commit_time_ms: 0 }],
            applied: from - 1,
            hash: 0,
        };
        send(to, session_response::Kind::Events(events)).await
    }

    async fn send_events(
        &self,
        group: u16,
        next: &mut u64,
        buckets: &[u32],
        behind: &mut BTreeSet<u16>,
        to: &Responder<SessionResponses>,
    ) -> Result<(), Status> {
        let (at, kept_from) =
            self.state.lock().unwrap().groups.get(&group).map_or((Vec::new(), 0), |state| {
                let sent = usize::try_from(*next - 1).unwrap().min(state.events.len());
                let mut entries = state.events[sent..].to_vec();
                entries
                    .iter_mut()
                    .for_each(|entry| entry.events.retain(|event| state.is_for(event, buckets)));
                (entries, state.kept_from)
            });
        if *next < kept_from {
            if behind.insert(group) {
                let notice = EventsUnavailable { group: packed(group), events_from: kept_from };
                send(to, session_response::Kind::EventsUnavailable(notice)).await?;
            }
            return Ok(());
        }
        let Some(last) = at.last().map(|at| at.index) else { return Ok(()) };
        *next = last + 1;
        let hash = self.state.lock().unwrap().hash;
        send(
            to,
            session_response::Kind::Events(OrderEvents {
                group: packed(group),
                entries: at,
                applied: last,
                hash,
            }),
        )
        .await
    }

    fn report(&self, store: NodeId, report: Report) {
        let number = GroupId::from_u32(report.group).unwrap().number;
        self.with(|state| {
            let group = state.groups.entry(number).or_default();
            let log_ids: Vec<LogId> =
                report.logs.iter().map(|reported| LogId::try_from(reported.log.unwrap()).unwrap()).collect();
            if report.first {
                group.logs.values_mut().for_each(|log| log.durable_ends.retain(|&other, _| other != store));
            }
            for reported in report.logs {
                let name = LogId::try_from(reported.log.unwrap()).unwrap();
                if group.closed.contains(&name) {
                    continue;
                }
                let log = group.logs.entry(name).or_insert(Log { ordered: 1, ..Log::default() });
                log.predecessor = log.predecessor.or(reported.predecessor);
                log.durable_ends.insert(store, reported.durable_end);
                let mut seq = reported.from;
                for run in reported.runs {
                    let first = seq;
                    for _ in 0..run.count {
                        let key = producer_seq(&run.producer_id, run.producer_sequence).unwrap();
                        log.records.insert(
                            seq,
                            (run.topic_id, key.map(|key| key.plus(seq - first)), run.seen_below),
                        );
                        seq += 1;
                    }
                }
                assert!(seq <= reported.durable_end, "a run reaches beyond what is on disk");
            }
            if !state.paused {
                group.order(&state.map, log_ids);
            }
        });
    }

    fn handle_progress(&self, store: NodeId, progress: StoreProgress) {
        let number = GroupId::from_u32(progress.group).unwrap().number;
        let closed = {
            let mut state = self.state.lock().unwrap();
            let State { map, groups, closing, topic_progress: topics_held, .. } = &mut *state;
            topics_held
                .extend(progress.topics.iter().map(|progress| ((store, progress.topic_id), *progress)));
            let group = groups.entry(number).or_default();
            group.progress.insert(store, progress);
            *closing && group.close(map)
        };
        if closed {
            self.changed.send_modify(|version| *version += 1);
        }
    }
}

fn packed(group: u16) -> u32 {
    GroupId::ordering(group).to_u32()
}

async fn send(to: &Responder<SessionResponses>, kind: session_response::Kind) -> Result<(), Status> {
    to.send(&SessionResponses { responses: vec![SessionResponse { kind: Some(kind) }] })
        .await
        .map_err(|_| Status::unavailable("gone"))
}
