//! The model's clients, and the checks on the messages that they receive.

use trunkline_delivery::dispatcher::AckMode;
use trunkline_delivery::dispatcher::{DeliveredMessage, Event, Pop};
use trunkline_delivery::token::Token;

use crate::acts::ResponseOutcome;
use crate::{ACK_DEADLINE_MS, HeldDelivery, Message, STREAM, WaitingPop, World, client, key_of};

impl World {
    pub(super) fn pop(
        &mut self,
        client_number: usize,
        server: usize,
        messages_max: u64,
        processed: usize,
        outcome: ResponseOutcome,
        waits: bool,
    ) {
        self.numbers += 1;
        let number = self.numbers;
        if self.servers[server].dispatcher.is_none() {
            return;
        }
        let waiting = WaitingPop { client: client_number, processed, outcome, last: self.last };
        self.forget_holds(client_number, server);
        self.drop_unacknowledged(client_number, server);
        self.servers[server].waiting.insert(number, waiting);
        let wait_ms = if waits { 500 } else { 0 };
        let pop = Pop {
            number,
            client: client(client_number),
            acked_tokens: self.to_acknowledge[client_number].iter().map(|&token| token.into()).collect(),
            acked_pops: Vec::new(),
            shard: None,
            partitions: Vec::new(),
            round: self.rounds[server],
            messages_max,
            bytes_max: 3_500,
            wait_until_ms: self.now_ms + wait_ms,
            deadline_ms: self.now_ms + 1_000,
            requests_handover: false,
            options: Default::default(),
        };
        self.step(server, Event::Pop(pop));
    }

    pub(super) fn tokens(&self, client: usize) -> Vec<Token> {
        self.to_acknowledge[client].iter().map(|&token| token.into()).collect()
    }

    /// Removes the deliveries that the client is about to acknowledge.
    pub(super) fn forget_holds(&mut self, client: usize, server: usize) {
        for token in &self.to_acknowledge[client] {
            let holds = &mut self.servers[server].holds;
            if holds.get(&token.first_id().0).is_some_and(|held| held.matches(token)) {
                holds.remove(&token.first_id().0);
            }
        }
    }

    /// Removes the deliveries that the client has lost or is not acknowledging, because the dispatcher may
    /// reassign them.
    fn drop_unacknowledged(&mut self, client: usize, server: usize) {
        let all = client != STREAM && self.mode == AckMode::OnNextPop;
        let lets_go =
            |held: &HeldDelivery| held.client == client && (all || (client == STREAM && held.is_lost));
        self.servers[server].holds.retain(|_, held| !lets_go(held));
    }

    /// Checks that each key is delivered in order, to one client at a time.
    pub(super) fn check_keys(
        &mut self,
        server: usize,
        client: usize,
        is_lost: bool,
        deliveries: &[DeliveredMessage<Message>],
    ) {
        if self.mode == AckMode::Immediate {
            return;
        }
        let due_ms = self.now_ms + u64::from(ACK_DEADLINE_MS);
        let state = &mut self.servers[server];
        for token in deliveries.iter().map(|delivery| delivery.token) {
            let id = token.first_id().0;
            if let Some(key) = key_of(id) {
                let mut holds = state.holds.iter();
                let others =
                    holds.find(|(other, held)| key_of(**other) == Some(key) && held.client != client);
                assert_eq!(
                    others.map(|(other, _)| other),
                    None,
                    "{id} for {client}, while its key is with another"
                );
                let before = (1..id).find(|lower| {
                    key_of(*lower) == Some(key)
                        && !self.processed.contains(lower)
                        && !state.holds.contains_key(lower)
                });
                assert_eq!(before, None, "{id} overtook a lower ID of its key");
            }
            let last = state.last.get(&id).filter(|(holder, _)| *holder == client);
            let since = last.map_or(token.attempt, |(_, since)| *since);
            state.last.insert(id, (client, since));
            state.holds.insert(id, HeldDelivery { client, due_ms, token, since, is_lost });
        }
    }

    pub(super) fn deliver(&mut self, deliveries: &[DeliveredMessage<Message>]) {
        for delivery in deliveries {
            assert_eq!(delivery.token.first_id().0, delivery.message.0);
            let id = delivery.token.first_id().0;
            let is_first = self.delivered.insert(id);
            if self.mode == AckMode::Immediate {
                assert!(is_first, "{id} was delivered twice in IMMEDIATE");
            } else if is_first && key_of(id).is_none() {
                let later = self.delivered.range(id + 1..).find(|later| key_of(**later).is_none());
                assert_eq!(later, None, "{id} was first delivered after a higher ID");
            }
        }
        let fresh = deliveries.iter().filter(|delivery| delivery.token.attempt == 1);
        let fresh: Vec<u64> = fresh.map(|delivery| delivery.token.first_id().0).collect();
        assert!(fresh.is_sorted(), "{fresh:?}");
    }

    pub(super) fn receive(
        &mut self,
        client: usize,
        processed: usize,
        deliveries: &[DeliveredMessage<Message>],
    ) {
        for id in deliveries.iter().map(|delivery| delivery.token.first_id().0) {
            self.received.insert(id);
            if key_of(id).is_some() && self.mode != AckMode::Immediate {
                let mut lower = (1..id).filter(|lower| key_of(*lower) == key_of(id));
                let missed = lower.find(|lower| !self.received.contains(lower));
                assert_eq!(
                    missed, None,
                    "{client} received {id} before any client received a lower ID of its key"
                );
            }
        }
        self.to_acknowledge[client] =
            deliveries.iter().take(processed).map(|delivery| delivery.token).collect();
        self.processed.extend(self.to_acknowledge[client].iter().map(|token| token.first_id().0));
    }
}
