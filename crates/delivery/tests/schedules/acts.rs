//! The actions of a schedule, their probabilities and their effects.

use proptest::prelude::*;
use trunkline_delivery::dispatcher::Event;

use crate::{ACK_DEADLINE_MS, STREAM, World, client};

/// The outcome of a Pop response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Comes,
    Lost,
    /// The response could not be sent, and the dispatcher is informed.
    TakenBack,
}

#[derive(Clone, Debug)]
pub(super) enum Act {
    Push(u64),
    /// Completes the long polls for which the store has messages.
    Arrive,
    /// A client pops, and processes the first `processed` messages of the response.
    Pop {
        client: usize,
        server: usize,
        messages_max: u64,
        processed: usize,
        fate: Fate,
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
    Left {
        server: usize,
    },
    /// Completes the commit in flight. It succeeds if it is both `applied` and `answered`.
    Commit {
        server: usize,
        applied: bool,
        answered: bool,
    },
    Time(u64),
    /// A server acquires the subscription, and the previous dispatcher is not notified.
    TakeOver {
        server: usize,
    },
    Shed {
        server: usize,
    },
    Release {
        server: usize,
    },
}

fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![16 => Just(Fate::Comes), 3 => Just(Fate::Lost), 1 => Just(Fate::TakenBack)]
}

pub(super) fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        2 => (1u64..20).prop_map(Act::Push),
        2 => Just(Act::Arrive),
        8 => (0usize..3, 0usize..2, 1u64..6, 0usize..6, fate(), any::<bool>()).prop_map(
            |(client, server, messages_max, processed, fate, waits)| {
                Act::Pop { client, server, messages_max, processed, fate, waits }
            }
        ),
        2 => (0usize..3, 0usize..2).prop_map(|(client, server)| Act::Ack { client, server }),
        1 => (0usize..3, 0usize..2, 0u64..800)
            .prop_map(|(client, server, delay_ms)| Act::Nack { client, server, delay_ms }),
        1 => (0usize..3, 0usize..2).prop_map(|(client, server)| Act::Extend { client, server }),
        1 => (0usize..2).prop_map(|server| Act::Left { server }),
        4 => (0usize..2, any::<bool>(), any::<bool>())
            .prop_map(|(server, applied, answered)| Act::Commit { server, applied, answered }),
        3 => (1u64..1_500).prop_map(Act::Time),
        1 => (0usize..2).prop_map(|server| Act::TakeOver { server }),
        1 => (0usize..2).prop_map(|server| Act::Shed { server }),
        1 => (0usize..2).prop_map(|server| Act::Release { server }),
    ]
}

impl World {
    pub(super) fn act(&mut self, act: &Act) {
        match *act {
            Act::Push(count) => self.last += count,
            Act::Arrive => (0..2).for_each(|server| self.read(server)),
            Act::Pop { client, server, messages_max, processed, fate, waits } => {
                self.pop(client, server, messages_max, processed, fate, waits);
            }
            Act::Ack { client, server } => {
                self.numbers += 1;
                let (ack, deadline_ms) = (self.numbers, self.now_ms + 1_000);
                let tokens = self.tokens(client);
                self.forget_holds(client, server);
                self.step(server, Event::Ack { ack, tokens, deadline_ms });
            }
            Act::Nack { client, server, delay_ms } => {
                self.numbers += 1;
                let ack = self.numbers;
                let tokens = self.tokens(client).into_iter().map(|token| (token, Some(delay_ms))).collect();
                for token in &self.echo[client] {
                    let here = &mut self.servers[server];
                    if here.holds.get(&token.id).is_some_and(|held| held.token == *token) {
                        here.holds.remove(&token.id);
                    }
                }
                self.step(server, Event::Nack { ack, tokens });
            }
            Act::Extend { client, server } => {
                self.numbers += 1;
                let (ack, due_ms) = (self.numbers, self.now_ms + u64::from(ACK_DEADLINE_MS));
                let tokens = self.tokens(client).into_iter().map(|token| (token, due_ms)).collect();
                for token in &self.echo[client] {
                    let held = self.servers[server].holds.get_mut(&token.id);
                    if let Some(held) = held.filter(|held| held.is_named_by(token)) {
                        held.due_ms = due_ms;
                    }
                }
                self.step(server, Event::Extend { ack, tokens });
            }
            Act::Left { server } => {
                let here = &mut self.servers[server];
                here.holds.retain(|_, held| held.client != STREAM);
                here.waiting.retain(|_, waiting| waiting.client != STREAM);
                self.step(server, Event::Left { client: client(STREAM) });
            }
            Act::Commit { server, applied, answered } => self.commit(server, applied, answered),
            Act::Time(ms) => self.advance(ms),
            Act::TakeOver { server } => self.take_over(server),
            Act::Shed { server } => {
                if let Some(dispatcher) = &mut self.servers[server].dispatcher {
                    dispatcher.shed();
                    self.step(server, Event::Time);
                }
            }
            Act::Release { server } => self.step(server, Event::Release),
        }
    }
}
