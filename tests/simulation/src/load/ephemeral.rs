//! Clients of the two topics whose messages disappear. One topic has a retention of a few seconds and readers
//! that fall behind. The other is deleted and recreated while pushes continue.
//!
//! The observations go into a separate record, because all other checks assume that messages are kept.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use trunkline_api::v1::{
    self, AckLevel, CreateTopicRequest, ReadRequest, TopicOptions, pop_service, topic_service,
};
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, Random, fixture};
use trunkline_types::{DatacenterName, ProducerId, ProducerSeq, Receipt, Role};

use super::producer::{random_producer_id, with_producer_seq};
use super::{ERROR_BACKOFF, LoadContext};
use crate::calls::{self, CALL_TIMEOUT, Subscription, delete_topic};
use crate::oracle::{
    Deletion, EphemeralPush, EphemeralRetry, EphemeralTopics, MessageNumber, TopicUse, number_of, payload,
};
use crate::plan::{between, index};

pub(crate) const SHORT_RETENTION_TOPIC: &str = "brief";
pub(super) const RECREATED_TOPIC: &str = "reborn";
/// The first message number used for these topics. The oracle's regular message numbers are lower.
pub const FIRST_EPHEMERAL_MESSAGE: u64 = 5_000_000_000;
const BYTES: usize = 200;
const CONSUMER: &str = "deleter";
const POP_WAIT: Duration = Duration::from_millis(300);
/// The delay of [`metadata_links`] during a deletion. It is well below the lease of one second.
const LAG: Duration = Duration::from_millis(100);

/// Notes that a call to [`RECREATED_TOPIC`] begins. Call the result with the topic ID that the response
/// reveals.
fn begin_use<'a>(
    shared: &'a LoadContext,
    method: &'static str,
    datacenter: usize,
) -> impl FnOnce(u64) + use<'a> {
    let sent = shared.oracle.now();
    let deletions_before = shared.oracle.with(|record| record.deletions.returned.len());
    move |topic_id| {
        let call =
            TopicUse { method, datacenter, topic_id, deletions_before, sent, returned: shared.oracle.now() };
        shared.oracle.with(|record| record.deletions.uses.push(call));
    }
}

pub(super) async fn create(shared: &LoadContext, topic: &str) -> Option<u64> {
    let age = shared.oracle.with(|record| record.ephemeral.retention);
    let kept = TopicOptions { retention_age: age.try_into().ok(), ..TopicOptions::default() };
    let options = Some(if topic == SHORT_RETENTION_TOPIC { kept } else { TopicOptions::default() });
    let request = CreateTopicRequest { topic: topic.to_owned(), options };
    let created =
        shared.clients[0][0].call_with_timeout(CALL_TIMEOUT, topic_service::CREATE_TOPIC, &request).await;
    created.ok().and_then(|created| created.topic).map(|topic| topic.topic_id)
}

/// Pushes to both topics in the client's own datacenter.
pub(super) async fn publish(shared: Arc<LoadContext>, datacenter: usize) {
    let random = shared.random(&format!("brief publisher {datacenter}"));
    loop {
        tokio::time::sleep(Duration::from_millis(450 + random.below(900))).await;
        if !shared.is_pushing() {
            continue;
        }
        let topic = if random.one_in(3) { RECREATED_TOPIC } else { SHORT_RETENTION_TOPIC };
        let level = if random.one_in(3) { AckLevel::Ordered } else { AckLevel::Local };
        push(&shared, datacenter, topic, level, between(&random, 1, 5)).await;
    }
}

async fn push(shared: &LoadContext, datacenter: usize, topic: &str, level: AckLevel, count: usize) {
    let (client, used) = (&shared.clients[datacenter][datacenter], begin_use(shared, "Push", datacenter));
    let sent = shared.oracle.now();
    let start_push = || shared.oracle.with(|record| record.ephemeral.start_push(topic, sent));
    let sent: Vec<MessageNumber> = std::iter::repeat_with(start_push).take(count).collect();
    let body = |&message| v1::Message { payload: payload(message, BYTES).into(), ..v1::Message::default() };
    let messages = sent.iter().map(body).collect();
    let Ok(results) = calls::push(client, topic, level, messages).await else {
        return tokio::time::sleep(ERROR_BACKOFF).await;
    };
    let stored = results.iter().filter(|result| result.error.is_none());
    let mut receipts = stored.filter_map(|result| Receipt::from_text(&result.receipt).ok());
    if let Some(receipt) = receipts.next().filter(|_| topic == RECREATED_TOPIC) {
        used(receipt.topic.0);
    }
    for (message, result) in sent.into_iter().zip(&results) {
        let topic_id = Receipt::from_text(&result.receipt).ok().map(|receipt| receipt.topic.0);
        shared.oracle.with(|record| {
            let push = record.ephemeral.push_mut(message);
            push.topic_id = topic_id;
            push.id = (result.message_id > 0).then_some(result.message_id);
        });
    }
}

/// Pushes to the short-retention topic with a producer ID, and retries earlier messages, many of which have expired.
pub(super) async fn retry(shared: Arc<LoadContext>) {
    let random = shared.random("brief producer");
    let producer = ProducerId(random_producer_id(&random));
    // The deduplication key, the ID and the time of the push of each message that is known to have an ID.
    let mut originals = Vec::new();
    for sequence in 1.. {
        tokio::time::sleep(Duration::from_millis(900 + random.below(900))).await;
        while !shared.is_pushing() {
            tokio::time::sleep(ERROR_BACKOFF).await;
        }
        let (key, sent) = (ProducerSeq { producer, sequence }, shared.oracle.now());
        let result =
            push_with_key(&shared, index(&random, shared.clients.len()), key, AckLevel::Ordered).await;
        originals.extend(
            result.filter(|result| result.message_id > 0).map(|result| (key, result.message_id, sent)),
        );
        if originals.is_empty() || !shared.is_pushing() {
            continue;
        }
        let (key, original, sent) = originals[index(&random, originals.len())];
        let level = if random.one_in(3) { AckLevel::Everywhere } else { AckLevel::Ordered };
        if let Some(result) = push_with_key(&shared, index(&random, shared.clients.len()), key, level).await {
            let age = shared.oracle.now().saturating_sub(sent);
            let is_archived = original < shared.oracle.archived_below(SHORT_RETENTION_TOPIC);
            let retry = EphemeralRetry {
                original,
                age,
                duplicate: result.duplicate,
                id: result.message_id,
                is_archived,
            };
            shared.oracle.with(|record| record.ephemeral.retries.push(retry));
        }
    }
}

/// Pushes one message to the short-retention topic. Returns the result if the push has reached `level`.
async fn push_with_key(
    shared: &LoadContext,
    datacenter: usize,
    key: ProducerSeq,
    level: AckLevel,
) -> Option<v1::PushResult> {
    let sent = shared.oracle.now();
    let message = shared.oracle.with(|record| record.ephemeral.start_push(SHORT_RETENTION_TOPIC, sent));
    let body = v1::Message { payload: payload(message, BYTES).into(), ..v1::Message::default() };
    let (client, messages) =
        (&shared.clients[datacenter][datacenter], vec![with_producer_seq(body, Some(key))]);
    calls::push_all(client, SHORT_RETENTION_TOPIC, level, messages).await.ok()?.pop()
}

/// Reads both topics in the client's own datacenter, and sometimes rewinds to an earlier ID.
pub(super) async fn read(shared: Arc<LoadContext>, datacenter: usize) {
    let random = shared.random(&format!("brief reader {datacenter}"));
    let client = shared.clients[datacenter][datacenter].clone();
    let mut next = 1;
    loop {
        tokio::time::sleep(Duration::from_millis(400 + random.below(1_200))).await;
        if random.one_in(6) {
            next = 1 + random.below(next);
        }
        next = read_short_retention(&shared, &client, next).await.unwrap_or(next);
        if random.one_in(4) {
            read_recreated(&shared, datacenter).await;
        }
    }
}

async fn read_short_retention(shared: &LoadContext, client: &Client, from: u64) -> Option<u64> {
    let request = ReadRequest {
        topic: SHORT_RETENTION_TOPIC.to_owned(),
        from,
        max_messages: 200,
        ..ReadRequest::default()
    };
    let response = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await.ok()?;
    let now = shared.oracle.now();
    let read: Vec<(u64, MessageNumber)> = response.messages.iter().filter_map(id_and_message).collect();
    let disks = shared.oracle.disks().clone();
    shared.oracle.with(|record| {
        for range in &response.expired {
            record.ephemeral.record_expired(range.from..range.to, from, now, &disks);
        }
        record.ephemeral.record_read(from, &read, &response.expired);
    });
    Some(response.next.max(1))
}

/// Reads the recreated topic. All messages of one response must belong to the same topic ID.
async fn read_recreated(shared: &LoadContext, datacenter: usize) {
    let (client, used) = (&shared.clients[datacenter][datacenter], begin_use(shared, "Read", datacenter));
    let request = ReadRequest { topic: RECREATED_TOPIC.to_owned(), from: 1, ..ReadRequest::default() };
    let Ok(response) = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await else {
        return;
    };
    let read: Vec<(u64, MessageNumber)> = response.messages.iter().filter_map(id_and_message).collect();
    shared.oracle.with(|record| record.ephemeral.record_recreated_read(&read));
    used(response.topic_id);
}

/// Pops only one message, so that the dispatcher keeps the others in memory.
async fn pop_recreated(shared: &LoadContext, datacenter: usize) {
    let (client, used) = (&shared.clients[datacenter][datacenter], begin_use(shared, "Pop", datacenter));
    let client_id = format!("{CONSUMER}-{}", shared.oracle.now().as_millis());
    let request =
        Subscription { topic: RECREATED_TOPIC, consumer: CONSUMER }.pop_request(&client_id, 1, POP_WAIT);
    let Ok(response) = client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await else {
        return;
    };
    let delivered =
        response.deliveries.first().and_then(|delivery| id_and_message(delivery.message.as_ref()?));
    if let Some(topic_id) = shared.oracle.with(|record| record.ephemeral.push(delivered?.1)?.topic_id) {
        used(topic_id);
    }
}

async fn use_recreated(shared: &LoadContext, datacenter: usize) {
    let pushing = push(shared, datacenter, RECREATED_TOPIC, AckLevel::Local, 2);
    futures::join!(read_recreated(shared, datacenter), pop_recreated(shared, datacenter), pushing);
}

fn id_and_message(received: &v1::ReceivedMessage) -> Option<(u64, MessageNumber)> {
    Some((received.message_id, number_of(&received.message.as_ref()?.payload)?))
}

/// Deletes [`RECREATED_TOPIC`] from time to time. It uses the topic just before the deletion, to fill the
/// servers' caches, and again immediately after it. The topic is recreated by `CreateTopic` or by a push.
pub(super) async fn delete(shared: Arc<LoadContext>) {
    let random: Random = shared.random("brief deleter");
    loop {
        tokio::time::sleep(Duration::from_millis(6_000 + random.below(12_000))).await;
        if !shared.is_pushing() {
            continue;
        }
        let at = index(&random, shared.clients.len());
        let client = &shared.clients[at][at];
        let _ = timeout(CALL_TIMEOUT, client.subscribe(RECREATED_TOPIC, CONSUMER)).await;
        use_recreated(&shared, at).await;
        let lagging = if random.one_in(3) { Vec::new() } else { metadata_links(&shared, at) };
        lagging.iter().for_each(|(from, to)| shared.world.network.slow_one_way(from, to, LAG));
        let uses_before = shared.oracle.with(|record| record.deletions.uses.len());
        if delete_topic(client, RECREATED_TOPIC).await.is_ok() {
            let deletion = Deletion { datacenter: at, uses_before, returned: shared.oracle.now() };
            shared.oracle.with(|record| record.deletions.returned.push(deletion));
            let creating = async {
                if random.one_in(2) {
                    create(&shared, RECREATED_TOPIC).await;
                }
            };
            futures::join!(use_recreated(&shared, at), creating);
        }
        lagging.iter().for_each(|(from, to)| shared.world.network.heal(from, to));
    }
}

/// Returns the links over which a datacenter's pop server and stores learn of a deletion. Unless these lag, the deletion
/// arrives before the client's next call even if `DeleteTopic` does not wait for it.
fn metadata_links(shared: &LoadContext, datacenter: usize) -> Vec<(Side, Side)> {
    let map = shared.map();
    let datacenter = &DatacenterName::from(shared.plan.datacenters()[datacenter]);
    let local = |role| map.nodes_of(role).filter(|node| node.datacenter == *datacenter);
    let pop = fixture::node(Role::Pop, datacenter, 1);
    let mut links = Vec::new();
    for node in local(Role::MessageStore).chain([&pop]) {
        links.extend(local(Role::MessageId).map(|voter| (Side::node(&voter.name), Side::node(&node.name))));
    }
    links
}

impl EphemeralTopics {
    fn push_mut(&mut self, message: MessageNumber) -> &mut EphemeralPush {
        &mut self.pushes
            [usize::try_from(message.0 - FIRST_EPHEMERAL_MESSAGE).expect("the index fits in usize")]
    }

    fn start_push(&mut self, topic: &str, sent: Duration) -> MessageNumber {
        let is_kept = topic == SHORT_RETENTION_TOPIC;
        self.pushes.push(EphemeralPush { is_short_retention: is_kept, sent, topic_id: None, id: None });
        MessageNumber(FIRST_EPHEMERAL_MESSAGE + self.pushes.len() as u64 - 1)
    }
}
