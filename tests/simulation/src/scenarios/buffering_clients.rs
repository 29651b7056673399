//! Checks G17: the `DeliveryOptions` for clients that buffer keep a key in order after a nack, and protect the messages of
//! a stream that does not read.
//!
//! These guarantees hold only between changes of the dispatcher, so the scenario has no faults.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use trunkline_api::v1::{
    AckLevel, ConsumeNack, ConsumeRequest, ConsumeResponse, Delivery, DeliveryOptions, Message,
};
use trunkline_rpc::{Receiver, Sender};
use trunkline_testkit::{Client, eventually};

use super::setup::{Setup, small_map};
use crate::calls::{self, Subscription, push_all};
use crate::plan::between;
use crate::simulation::World;

const CONSUMER: &str = "workers";
/// The number of messages of the one key.
const MESSAGES: u64 = 24;
/// The time per message. It is longer than a push takes, so that messages wait.
const PROCESSING: Duration = Duration::from_millis(400);
/// How long a stream confirms nothing. Many of its ack deadlines pass in this time.
const SILENCE: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(60);
const NO_FAULTS: &str = "there are no faults";

/// The way in which a client treats the rest of a batch after a nack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterNack {
    /// Releases it, as Trunkline's clients do.
    Release,
    /// Processes it, as Google's clients do.
    GoOn,
}

/// Panics if a call fails, or if a message does not arrive.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let (cluster, clients) = setup.start(&small_map().build()).await;
    let client = &clients[0];
    let mut findings = Vec::new();
    for (topic, after_nack) in [("released", AfterNack::Release), ("continued", AfterNack::GoOn)] {
        create(client, topic).await;
        let consume = check_order(&setup.world, client, topic, after_nack);
        findings.push(tokio::join!(push(client, topic, MESSAGES), consume).1);
    }
    findings.push(check_silent_stream(client, "unread").await);
    cluster.assert_alive();
    findings.into_iter().flatten().collect()
}

/// Consumes all messages and nacks some at random. Returns a finding if the client ever skips a message.
async fn check_order(world: &World, client: &Client, topic: &str, after_nack: AfterNack) -> Option<String> {
    let acks_in_key_order = after_nack == AfterNack::GoOn;
    let options = DeliveryOptions { one_batch_per_key: true, acks_in_key_order, ..Default::default() };
    let (sender, mut receiver) = open(client, topic, options).await;
    let mut due = 1;
    loop {
        let response = timeout(TIMEOUT, receiver.next()).await.expect("the remaining messages arrive");
        let mut has_nacked = false;
        for Delivery { token, message, .. } in response.expect(NO_FAULTS).expect(NO_FAULTS).deliveries {
            let (id, mut request) = (message.unwrap_or_default().message_id, ConsumeRequest::default());
            if has_nacked && after_nack == AfterNack::Release {
                request.releases.push(token);
            } else if id > due {
                return Some(format!("{after_nack:?}: ID {id} was processed when ID {due} was due"));
            } else if between(&world.random, 0, 3) == 0 {
                sleep(PROCESSING).await;
                request.nacks.push(ConsumeNack { token, ..Default::default() });
                (has_nacked, due) = (true, id + u64::from(acks_in_key_order));
            } else if id == MESSAGES && !has_nacked {
                return None;
            } else {
                sleep(PROCESSING).await;
                request.acks.push(token);
                due = id + 1;
            }
            sender.send(&request).await.expect(NO_FAULTS);
        }
    }
}

/// Lets a stream confirm nothing. Returns a finding if it is sent its message again, or uses up an attempt.
async fn check_silent_stream(client: &Client, topic: &str) -> Option<String> {
    create(client, topic).await;
    push(client, topic, 1).await;
    let ack_deadline = Duration::from_secs(2).try_into().ok();
    let options = DeliveryOptions { ack_deadline, confirms_receipt: true, ..Default::default() };
    let (_sender, mut receiver) = open(client, topic, options).await;
    let (until, mut copies) = (Instant::now() + SILENCE, 0);
    while let Ok(response) = timeout_at(until, receiver.next()).await {
        copies += response.expect(NO_FAULTS).expect(NO_FAULTS).deliveries.len();
    }
    if copies != 1 {
        return Some(format!("a stream that did not read was sent {copies} copies of a message"));
    }
    let pop = async || client.pop(topic, CONSUMER, Vec::new()).await.ok()?.deliveries.pop();
    let attempt = eventually(TIMEOUT, "the unread message", pop).await.attempt;
    (attempt != 1).then(|| format!("an unread message came back as attempt {attempt}"))
}

async fn create(client: &Client, topic: &str) {
    client.create_topic(topic).await.expect(NO_FAULTS);
    client.subscribe(topic, CONSUMER).await.expect(NO_FAULTS);
}

/// Pushes `count` messages of one key, one after the other.
async fn push(client: &Client, topic: &str, count: u64) {
    let message = Message { payload: Bytes::from_static(b"x"), key: "k".to_owned(), ..Message::default() };
    for _ in 0..count {
        push_all(client, topic, AckLevel::Ordered, vec![message.clone()]).await.expect(NO_FAULTS);
    }
}

async fn open(
    client: &Client,
    topic: &str,
    options: DeliveryOptions,
) -> (Sender<ConsumeRequest>, Receiver<ConsumeResponse>) {
    let first = Subscription { topic, consumer: CONSUMER }.consume_request(1_000, 1 << 20);
    calls::consume(client, &ConsumeRequest { delivery: Some(options), ..first }).await.expect(NO_FAULTS)
}
