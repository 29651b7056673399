//! The fake orderer's sessions: receives reports from stores and sends them order events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;
use trunkline_ports::{Receiver, Responder};
use trunkline_types::{GroupId, LogName, NodeId};
use trunkline_wire::Status;
use trunkline_wire::convert::produced;
use trunkline_wire::internal::{
    Behind, CheckpointCompared, Fact, Facts, FactsAt, Heartbeat, Held, Report, SessionRequest,
    SessionRequests, SessionResponse, SessionResponses, SessionWelcome, fact, session_request,
    session_response,
};
use trunkline_wire::short::Restoring;

use super::{Log, Orderer, State};

impl Orderer {
    pub(super) async fn session(
        self,
        mut requests: Receiver<SessionRequests>,
        responses: Responder<SessionResponses>,
    ) -> Result<(), Status> {
        let mut first = requests.next().await?.unwrap_or_default().requests.into_iter();
        let Some(SessionRequest { what: Some(session_request::What::Hello(hello)) }) = first.next() else {
            return Err(Status::invalid_argument("hello"));
        };
        let (store, boot) = (NodeId(hello.envelope.unwrap().node), hello.envelope.unwrap().boot());
        let welcome = session_response::What::Welcome(SessionWelcome { envelope: hello.envelope });
        send(&responses, welcome).await?;
        let mut next: BTreeMap<u16, u64> =
            hello.groups.iter().map(|g| (GroupId::from_u32(g.group).unwrap().number, g.facts_from)).collect();
        self.with(|state| {
            state.sessions += 1;
            // A new session reports everything again.
            state.topics_held.retain(|(said_by, _), _| *said_by != store);
            for group in next.keys() {
                state.groups.entry(*group).or_default().end_boots(store, boot.counter);
            }
        });
        let hash = self.state.lock().unwrap().hash;
        for cursor in &hello.groups {
            if let Some(checkpoint) = cursor.checkpoint.filter(|_| hash != 0) {
                let compared = CheckpointCompared { group: cursor.group, matches: checkpoint.hash == hash };
                send(&responses, session_response::What::Compared(compared)).await?;
            }
        }
        let mut names = Restoring::default();
        self.said(store, first, &mut names)?;
        let mut behind = BTreeSet::new();
        let mut changed = self.changed.subscribe();
        for (&group, &from) in &next {
            self.tell_numbers(group, from, &responses).await?;
        }
        loop {
            for (&group, next) in &mut next {
                self.tell_facts(group, next, &mut behind, &responses).await?;
            }
            tokio::select! {
                biased;
                message = requests.next() => match message? {
                    Some(message) => self.said(store, message.requests.into_iter(), &mut names)?,
                    None => return Ok(()),
                },
                waited = timeout(Duration::from_millis(500), changed.changed()) => if waited.is_err() {
                    send(&responses, session_response::What::Heartbeat(Heartbeat {})).await?;
                }
            }
        }
    }

    fn said(
        &self,
        store: NodeId,
        requests: impl Iterator<Item = SessionRequest>,
        names: &mut Restoring,
    ) -> Result<(), Status> {
        for mut request in requests {
            names.restore(&mut request)?;
            match request.what {
                Some(session_request::What::Report(report)) => self.report(store, report),
                Some(session_request::What::Held(held)) => self.take_held(store, held),
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends the log numbers that were assigned by events before the store's first requested one.
    async fn tell_numbers(
        &self,
        group: u16,
        from: u64,
        to: &Responder<SessionResponses>,
    ) -> Result<(), Status> {
        let facts = self.state.lock().unwrap().groups.get(&group).map_or(Vec::new(), |known| {
            let early = known.facts.iter().filter(|at| at.index < from.max(known.kept_from));
            let before = known.facts.iter().filter(|at| at.index < from).flat_map(|at| &at.facts);
            let closed: BTreeSet<u32> = before
                .filter_map(|fact| match &fact.what {
                    Some(fact::What::LogClosed(closed)) => Some(closed.number),
                    _ => None,
                })
                .collect();
            let opened = |fact: &&Fact| match &fact.what {
                Some(fact::What::LogOpened(opened)) => !closed.contains(&opened.number),
                _ => false,
            };
            early.flat_map(|at| at.facts.iter().filter(opened).cloned()).collect()
        });
        let facts = Facts {
            group: packed(group),
            at: vec![FactsAt { index: 0, facts, order_time_ms: 0 }],
            applied: from - 1,
            hash: 0,
        };
        send(to, session_response::What::Facts(facts)).await
    }

    async fn tell_facts(
        &self,
        group: u16,
        next: &mut u64,
        behind: &mut BTreeSet<u16>,
        to: &Responder<SessionResponses>,
    ) -> Result<(), Status> {
        let (at, kept_from) =
            self.state.lock().unwrap().groups.get(&group).map_or((Vec::new(), 0), |known| {
                let told = usize::try_from(*next - 1).unwrap().min(known.facts.len());
                (known.facts[told..].to_vec(), known.kept_from)
            });
        if *next < kept_from {
            if behind.insert(group) {
                let told = Behind { group: packed(group), facts_from: kept_from };
                send(to, session_response::What::Behind(told)).await?;
            }
            return Ok(());
        }
        let Some(last) = at.last().map(|at| at.index) else { return Ok(()) };
        *next = last + 1;
        let hash = self.state.lock().unwrap().hash;
        send(to, session_response::What::Facts(Facts { group: packed(group), at, applied: last, hash })).await
    }

    fn report(&self, store: NodeId, report: Report) {
        let number = GroupId::from_u32(report.group).unwrap().number;
        self.with(|state| {
            let group = state.groups.entry(number).or_default();
            let named: Vec<LogName> =
                report.logs.iter().map(|said| LogName::try_from(said.log.unwrap()).unwrap()).collect();
            if report.first {
                group.logs.values_mut().for_each(|log| log.held.retain(|&other, _| other != store));
            }
            for said in report.logs {
                let name = LogName::try_from(said.log.unwrap()).unwrap();
                if group.closed.contains(&name) {
                    continue;
                }
                let log = group.logs.entry(name).or_insert(Log { ordered: 1, ..Log::default() });
                log.predecessor = log.predecessor.or(said.predecessor);
                log.held.insert(store, said.held);
                let mut seq = said.from;
                for run in said.runs {
                    let first = seq;
                    for _ in 0..run.count {
                        let of = produced(&run.producer_id, run.producer_sequence).unwrap();
                        log.kinds.insert(seq, (run.topic_id, of.map(|of| of.plus(seq - first))));
                        seq += 1;
                    }
                }
                assert!(seq <= said.held, "a run reaches beyond what is on disk");
            }
            if !state.stopped {
                group.order(&state.map, named);
            }
        });
    }

    fn take_held(&self, store: NodeId, held: Held) {
        let number = GroupId::from_u32(held.group).unwrap().number;
        let closed = {
            let mut state = self.state.lock().unwrap();
            let State { map, groups, closing, topics_held, .. } = &mut *state;
            topics_held.extend(held.topics.iter().map(|held| ((store, held.topic_id), *held)));
            let group = groups.entry(number).or_default();
            group.helds.insert(store, held);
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

async fn send(to: &Responder<SessionResponses>, what: session_response::What) -> Result<(), Status> {
    to.send(&SessionResponses { responses: vec![SessionResponse { what: Some(what) }] })
        .await
        .map_err(|_| Status::unavailable("gone"))
}
