//! Checks I5 with filters and TTLs.
//!
//! Four subscriptions consume a topic and nack messages at random, so that short TTLs end before a redelivery. The
//! checks are:
//!
//! - A message's TTL ends at the true time of its push plus the TTL.
//! - No message is delivered that does not match the filter, or whose TTL had ended when the Pop started.
//! - A position passes only IDs that were acknowledged, do not match the filter, or are past their TTL.
//! - If the policy asks for it, a message that expires has exactly one dead letter. No other message has one.
//! - Every position reaches the end of the topic.
//!
//! The times are checked as far as the guarantees of `docs/concepts/filters-and-ttl.md` hold under the faults so far.

use std::cell::RefCell;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use trunkline_api::Status;
use trunkline_api::v1::{AckLevel, DeadLetterPolicy, Message, ReceivedMessage};
use trunkline_types::Role;
use trunkline_types::invariants::NO_SKIPPED_MESSAGES;
use trunkline_wire::convert::timestamp;

use super::clients::{Clients, PAUSE, ms};
use super::consumer::{Consumer, ConsumerPlan};
use crate::calls::{CALL_TIMEOUT, push, text};
use crate::oracle::Feature;
use crate::plan::index;

const TOPIC: &str = "prices";
const DEAD: &str = "prices-expired";
const FILTER: &str = r#"attributes.region != "us""#;
const TTLS_MS: [Option<u64>; 4] = [None, Some(1_000), Some(3_000), Some(3_600_000)];
const NACK_DELAY: Duration = Duration::from_secs(2);
const PUSH_INTERVAL: Duration = Duration::from_secs(3);

/// A message that was pushed. Its payload is its index in [`Skips::pushes`].
#[derive(Clone, Copy, Debug)]
struct Pushed {
    at_ms: u64,
    ttl_ms: Option<u64>,
    matches: bool,
}

/// The accuracy of the commit time that is guaranteed, given the faults until `at_ms`.
#[derive(Clone, Copy, Debug)]
struct Accuracy {
    at_ms: u64,
    /// See [`Clients::commit_time_lag`].
    lag_ms: Option<u64>,
    pop_servers_know_time: bool,
    push_servers_know_time: bool,
}

pub(super) struct Skips {
    clients: Clients,
    consumers: Vec<Consumer>,
    pushes: RefCell<Vec<Pushed>>,
    /// Samples in the order of their times.
    accuracy: RefCell<Vec<Accuracy>>,
}

impl Skips {
    pub(super) async fn start(clients: &Clients) -> Self {
        let clients = clients.fork("skips");
        join_all([TOPIC, DEAD].map(|topic| clients.create_topic(topic))).await;
        let plan = |name| ConsumerPlan {
            name,
            filter: FILTER,
            nacks_one_in: Some(3),
            nack_delay: Some(NACK_DELAY),
            ..ConsumerPlan::default()
        };
        let policy =
            DeadLetterPolicy { topic: DEAD.to_owned(), attempts: 1_000, ttl_expired: true, discard: false };
        let plans = [
            ConsumerPlan { filter: "", ..plan("unfiltered") },
            plan("filtered"),
            ConsumerPlan { dead_letter: Some(policy), ..plan("dead-lettering") },
            ConsumerPlan { is_immediate: true, ..plan("immediate") },
        ];
        let consumers = join_all(plans.map(|plan| Consumer::subscribe(&clients, TOPIC, plan))).await;
        // A push server must have its first estimate of the commit time before its own clock goes wrong.
        sleep(2 * PAUSE).await;
        Self { clients, consumers, pushes: RefCell::default(), accuracy: RefCell::default() }
    }

    pub(super) async fn run(&self) {
        let consumers = join_all(self.consumers.iter().map(|consumer| consumer.run(&self.clients)));
        tokio::select! {
            biased;
            () = self.clients.settle(NO_SKIPPED_MESSAGES, async || self.check().await) => {}
            _ = async { tokio::join!(biased; self.publish(), consumers, self.sample_accuracy()) } => {}
        }
    }

    /// Pushes batches of messages. A failed push is not repeated.
    async fn publish(&self) {
        while !self.clients.is_recovered() {
            let messages = std::iter::repeat_with(|| self.next_message()).take(8).collect();
            let _ = push(self.clients.any(), TOPIC, AckLevel::Local, messages).await;
            self.clients.pause(PUSH_INTERVAL).await;
        }
    }

    /// Returns a message with a random TTL and region, and records it. Every other message has a key.
    fn next_message(&self) -> Message {
        let ttl_ms = TTLS_MS[index(&self.clients.random, TTLS_MS.len())];
        let region = [None, Some("eu"), Some("us")][index(&self.clients.random, 3)];
        let mut pushes = self.pushes.borrow_mut();
        let number = pushes.len();
        pushes.push(Pushed { at_ms: self.clients.now_ms(), ttl_ms, matches: region != Some("us") });
        Message {
            payload: number.to_string().into(),
            key: if number.is_multiple_of(2) { format!("key {}", number % 16) } else { String::new() },
            attributes: region.map(|region| ("region".to_owned(), region.to_owned())).into_iter().collect(),
            ttl: ttl_ms.and_then(|ms| Duration::from_millis(ms).try_into().ok()),
            ..Message::default()
        }
    }

    async fn sample_accuracy(&self) {
        loop {
            self.accuracy.borrow_mut().push(self.current_accuracy());
            sleep(2 * PAUSE).await;
        }
    }

    fn current_accuracy(&self) -> Accuracy {
        Accuracy {
            at_ms: self.clients.now_ms(),
            lag_ms: self.clients.commit_time_lag().map(ms),
            pop_servers_know_time: self.clients.servers_know_time(Role::Pop),
            push_servers_know_time: self.clients.servers_know_time(Role::Push),
        }
    }

    /// Returns the accuracy that holds for everything until `at_ms`.
    fn accuracy_until(&self, at_ms: u64) -> Accuracy {
        let sample = self.accuracy.borrow().iter().copied().find(|sample| sample.at_ms >= at_ms);
        sample.unwrap_or_else(|| self.current_accuracy())
    }

    async fn check(&self) -> Result<Vec<String>, Status> {
        let dead_letters = self.clients.read_all(self.clients.any(), DEAD).await?;
        let messages = self.clients.read_all(self.clients.any(), TOPIC).await?;
        self.clients.cover(Feature::Ttl, !dead_letters.is_empty());
        Ok(messages.iter().flat_map(|one| self.check_message(one, &dead_letters)).collect())
    }

    fn check_message(&self, received: &ReceivedMessage, dead_letters: &[ReceivedMessage]) -> Vec<String> {
        let (id, number) = (received.message_id, text(received));
        let pushed = self.pushes.borrow()[number.parse::<usize>().expect("a number")];
        self.clients.cover(Feature::Filter, !pushed.matches);
        let end_ms = received.expire_time.as_ref().and_then(timestamp::to_ms);
        let mut findings = Vec::new();
        let accepted_ms = pushed.at_ms + ms(CALL_TIMEOUT);
        let at_push = self.accuracy_until(accepted_ms);
        let expected = pushed.ttl_ms.map(|ttl_ms| match at_push.lag_ms {
            // The TTL counts from the time at which the message gets its ID.
            Some(lag_ms) if !at_push.push_servers_know_time => pushed.at_ms + ttl_ms - lag_ms..=u64::MAX,
            Some(lag_ms) => pushed.at_ms + ttl_ms - lag_ms..=accepted_ms + ttl_ms + lag_ms,
            None => 0..=u64::MAX,
        });
        if expected.is_some() != end_ms.is_some()
            || expected.as_ref().zip(end_ms).is_some_and(|(range, end_ms)| !range.contains(&end_ms))
        {
            findings.push(format!("the TTL of ID {id} ends at {end_ms:?}, but should end in {expected:?}"));
        }
        let may_have_expired = |at_ms: u64| {
            end_ms.is_some_and(|end_ms| end_ms <= at_ms || self.accuracy_until(at_ms).lag_ms.is_none())
        };
        let had_expired = |pop_ms: u64| {
            let accuracy = self.accuracy_until(pop_ms + ms(CALL_TIMEOUT));
            let lag_ms = accuracy.lag_ms.filter(|_| accuracy.pop_servers_know_time);
            end_ms.zip(lag_ms).is_some_and(|(end_ms, lag_ms)| pop_ms - lag_ms > end_ms)
        };
        let copies = Vec::from_iter(dead_letters.iter().filter(|dead| text(dead) == number));
        let is_due = pushed.matches && may_have_expired(self.clients.now_ms());
        if copies.len() > usize::from(is_due) || copies.iter().any(|dead| dead.expire_time.is_some()) {
            findings.push(format!("ID {id} has the dead letters {copies:?}"));
        }
        for consumer in &self.consumers {
            let (plan, observed) = (&consumer.plan, consumer.observed());
            let matches = pushed.matches || plan.filter.is_empty();
            let may_expire = plan.dead_letter.is_none() || !copies.is_empty();
            let problem = match (observed.delivered.get(&id), observed.passed(id)) {
                (Some(_), _) if !matches => "was delivered although it does not match the filter",
                (Some(&pop_ms), _) if had_expired(pop_ms) => "was delivered after its TTL",
                (_, None) => "was not reached by the position",
                (_, Some((_, is_acknowledged))) if is_acknowledged || !matches || plan.is_immediate => {
                    continue;
                }
                (_, Some((passed_ms, _))) if may_expire && may_have_expired(passed_ms) => continue,
                (_, Some(_)) => "was passed without an acknowledgement",
            };
            findings.push(format!("ID {id} of the consumer {} {problem}", plan.name));
        }
        findings
    }
}
