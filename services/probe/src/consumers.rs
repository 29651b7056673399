//! The probe's consumers, which pop and acknowledge each message as soon as it is readable. They also pop
//! occasionally while idle, to detect a position that has moved backward.

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use tokio::sync::watch;
use tokio::time::timeout;
use trunkline_client::api::SubscriptionOptions;
use trunkline_client::{Status, Subscriber};
use trunkline_slo::{Event, Heard, Operation};
use trunkline_wire::status::{reason, reason_of};

use crate::calls::{is_empty, whole};
use crate::readers::{content, pause, ranges};
use crate::world::{Subscription, World};

/// The long-poll wait of a pop. A message is known to be available, so a longer wait would miss the target
/// anyway.
const WAIT: Duration = Duration::from_secs(1);
const MESSAGES_MAX: u32 = 16;
/// The idle time after which a subscription is popped although no new message is readable.
const IDLE: Duration = Duration::from_secs(30);

/// Pops whenever `readable` is ahead of the consumer's position. Runs until the future is dropped.
pub(crate) async fn consume(
    world: Arc<World>,
    subscription: Subscription,
    mut readable: watch::Receiver<Option<u64>>,
) {
    let Subscription { topic, datacenter, consumer } = &subscription;
    let (client, name) = (&world.clients[*datacenter], &world.topics[*topic].name);
    let mut subscriber = client.subscriber(name, consumer);
    let (mut position, mut failed, mut pause) = (None, None, pause());
    let mut failovers = client.failovers();
    loop {
        let Some(popped) = position else {
            match client.subscribe(name, consumer, SubscriptionOptions::default()).await {
                Ok(subscribed) => {
                    position = Some(subscribed.position);
                    world.board.tell(Event::Topic(*topic, Heard::Subscribed { consumer: *datacenter }));
                }
                Err(why) => {
                    tracing::debug!(%why, topic = name, "the probe could not subscribe");
                    pause.wait(&world.process).await;
                }
            }
            continue;
        };
        let more = readable.wait_for(|last| *last > Some(popped)).map_ok(|last| *last);
        let last = match timeout(IDLE, more).await {
            Ok(Ok(last)) => last,
            Ok(Err(_)) => return,
            Err(_) => None,
        };
        // A message that cannot be popped counts as one failure, however often the pop is retried. Otherwise
        // a one-minute outage would weigh as much as one of several hours.
        let expects = match last {
            None => Expects::Nothing,
            last if last > failed => Expects::Counted,
            _ => Expects::More,
        };
        match pop(&world, &subscription, &mut subscriber, &mut failovers, expects).await {
            Ok(last) => {
                position = last.max(position);
                pause.reset();
            }
            Err(why) => {
                failed = last.max(failed);
                // The subscription or its topic was deleted.
                if reason_of(&why).as_deref() == Some(reason::NOT_SUBSCRIBED) {
                    position = None;
                }
                pause.wait(&world.process).await;
            }
        }
    }
}

/// The expected result of a pop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expects {
    /// A new message. The pop counts toward the SLO.
    Counted,
    /// A message whose pop has already failed once. The pop is not counted again.
    More,
    Nothing,
}

/// Pops and acknowledges the available messages, and returns the last ID. `failovers` is the client's count at the previous pop.
async fn pop(
    world: &World,
    subscription: &Subscription,
    subscriber: &mut Subscriber,
    failovers: &mut u64,
    expects: Expects,
) -> Result<Option<u64>, Status> {
    let (topic, consumer) = (subscription.topic, subscription.datacenter);
    let trace = world.trace();
    let timed = world.timed(consumer, Operation::Pop, world.board.now(), trace);
    subscriber.trace(&timed.traceparent());
    let popped = subscriber.pop(MESSAGES_MAX, WAIT).await;
    if expects == Expects::Nothing && popped.as_ref().is_ok_and(is_empty) {
        return Ok(None);
    }
    let popped = popped.and_then(whole);
    if expects == Expects::Counted {
        timed.ends(popped.as_ref());
    }
    let popped = popped?;
    let current = world.clients[consumer].failovers();
    if std::mem::replace(failovers, current) != current {
        world.board.tell(Event::Topic(topic, Heard::FailedOver { consumer }));
    }
    let received = popped.deliveries.iter().filter_map(|delivery| delivery.message.as_ref());
    let messages: Vec<_> = received.map(|message| content(world, topic, message)).collect();
    let expired = ranges(&popped.expired);
    let ids: Vec<u64> = messages.iter().map(|(id, _)| *id).collect();
    let last = ids.iter().copied().chain(expired.iter().map(|range| range.end - 1)).max();
    world.board.tell(Event::Topic(topic, Heard::Popped { consumer, messages, expired }));

    let timed = world.timed(consumer, Operation::Ack, world.board.now(), trace);
    let acked = subscriber.ack().await;
    timed.ends(acked.as_ref());
    if acked.is_ok() {
        world.board.tell(Event::Topic(topic, Heard::Acked { consumer, ids }));
    }
    Ok(last)
}
