//! The actions of a schedule, their probabilities and their effects.

use proptest::prelude::*;
use trunkline_delivery::dispatcher::{Event, Nack};

use crate::{ACK_DEADLINE_MS, HeldDelivery, STREAM, World, client};

/// The outcome of a Pop response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseOutcome {
    Received,
    Lost,
    /// The response could not be sent, and the dispatcher is informed.
    Unsent,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    Push(u64),
    /// Completes the long polls for which the store has messages.
    Arrive,
    /// A client pops, and processes the first `processed` messages of the response.
    Pop {
        client: usize,
        server: usize,
        messages_max: u64,
        processed: usize,
        outcome: ResponseOutcome,
        waits: bool,
    },
    /// A client sends an Ack for the messages that it has processed.
    Ack {
        client: usize,
        server: usize,
    },
    /// A client nacks the messages that it has processed last.
    Nack {
        client: usize,
        server: usize,
        delay_ms: u64,
    },
    /// A client extends its ack deadlines.
    Extend {
        client: usize,
        server: usize,
    },
    /// The Consume stream ends.
    Disconnect {
        server: usize,
    },
    /// Completes one of the commits in flight. It succeeds if it is both `applied` and `answered`.
    Commit {
        server: usize,
        index: usize,
        applied: bool,
        answered: bool,
    },
    Time(u64),
    /// A server acquires the subscription, and the previous dispatcher is not notified.
    TakeOver {
        server: usize,
    },
    Evict {
        server: usize,
    },
    Release {
        server: usize,
    },
}

fn outcome() -> impl Strategy<Value = ResponseOutcome> {
    prop_oneof![16 => Just(ResponseOutcome::Received), 3 => Just(ResponseOutcome::Lost), 1 => Just(ResponseOutcome::Unsent)]
}

pub(super) fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        2 => (1u64..20).prop_map(Action::Push),
        2 => Just(Action::Arrive),
        8 => (0usize..3, 0usize..2, 1u64..6, 0usize..6, outcome(), any::<bool>()).prop_map(
            |(client, server, messages_max, processed, outcome, waits)| {
                Action::Pop { client, server, messages_max, processed, outcome, waits }
            }
        ),
        2 => (0usize..3, 0usize..2).prop_map(|(client, server)| Action::Ack { client, server }),
        1 => (0usize..3, 0usize..2, 0u64..800)
            .prop_map(|(client, server, delay_ms)| Action::Nack { client, server, delay_ms }),
        1 => (0usize..3, 0usize..2).prop_map(|(client, server)| Action::Extend { client, server }),
        1 => (0usize..2).prop_map(|server| Action::Disconnect { server }),
        4 => (0usize..2, 0usize..8, any::<bool>(), any::<bool>())
            .prop_map(|(server, index, applied, answered)| Action::Commit { server, index, applied, answered }),
        3 => (1u64..1_500).prop_map(Action::Time),
        1 => (0usize..2).prop_map(|server| Action::TakeOver { server }),
        1 => (0usize..2).prop_map(|server| Action::Evict { server }),
        1 => (0usize..2).prop_map(|server| Action::Release { server }),
    ]
}

impl World {
    pub(super) fn perform(&mut self, action: &Action) {
        match *action {
            Action::Push(count) => self.last += count,
            Action::Arrive => (0..2).for_each(|server| self.read(server)),
            Action::Pop { client, server, messages_max, processed, outcome, waits } => {
                self.pop(client, server, messages_max, processed, outcome, waits);
            }
            Action::Ack { client, server } => {
                self.numbers += 1;
                let (ack, deadline_ms) = (self.numbers, self.now_ms + 1_000);
                let tokens = self.tokens(client);
                self.forget_holds(client, server);
                self.step(server, Event::Ack { ack, tokens, deadline_ms });
            }
            Action::Nack { client, server, delay_ms } => {
                self.numbers += 1;
                let ack = self.numbers;
                let tokens =
                    self.tokens(client).into_iter().map(|token| Nack::new(token, Some(delay_ms))).collect();
                for token in &self.to_acknowledge[client] {
                    let state = &mut self.servers[server];
                    let is_current =
                        |held: &HeldDelivery| held.matches(token) && held.token.attempt == token.attempt;
                    if state.holds.get(&token.first_id().0).is_some_and(is_current) {
                        state.holds.remove(&token.first_id().0);
                    }
                }
                self.step(server, Event::Nack { ack, tokens, commit_by_ms: None });
            }
            Action::Extend { client, server } => {
                self.numbers += 1;
                let (ack, due_ms) = (self.numbers, self.now_ms + u64::from(ACK_DEADLINE_MS));
                let tokens = self.tokens(client).into_iter().map(|token| (token, due_ms)).collect();
                for token in &self.to_acknowledge[client] {
                    let held = self.servers[server].holds.get_mut(&token.first_id().0);
                    if let Some(held) = held.filter(|held| held.matches(token)) {
                        held.due_ms = due_ms;
                    }
                }
                self.step(server, Event::Extend { ack, tokens });
            }
            Action::Disconnect { server } => {
                let state = &mut self.servers[server];
                state.holds.retain(|_, held| held.client != STREAM);
                state.waiting.retain(|_, waiting| waiting.client != STREAM);
                self.step(server, Event::Disconnected { client: client(STREAM) });
            }
            Action::Commit { server, index, applied, answered } => {
                self.commit(server, index, applied, answered)
            }
            Action::Time(ms) => self.advance(ms),
            Action::TakeOver { server } => self.take_over(server),
            Action::Evict { server } => {
                if let Some(dispatcher) = &mut self.servers[server].dispatcher {
                    dispatcher.evict();
                    self.step(server, Event::Time);
                }
            }
            Action::Release { server } => self.step(server, Event::Release),
        }
    }
}
