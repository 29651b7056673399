//! The scheduled calls other than pushes.

use std::sync::Arc;
use std::time::Duration;

use trunkline_client::api::start::At;
use trunkline_client::api::{ListTopicsRequest, PopResponse, Start, SubscriptionOptions};
use trunkline_client::{Client, Status};
use trunkline_slo::{Call, Event, Heard, Operation};
use trunkline_wire::status::failed_precondition;

use crate::readers::{content, ranges};
use crate::world::World;

/// The long-poll wait of a pop. A message is known to be available, so a longer wait would miss the target
/// anyway.
const WAIT: Duration = Duration::from_secs(1);

/// Makes the call of tick `number`, which was scheduled to start at `at`.
pub(crate) async fn make(world: Arc<World>, call: Call, at: Duration, number: u64) {
    let Call { datacenter, operation } = call;
    let turn = number % world.topics.len() as u64;
    let topic = usize::try_from(turn).expect("less than a usize");
    match operation {
        Operation::ListTopics => list_topics(&world, datacenter, at).await,
        Operation::Subscribe => subscribe(&world, datacenter, topic, at, number).await,
        Operation::FirstPop => first_pop(&world, datacenter, topic, number).await,
        Operation::ReadOld => read_old(&world, datacenter, topic, at).await,
        // These operations are driven by messages, in the `ticks` and `consumers` modules.
        Operation::PushNone
        | Operation::PushLocal
        | Operation::PushOrdered
        | Operation::PushEverywhere
        | Operation::Pop
        | Operation::Ack => {}
    }
}

async fn list_topics(world: &World, datacenter: usize, at: Duration) {
    let request = ListTopicsRequest { prefix: world.prefix.clone(), ..ListTopicsRequest::default() };
    let timed = world.timed(datacenter, Operation::ListTopics, at, world.trace());
    let found = timed.client().list_topics(&request).await.and_then(|found| {
        let is_all = found.topics.len() >= world.topics.len();
        if is_all { Ok(()) } else { Err(failed_precondition("TOPICS_MISSING", "the list is incomplete")) }
    });
    timed.ends(found.as_ref());
}

async fn subscribe(world: &World, datacenter: usize, topic: usize, at: Duration, number: u64) {
    let timed = world.timed(datacenter, Operation::Subscribe, at, world.trace());
    let (name, consumer) = (&world.topics[topic].name, format!("once-{number}"));
    let subscribed = timed.client().subscribe(name, &consumer, SubscriptionOptions::default()).await;
    timed.ends(subscribed.as_ref());
    unsubscribe(&world.clients[datacenter], name, &consumer).await;
}

/// Pops one message in the next datacenter, and then times a pop of the same subscription in `datacenter`.
async fn first_pop(world: &World, datacenter: usize, topic: usize, number: u64) {
    let datacenters = world.schedule.datacenters;
    let before = (datacenter + 1) % datacenters;
    // This needs a pinned client and a second datacenter.
    if datacenter >= datacenters || before == datacenter {
        return;
    }
    let name = &world.topics[topic].name;
    let consumer = format!("moves-{number}");
    let moves = begin(&world.clients[before], name, &consumer).await;
    match moves {
        Ok(true) => {
            let since = world.board.now();
            let timed = world.timed(datacenter, Operation::FirstPop, since, world.trace());
            let popped = timed.client().subscriber(name, &consumer).pop(1, WAIT).await.and_then(whole);
            timed.ends(popped.as_ref());
        }
        Ok(false) => return,
        // A failure in the other datacenter does not count against this one.
        Err(why) => tracing::debug!(%why, topic = name, "the probe could not pop in another datacenter"),
    }
    unsubscribe(&world.clients[datacenter], name, &consumer).await;
}

/// Subscribes at the second-to-last message, and pops and acknowledges it. Returns false if the topic has
/// fewer than two messages.
async fn begin(client: &Client, topic: &str, consumer: &str) -> Result<bool, Status> {
    let last = client.topic(topic).await?.watermark;
    if last < 2 {
        return Ok(false);
    }
    let start = Some(Start { at: Some(At::MessageId(last - 1)) });
    let options = SubscriptionOptions { start, ..SubscriptionOptions::default() };
    client.subscribe(topic, consumer, options).await?;
    let mut subscriber = client.subscriber(topic, consumer);
    subscriber.pop(1, WAIT).await.and_then(whole)?;
    subscriber.ack().await?;
    Ok(true)
}

pub(crate) fn is_empty(popped: &PopResponse) -> bool {
    popped.deliveries.is_empty() && popped.expired.is_empty()
}

/// Turns an empty pop response into an error.
pub(crate) fn whole(popped: PopResponse) -> Result<PopResponse, Status> {
    let nothing = || failed_precondition("NOTHING_TO_POP", "a message is missing");
    if is_empty(&popped) { Err(nothing()) } else { Ok(popped) }
}

async fn unsubscribe(client: &Client, topic: &str, consumer: &str) {
    if let Err(why) = client.delete_subscription(topic, consumer).await {
        tracing::debug!(%why, topic, consumer, "the probe could not delete its subscription");
    }
}

/// Times the read of a message that stores have only on disk.
async fn read_old(world: &World, datacenter: usize, topic: usize, at: Duration) {
    let Some(id) = world.board.old(topic) else { return };
    let name = &world.topics[topic].name;
    let timed = world.timed(datacenter, Operation::ReadOld, at, world.trace());
    let page = timed.client().read(name, id, 1, Duration::ZERO).await.and_then(|page| {
        let is_empty = page.messages.is_empty() && page.expired.is_empty();
        if is_empty { Err(failed_precondition("NOTHING_TO_READ", "a message is missing")) } else { Ok(page) }
    });
    timed.ends(page.as_ref());
    if let Ok(page) = page {
        let messages = page.messages.iter().map(|message| content(world, topic, message)).collect();
        let expired = ranges(&page.expired);
        world.board.tell(Event::Topic(topic, Heard::ReadAgain { messages, expired }));
    }
}
