//! Checks I5 in a topic with redriven messages.
//!
//! Two subscriptions nack messages at random and share a dead-letter topic. Two more have no dead-letter policy. Two
//! clients keep redriving all dead letters at the same time. The checks are:
//!
//! - A subscription gets each payload under one ID, and under one more for each of its own dead letters with that payload.
//!   This fails if a redrive is lost, is duplicated, or reaches another subscription.
//! - A position passes only IDs that were acknowledged, dead-lettered, or redriven to another subscription.
//! - A reader without a subscription gets no redriven copy.
//! - Every position reaches the end of the topic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use trunkline_api::Status;
use trunkline_api::v1::{
    AckLevel, DeadLetterPolicy, ListDeadLettersRequest, Message, ReceivedMessage, RedriveDeadLettersRequest,
    pop_service,
};
use trunkline_testkit::Client;
use trunkline_types::invariants::NO_SKIPPED_MESSAGES;

use super::clients::Clients;
use super::consumer::{Consumer, ConsumerPlan};
use crate::calls::{CALL_TIMEOUT, push, text};
use crate::oracle::Feature;

const TOPIC: &str = "tasks";
const DEAD: &str = "tasks-failed";
/// The consumers that have a dead-letter policy.
const FAILING: [&str; 2] = ["first", "second"];
const PUSH_INTERVAL: Duration = Duration::from_secs(4);
const REDRIVE_INTERVAL: Duration = Duration::from_secs(4);
/// The time after the first clean check in which a duplicate may still be on its way.
const LATE_DUPLICATE_MAX: Duration = Duration::from_secs(10);

pub(super) struct Redrives {
    clients: Clients,
    consumers: Vec<Consumer>,
}

impl Redrives {
    pub(super) async fn start(clients: &Clients) -> Self {
        let clients = clients.fork("redrives");
        join_all([TOPIC, DEAD].map(|topic| clients.create_topic(topic))).await;
        let failing = |name| ConsumerPlan {
            name,
            dead_letter: Some(DeadLetterPolicy { topic: DEAD.to_owned(), attempts: 1, ..Default::default() }),
            nacks_one_in: Some(5),
            ..ConsumerPlan::default()
        };
        let plans = [
            failing(FAILING[0]),
            failing(FAILING[1]),
            ConsumerPlan { name: "plain", ..ConsumerPlan::default() },
            ConsumerPlan { name: "immediate", is_immediate: true, ..ConsumerPlan::default() },
        ];
        let consumers = join_all(plans.map(|plan| Consumer::subscribe(&clients, TOPIC, plan))).await;
        Self { clients, consumers }
    }

    pub(super) async fn run(&self) {
        let consumers = join_all(self.consumers.iter().map(|consumer| consumer.run(&self.clients)));
        let settle = || self.clients.settle(NO_SKIPPED_MESSAGES, async || self.check().await);
        let checks = async {
            settle().await;
            sleep(LATE_DUPLICATE_MAX).await;
            settle().await;
        };
        tokio::select! {
            biased;
            () = checks => {}
            _ = async { tokio::join!(biased; self.publish(), consumers, self.redrive()) } => {}
        }
    }

    /// Pushes messages with distinct payloads, half of them with a key. A failed push is not repeated.
    async fn publish(&self) {
        let mut numbers = 0_u64..;
        while !self.clients.is_recovered() {
            let message = |number: u64| Message {
                payload: format!("task {number}").into(),
                key: if number.is_multiple_of(2) { format!("key {}", number % 16) } else { String::new() },
                ..Message::default()
            };
            let messages = numbers.by_ref().take(5).map(message).collect();
            let _ = push(self.clients.any(), TOPIC, AckLevel::Local, messages).await;
            self.clients.pause(PUSH_INTERVAL).await;
        }
    }

    async fn redrive(&self) {
        loop {
            self.clients.pause(REDRIVE_INTERVAL).await;
            // The next round repeats whatever has failed.
            let calls = [FAILING, FAILING].concat().into_iter();
            join_all(calls.map(|consumer| redrive_waiting(self.clients.any(), consumer))).await;
        }
    }

    async fn check(&self) -> Result<Vec<String>, Status> {
        let dead_letters = self.clients.read_all(self.clients.any(), DEAD).await?;
        let messages = self.clients.read_all(self.clients.any(), TOPIC).await?;
        self.clients.cover(Feature::Redrive, messages.iter().any(|one| one.provenance.is_some()));
        let findings = self.consumers.iter().flat_map(|consumer| check(consumer, &messages, &dead_letters));
        let read = self.clients.any().read(TOPIC, 1).await?.messages;
        let copies = read.iter().filter(|received| received.provenance.is_some());
        Ok(findings.chain(copies.map(|copy| format!("a reader got the copy {}", copy.message_id))).collect())
    }
}

/// Redrives the dead letters of `consumer` that are listed as not redriven. A page of archived ones can be short.
async fn redrive_waiting(client: &Client, consumer: &str) -> Result<(), Status> {
    let (topic, consumer) = (TOPIC.to_owned(), consumer.to_owned());
    let mut list = ListDeadLettersRequest { topic, consumer, ..ListDeadLettersRequest::default() };
    loop {
        let page = client.call_with_timeout(CALL_TIMEOUT, pop_service::LIST_DEAD_LETTERS, &list).await?;
        let waiting = page.dead_letters.into_iter().filter(|dead_letter| !dead_letter.redriven);
        let ids: Vec<u64> = waiting.filter_map(|dead_letter| Some(dead_letter.message?.message_id)).collect();
        if !ids.is_empty() {
            let (topic, consumer) = (list.topic.clone(), list.consumer.clone());
            let request = RedriveDeadLettersRequest { topic, consumer, ids, ..Default::default() };
            client.call_with_timeout(CALL_TIMEOUT, pop_service::REDRIVE_DEAD_LETTERS, &request).await?;
        }
        if page.next_page_token.is_empty() {
            return Ok(());
        }
        list.page_token = page.next_page_token;
    }
}

/// Checks one subscription against the contents of its topic and of the dead-letter topic.
fn check(consumer: &Consumer, messages: &[ReceivedMessage], dead_letters: &[ReceivedMessage]) -> Vec<String> {
    let (name, may_lose, observed) = (consumer.plan.name, consumer.plan.is_immediate, consumer.observed());
    let dead: BTreeSet<u64> = dead_letters
        .iter()
        .filter_map(|received| Some(&received.message.as_ref()?.attributes))
        .filter(|attributes| attributes["trunkline-dead-letter-consumer"] == name)
        .map(|attributes| attributes["trunkline-dead-letter-message-id"].parse().expect("a number"))
        .collect();
    let mut findings = Vec::new();
    // For each payload, the IDs that the subscription got, and the number of its dead letters.
    let mut payloads: BTreeMap<_, (Vec<u64>, usize)> = BTreeMap::new();
    for received in messages {
        let (id, (ids, failures)) = (received.message_id, payloads.entry(text(received)).or_default());
        ids.extend((observed.delivered.contains_key(&id) || dead.contains(&id)).then_some(id));
        *failures += usize::from(dead.contains(&id));

        let is_foreign = received.provenance.as_ref().is_some_and(|provenance| provenance.consumer != name);
        match observed.passed(id) {
            None => findings.push(format!("the position of {name} has not reached ID {id}")),
            Some((_, is_acknowledged)) if is_acknowledged || dead.contains(&id) || is_foreign || may_lose => {
            }
            Some(_) => {
                findings.push(format!("the position of {name} passed ID {id}, which was not acknowledged"))
            }
        }
    }
    for (payload, (ids, failures)) in payloads {
        if ids.len() > failures + 1 || (ids.len() <= failures && !may_lose) {
            findings.push(format!(
                "{name} got \"{payload}\" under the IDs {ids:?}, and has {failures} dead letters of it"
            ));
        }
    }
    findings
}
