//! The model's pop servers, which carry out the effects of their dispatchers.

use trunkline_delivery::dispatcher::{AckMode, Dispatcher, Effect, Event, Ownership, Policy, StoreRead};
use trunkline_delivery::token::{TokenKey, subscription_check};
use trunkline_position::{Acquire, ApplyResult, Commit, CommitRejection, Entry, PartitionCommit, PopNode};
use trunkline_types::{MessageId, NodeId, Partition};

use crate::acts::ResponseOutcome;
use crate::{ACK_DEADLINE_MS, Message, STREAM, Server, TOPIC, WaitingPop, World, consumer, key_of};

impl World {
    fn apply(&mut self, entry: Entry) -> ApplyResult {
        self.index += 1;
        let result = self.positions.apply(self.index, Entry::decode(&entry.encode()).unwrap());
        let committed = &self.found().partitions[0].acknowledged;
        for id in committed.iter().flatten().filter(|_| self.mode != AckMode::Immediate) {
            assert!(self.processed.contains(&id), "I5: {id} is acknowledged, and no client has processed it");
        }
        result
    }

    pub(super) fn take_over(&mut self, server: usize) {
        let dispatcher = PopNode { node: NodeId(1), datacenter: String::new(), address: String::new() };
        let token_seen = self.found().fencing_token;
        let entry = Entry::Acquire(Acquire { topic_id: TOPIC, consumer: consumer(), token_seen, dispatcher });
        let ApplyResult::Acquired(subscription) = self.apply(entry) else { panic!("not acquired") };
        let dispatcher = Dispatcher::new(Ownership {
            check: subscription_check(TOPIC, &consumer()),
            token_key: TokenKey(subscription.token_key.0, subscription.token_key.1),
            instance: subscription.instance,
            generation: subscription.generation,
            fencing_token: subscription.fencing_token,
            start_id: subscription.partitions[0].start_id,
            acknowledged: subscription.partitions[0].acknowledged.clone(),
            counts: subscription.counts.clone(),
            errors: subscription.errors.clone(),
            dead_lettering: subscription.dead_letter_keys.keys().copied().collect(),
            decisions: subscription.decisions.as_deref().cloned().unwrap_or_default(),
            policy: Policy {
                ack_mode: self.mode,
                ack_deadline_ms: ACK_DEADLINE_MS.into(),
                processing_time_max_ms: u32::MAX.into(),
                ..Policy::default()
            },
            skip_rules: Default::default(),
            further_partitions: Vec::new(),
        });
        self.servers[server] =
            Server { dispatcher: Some(dispatcher), subscription: Some(*subscription), ..Server::default() };
    }

    pub(super) fn step(&mut self, server: usize, event: Event<Message>) {
        let mut effects = Vec::new();
        self.servers[server].expire(self.now_ms);
        let Some(dispatcher) = &mut self.servers[server].dispatcher else { return };
        dispatcher.step(self.now_ms, event, &mut effects);
        for effect in effects {
            self.carry_out(server, effect);
        }
        self.read(server);
    }

    fn carry_out(&mut self, server: usize, effect: Effect<Message>) {
        let state = &mut self.servers[server];
        match effect {
            Effect::Deliver { pop, deliveries, expired } => {
                assert!(expired.is_empty());
                let WaitingPop { client, processed, outcome, last } =
                    state.waiting.remove(&pop).expect("it waits");
                if deliveries.is_empty() && self.mode != AckMode::Immediate {
                    let missed = (1..=last).find(|id| key_of(*id).is_none() && !self.delivered.contains(id));
                    assert_eq!(missed, None, "empty response although a message existed before the Pop");
                }
                if outcome == ResponseOutcome::Unsent {
                    if self.mode != AckMode::Immediate {
                        // Others may have been given later ones in the same step.
                        self.deliver(&deliveries);
                    }
                    let deliveries = deliveries.iter().map(|delivery| delivery.token).collect();
                    return self.step(server, Event::Undelivered { deliveries, expired });
                }
                let is_lost = outcome == ResponseOutcome::Lost;
                self.check_keys(server, client, is_lost, &deliveries);
                self.deliver(&deliveries);
                if !is_lost {
                    self.rounds[server] += u64::from(client == STREAM);
                    self.receive(client, processed, &deliveries);
                }
            }
            Effect::PopRejected { pop, .. } => {
                state.waiting.remove(&pop);
            }
            Effect::Read(request) | Effect::ReadRanges(request, _) => {
                state.reads[usize::from(request.wait)] = Some(request)
            }
            Effect::Commit { number, acknowledged, counts, released, .. } => {
                let subscription = state.subscription.as_ref().unwrap();
                let (instance, generation, token) =
                    (subscription.instance, subscription.generation, subscription.fencing_token);
                let part = PartitionCommit { acknowledged, counts, released, expired_end: MessageId(0) };
                let commit = Commit {
                    topic_id: TOPIC,
                    consumer: consumer(),
                    instance,
                    generation,
                    fencing_token: token,
                    partitions: [(Partition::FIRST, part)].into(),
                    dead_letter_keys: [].into(),
                    holds_messages: false,
                    decisions: Default::default(),
                    errors: Default::default(),
                };
                state.commits.push((number, commit));
            }
            Effect::Ended => *state = Server::default(),
            Effect::Acked { .. } | Effect::AckRejected { .. } | Effect::Skipped(_) => {}
            Effect::ReadNew(_) => panic!("the topic has one partition"),
            Effect::DeadLetter(dead) => panic!("there is no dead letter topic for {dead:?}"),
        }
    }

    /// Completes a read that finds messages or does not wait.
    pub(super) fn read(&mut self, server: usize) {
        let is_ready = |request: &mut StoreRead| !request.wait || request.from.0 <= self.last;
        let mut reads = self.servers[server].reads.iter_mut();
        if let Some(request) = reads.find_map(|read| read.take_if(is_ready)) {
            let until = (request.from.0 + request.messages_max).min(self.last + 1);
            let messages = (request.from.0..until).map(Message).collect();
            self.step(
                server,
                Event::Read {
                    number: request.number,
                    first_id: request.from,
                    messages,
                    has_more: until <= self.last,
                    earliest: MessageId(1),
                },
            );
        }
    }

    pub(super) fn commit(&mut self, server: usize, index: usize, applied: bool, answered: bool) {
        let commits = &mut self.servers[server].commits;
        let Some(index) = index.checked_rem(commits.len()) else { return };
        let (number, commit) = commits.remove(index);
        let result = applied.then(|| match self.apply(Entry::Commits(vec![commit])) {
            ApplyResult::Commits(mut results) => results.remove(0),
            other => panic!("{other:?}"),
        });
        let event = match result.filter(|_| answered) {
            Some(Ok(())) => Event::Committed { number },
            Some(Err(CommitRejection::Fenced(_))) => Event::CommitRejected { number },
            Some(other) => panic!("{other:?}"),
            None => Event::CommitFailed { number, retry_ms: 100 },
        };
        self.step(server, event);
    }

    pub(super) fn advance(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        loop {
            let wake = |server: &Server| server.dispatcher.as_ref().and_then(Dispatcher::wake_at);
            let next = self.servers.iter().filter_map(wake).min().filter(|&at| at <= until);
            let Some(at) = next else { break };
            assert!(at > self.now_ms, "a dispatcher never asks to be woken in the past");
            self.now_ms = at;
            (0..2).for_each(|server| self.step(server, Event::Time));
        }
        self.now_ms = until;
    }
}
