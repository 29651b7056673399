//! Mutants in message delivery and acknowledgement tracking.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use trunkline_delivery::dispatcher::{Token, TokenKey};
use trunkline_types::Generation;
use trunkline_wire::internal::{
    AcquireRequest, AcquireResponse, CommitAllRequest, CommitRequest, ForwardPopRequest, ForwardPopResponse,
    Range, StoredSubscription, forward_pop_response, pop_peer_service, position_service,
};
use trunkline_wire::v1::{AckRequest, PopRequest, PopResponse, pop_service};
use trunkline_wire::{Message, Status};

use super::tamper::{Tamper, edit, lock};

fn decoded<M: Message + Default>(bytes: &Bytes) -> M {
    M::decode(bytes.clone()).unwrap_or_default()
}

/// Returns the subscription in an `ACQUIRE` response, or `None` for other methods.
fn acquired(path: &str, answer: &Bytes) -> Option<StoredSubscription> {
    (path == position_service::ACQUIRE.path())
        .then(|| decoded::<AcquireResponse>(answer).subscription)
        .flatten()
}

fn edit_commits(path: &str, request: Bytes, change: impl Fn(&mut CommitRequest)) -> Bytes {
    if path != position_service::COMMIT_ALL.path() {
        return request;
    }
    edit(request, |all: &mut CommitAllRequest| all.commits.iter_mut().for_each(change))
}

/// (topic, consumer).
type Subscription = (String, String);

/// The highest ID that any dispatcher has delivered, per subscription.
#[derive(Clone, Debug, Default)]
pub(super) struct HandedOut(Arc<Mutex<BTreeMap<Subscription, u64>>>);

impl HandedOut {
    fn note(&self, pop: &PopRequest, response: &PopResponse) {
        let ids = response.deliveries.iter().filter_map(|delivery| delivery.message.as_ref());
        let Some(highest) = ids.map(|message| message.message_id).max() else { return };
        let mut handed_out = lock(&self.0);
        let known = handed_out.entry((pop.topic.clone(), pop.consumer.clone())).or_default();
        *known = highest.max(*known);
    }
}

/// After a takeover, marks everything that the previous dispatcher delivered as acknowledged.
#[derive(Clone, Debug, Default)]
pub(super) struct TakesHandedOutForDelivered(pub(super) HandedOut);

impl Tamper for TakesHandedOutForDelivered {
    fn answer(
        &self,
        path: &'static str,
        request: &Bytes,
        answer: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        let answer = answer?;
        if path == pop_service::POP.path() {
            self.0.note(&decoded(request), &decoded(&answer));
        } else if path == pop_peer_service::FORWARD_POP.path() {
            let (request, response): (ForwardPopRequest, ForwardPopResponse) =
                (decoded(request), decoded(&answer));
            if let Some(forward_pop_response::Outcome::Answered(response)) = response.outcome {
                self.0.note(&request.pop.unwrap_or_default(), &response);
            }
        } else if path == position_service::ACQUIRE.path() {
            let request: AcquireRequest = decoded(request);
            return Ok(edit(answer, |response: &mut AcquireResponse| {
                let Some(stored) = response.subscription.as_mut().filter(|_| response.acquired) else {
                    return;
                };
                let key = (stored.topic.clone(), request.consumer);
                let highest = lock(&self.0.0).get(&key).copied().unwrap_or(0);
                if highest >= stored.start_id {
                    let rest = stored.acknowledged.iter().map(|range| range.to).max().unwrap_or(0);
                    stored.acknowledged = vec![Range { from: stored.start_id, to: rest.max(highest + 1) }];
                }
            }));
        }
        Ok(answer)
    }
}

/// Treats the position as a high-water mark: acknowledging an ID also acknowledges all lower IDs.
#[derive(Clone, Debug, Default)]
pub(super) struct CommitsHighWaterMarks {
    /// Maps (topic ID, consumer) to the subscription's start ID.
    begins: Arc<Mutex<BTreeMap<(u64, String), u64>>>,
}

impl Tamper for CommitsHighWaterMarks {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        edit_commits(path, request, |commit| {
            let begins = lock(&self.begins).get(&(commit.topic_id, commit.consumer.clone())).copied();
            let highest = commit.acknowledged.iter().map(|range| range.to).max();
            if let (Some(from), Some(to)) = (begins, highest) {
                commit.acknowledged = vec![Range { from: from.min(to - 1), to }];
            }
        })
    }

    fn answer(
        &self,
        path: &'static str,
        _request: &Bytes,
        answer: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        let answer = answer?;
        if let Some(stored) = acquired(path, &answer) {
            lock(&self.begins).insert((stored.topic_id, stored.consumer), stored.start_id);
        }
        Ok(answer)
    }
}

/// Replaces the fencing token of every commit with the current dispatcher's token.
#[derive(Clone, Debug, Default)]
pub(super) struct CommitsWithoutToken {
    /// Maps (topic ID, consumer) to the newest fencing token.
    newest: Arc<Mutex<BTreeMap<(u64, String), u64>>>,
}

impl Tamper for CommitsWithoutToken {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        edit_commits(path, request, |commit| {
            let newest = lock(&self.newest).get(&(commit.topic_id, commit.consumer.clone())).copied();
            commit.fencing_token = newest.unwrap_or(commit.fencing_token);
        })
    }

    fn answer(
        &self,
        path: &'static str,
        _request: &Bytes,
        answer: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        let answer = answer?;
        if let Some(stored) = acquired(path, &answer) {
            let key = (stored.topic_id, stored.consumer);
            let mut newest = lock(&self.newest);
            let known = newest.entry(key).or_default();
            *known = stored.fencing_token.max(*known);
        }
        Ok(answer)
    }
}

/// Signs ack tokens again with the current generation, so tokens from before a seek stay valid.
#[derive(Clone, Debug, Default)]
pub(super) struct ForgetsGenerations {
    /// The signing parameters from each subscription's latest acquire.
    present: Arc<Mutex<BTreeMap<Subscription, Signer>>>,
}

/// (instance, generation, key).
type Signer = (u64, u64, TokenKey);

impl ForgetsGenerations {
    fn renew(&self, topic: &str, consumer: &str, tokens: &mut [Bytes]) {
        let present = lock(&self.present).get(&(topic.to_owned(), consumer.to_owned())).copied();
        let Some((instance, generation, key)) = present else { return };
        for bytes in tokens {
            if let Ok(Token::Delivery(mut token)) = Token::decode(bytes)
                && token.instance == instance
            {
                token.generation = Generation(generation);
                *bytes = key.sign_delivery(token).encode().into();
            }
        }
    }
}

impl Tamper for ForgetsGenerations {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        if path == pop_service::POP.path() {
            return edit(request, |pop: &mut PopRequest| {
                self.renew(&pop.topic, &pop.consumer, &mut pop.previous);
            });
        }
        if path == pop_service::ACK.path() {
            return edit(request, |ack: &mut AckRequest| {
                self.renew(&ack.topic, &ack.consumer, &mut ack.tokens);
            });
        }
        request
    }

    fn answer(
        &self,
        path: &'static str,
        _request: &Bytes,
        answer: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        let answer = answer?;
        if let Some(stored) = acquired(path, &answer) {
            let present =
                (stored.instance, stored.generation, TokenKey(stored.token_key_0, stored.token_key_1));
            lock(&self.present).insert((stored.topic, stored.consumer), present);
        }
        Ok(answer)
    }
}

/// Makes a pop acknowledge the previous response, even if the client never received it.
#[derive(Clone, Debug, Default)]
pub(super) struct AcknowledgesLastAnswer {
    /// The tokens of the last response to each client.
    last: Arc<Mutex<BTreeMap<Caller, Vec<Bytes>>>>,
}

/// (topic, consumer, client).
type Caller = (String, String, String);

fn caller(pop: &PopRequest) -> Caller {
    (pop.topic.clone(), pop.consumer.clone(), pop.client_id.clone())
}

impl Tamper for AcknowledgesLastAnswer {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        if path != pop_service::POP.path() {
            return request;
        }
        edit(request, |pop: &mut PopRequest| {
            if let Some(last) = lock(&self.last).get(&caller(pop)) {
                pop.previous.clone_from(last);
            }
        })
    }

    fn answer(
        &self,
        path: &'static str,
        request: &Bytes,
        answer: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        let answer = answer?;
        if path == pop_service::POP.path() {
            let (pop, response): (PopRequest, PopResponse) = (decoded(request), decoded(&answer));
            let tokens = response.deliveries.into_iter().map(|delivery| delivery.token).collect();
            lock(&self.last).insert(caller(&pop), tokens);
        }
        Ok(answer)
    }
}
