//! Clients of the two topics whose messages disappear. One topic has a retention of a few seconds and readers
//! that fall behind. The other is deleted and recreated while pushes continue.
//!
//! The observations go into a separate record, because all other checks assume that messages are kept.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, Random, fixture};
use trunkline_types::{Receipt, Role};
use trunkline_wire::v1::{
    self, AckLevel, CreateTopicRequest, DeleteTopicRequest, PopRequest, PushRequest, ReadRequest,
    TopicOptions, pop_service, push_service, topic_service,
};

use super::{AFTER_ERROR, Shared};
use crate::oracle::{Brief, BriefPush, Deletion, Message, TopicUse, number_of, payload};
use crate::plan::{between, index};

pub(super) const KEPT: &str = "brief";
pub(super) const REBORN: &str = "reborn";
/// The first message number used for these topics. The oracle's regular message numbers are lower.
pub const FIRST: u64 = 5_000_000_000;
const ASK: Duration = Duration::from_secs(3);
const BYTES: usize = 200;
const CONSUMER: &str = "deleter";
const POP_WAIT: Duration = Duration::from_millis(300);
/// The delay of [`metadata_links`] during a deletion. It is well below the lease of one second.
const LAG: Duration = Duration::from_millis(100);

/// Notes that a call to [`RECREATED_TOPIC`] begins. Call the result with the topic ID that the response
/// reveals.
fn begin_use<'a>(shared: &'a Shared, method: &'static str, datacenter: usize) -> impl FnOnce(u64) + use<'a> {
    let sent = shared.oracle.now();
    let deletions_before = shared.oracle.with(|record| record.deletions.returned.len());
    move |topic_id| {
        let call =
            TopicUse { method, datacenter, topic_id, deletions_before, sent, returned: shared.oracle.now() };
        shared.oracle.with(|record| record.deletions.uses.push(call));
    }
}

pub(super) async fn create(shared: &Shared, topic: &str) -> Option<u64> {
    let age = shared.oracle.with(|record| record.brief.kept_for);
    let kept = TopicOptions { retention_age: age.try_into().ok(), ..TopicOptions::default() };
    let options = Some(if topic == KEPT { kept } else { TopicOptions::default() });
    let request = CreateTopicRequest { topic: topic.to_owned(), options };
    let created = shared.clients[0][0].call_within(ASK, topic_service::CREATE_TOPIC, &request).await;
    created.ok().and_then(|created| created.topic).map(|topic| topic.topic_id)
}

/// Pushes to both topics in the client's own datacenter.
pub(super) async fn publish(shared: Arc<Shared>, datacenter: usize) {
    let random = shared.random(&format!("brief publisher {datacenter}"));
    loop {
        tokio::time::sleep(Duration::from_millis(450 + random.below(900))).await;
        if !shared.is_pushing() {
            continue;
        }
        let topic = if random.one_in(3) { REBORN } else { KEPT };
        let level = if random.one_in(3) { AckLevel::Ordered } else { AckLevel::Local };
        push(&shared, datacenter, topic, level, between(&random, 1, 5)).await;
    }
}

async fn push(shared: &Shared, datacenter: usize, topic: &str, level: AckLevel, count: usize) {
    let (client, used) = (&shared.clients[datacenter][datacenter], begin_use(shared, "Push", datacenter));
    let sent = shared.oracle.now();
    let sends = || shared.oracle.with(|record| record.brief.sends(topic, sent));
    let sent: Vec<Message> = std::iter::repeat_with(sends).take(count).collect();
    let body = |&message| v1::Message { payload: payload(message, BYTES).into(), ..v1::Message::default() };
    let (topic, messages) = (topic.to_owned(), sent.iter().map(body).collect());
    let request = PushRequest { topic, messages, ack_level: level.into() };
    let Ok(response) = client.call_within(ASK, push_service::PUSH, &request).await else {
        return tokio::time::sleep(AFTER_ERROR).await;
    };
    let stored = response.results.iter().filter(|result| result.error.is_none());
    let mut receipts = stored.filter_map(|result| Receipt::from_text(&result.receipt).ok());
    if let Some(receipt) = receipts.next().filter(|_| request.topic == REBORN) {
        used(receipt.topic.0);
    }
    for (message, result) in sent.into_iter().zip(&response.results) {
        let topic_id = Receipt::from_text(&result.receipt).ok().map(|receipt| receipt.topic.0);
        shared.oracle.with(|record| {
            let push = record.brief.push_mut(message);
            push.topic_id = topic_id;
            push.id = (result.message_id > 0).then_some(result.message_id);
        });
    }
}

/// Reads both topics in the client's own datacenter, and sometimes rewinds to an earlier ID.
pub(super) async fn read(shared: Arc<Shared>, datacenter: usize) {
    let random = shared.random(&format!("brief reader {datacenter}"));
    let client = shared.clients[datacenter][datacenter].clone();
    let mut next = 1;
    loop {
        tokio::time::sleep(Duration::from_millis(400 + random.below(1_200))).await;
        if random.one_in(6) {
            next = 1 + random.below(next);
        }
        next = read_kept(&shared, &client, next).await.unwrap_or(next);
        if random.one_in(4) {
            read_reborn(&shared, datacenter).await;
        }
    }
}

async fn read_kept(shared: &Shared, client: &Client, from: u64) -> Option<u64> {
    let request = ReadRequest { topic: KEPT.to_owned(), from, max_messages: 200, ..ReadRequest::default() };
    let response = client.call_within(ASK, pop_service::READ, &request).await.ok()?;
    let now = shared.oracle.now();
    let read: Vec<(u64, Message)> = response.messages.iter().filter_map(of).collect();
    let disks = shared.oracle.disks().clone();
    shared.oracle.with(|record| {
        for range in &response.expired {
            record.brief.expires(range.from..range.to, from, now, &disks);
        }
        record.brief.reads(from, &read, &response.expired);
    });
    Some(response.next.max(1))
}

/// Reads the recreated topic. All messages of one response must belong to the same topic ID.
async fn read_reborn(shared: &Shared, datacenter: usize) {
    let (client, used) = (&shared.clients[datacenter][datacenter], begin_use(shared, "Read", datacenter));
    let request = ReadRequest { topic: REBORN.to_owned(), from: 1, ..ReadRequest::default() };
    let Ok(response) = client.call_within(ASK, pop_service::READ, &request).await else { return };
    let read: Vec<(u64, Message)> = response.messages.iter().filter_map(of).collect();
    shared.oracle.with(|record| record.brief.reads_reborn(&read));
    used(response.topic_id);
}

/// Pops only one message, so that the dispatcher keeps the others in memory.
async fn pop_reborn(shared: &Shared, datacenter: usize) {
    let (client, used) = (&shared.clients[datacenter][datacenter], begin_use(shared, "Pop", datacenter));
    let request = PopRequest {
        topic: REBORN.to_owned(),
        consumer: CONSUMER.to_owned(),
        client_id: format!("{CONSUMER}-{}", shared.oracle.now().as_millis()),
        max_messages: 1,
        wait: POP_WAIT.try_into().ok(),
        ..PopRequest::default()
    };
    let Ok(response) = client.call_within(ASK, pop_service::POP, &request).await else { return };
    let delivered = response.deliveries.first().and_then(|delivery| of(delivery.message.as_ref()?));
    if let Some(topic_id) = shared.oracle.with(|record| record.brief.push(delivered?.1)?.topic_id) {
        used(topic_id);
    }
}

async fn use_reborn(shared: &Shared, datacenter: usize) {
    let pushing = push(shared, datacenter, REBORN, AckLevel::Local, 2);
    futures::join!(read_reborn(shared, datacenter), pop_reborn(shared, datacenter), pushing);
}

fn of(received: &v1::ReceivedMessage) -> Option<(u64, Message)> {
    Some((received.message_id, number_of(&received.message.as_ref()?.payload)?))
}

/// Deletes [`RECREATED_TOPIC`] from time to time. It uses the topic just before the deletion, to fill the
/// servers' caches, and again immediately after it. The topic is recreated by `CreateTopic` or by a push.
pub(super) async fn delete(shared: Arc<Shared>) {
    let random: Random = shared.random("brief deleter");
    loop {
        tokio::time::sleep(Duration::from_millis(6_000 + random.below(12_000))).await;
        if !shared.is_pushing() {
            continue;
        }
        let at = index(&random, shared.clients.len());
        let request = DeleteTopicRequest { topic: REBORN.to_owned() };
        let client = &shared.clients[at][at];
        let _ = timeout(ASK, client.subscribe(REBORN, CONSUMER)).await;
        use_reborn(&shared, at).await;
        let lagging = if random.one_in(3) { Vec::new() } else { metadata_links(&shared, at) };
        lagging.iter().for_each(|(from, to)| shared.world.network.slow_one_way(from, to, LAG));
        let uses_before = shared.oracle.with(|record| record.deletions.uses.len());
        if client.call_within(ASK, topic_service::DELETE_TOPIC, &request).await.is_ok() {
            let deletion = Deletion { datacenter: at, uses_before, returned: shared.oracle.now() };
            shared.oracle.with(|record| record.deletions.returned.push(deletion));
            let creating = async {
                if random.one_in(2) {
                    create(&shared, REBORN).await;
                }
            };
            futures::join!(use_reborn(&shared, at), creating);
        }
        lagging.iter().for_each(|(from, to)| shared.world.network.heal(from, to));
    }
}

/// Returns the links over which a datacenter's pop server and stores learn of a deletion. Unless these lag, the deletion
/// arrives before the client's next call even if `DeleteTopic` does not wait for it.
fn metadata_links(shared: &Shared, datacenter: usize) -> Vec<(Side, Side)> {
    let map = shared.plan.map();
    let datacenter = &map.datacenters[datacenter].name;
    let local = |role| map.nodes_of(role).filter(|node| node.datacenter == *datacenter);
    let pop = fixture::node(Role::Pop, datacenter, 1);
    let mut links = Vec::new();
    for node in local(Role::MessageStore).chain([&pop]) {
        links.extend(local(Role::MessageId).map(|voter| (Side::node(&voter.name), Side::node(&node.name))));
    }
    links
}

impl Brief {
    fn push_mut(&mut self, message: Message) -> &mut BriefPush {
        &mut self.pushes[usize::try_from(message.0 - FIRST).expect("the index fits in usize")]
    }

    fn sends(&mut self, topic: &str, sent: Duration) -> Message {
        let is_kept = topic == KEPT;
        self.pushes.push(BriefPush { is_kept, sent, topic_id: None, id: None });
        Message(FIRST + self.pushes.len() as u64 - 1)
    }
}
