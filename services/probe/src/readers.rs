//! The probe's readers. They read every topic in order in every datacenter, to measure freshness and verify
//! the contents.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use trunkline_client::api::{ExpiredRange, ReceivedMessage};
use trunkline_runtime::Backoff;
use trunkline_slo::{Content, Event, Heard};

use crate::world::World;

/// The long-poll wait of a read. An idle reader makes one call per period.
pub(crate) const WAIT: Duration = Duration::from_secs(20);
const MESSAGES_MAX: u32 = 100;

/// Reads one topic with one client until the future is dropped. Publishes the last ID read to `readable`.
pub(crate) async fn read(
    world: Arc<World>,
    topic: usize,
    reader: usize,
    readable: watch::Sender<Option<u64>>,
) {
    let (client, name) = (&world.clients[reader], &world.topics[topic].name);
    let (mut next, mut pause) = (world.ends[topic] + 1, pause());
    loop {
        let since = world.board.now();
        match client.read(name, next, MESSAGES_MAX, WAIT).await {
            Ok(page) => {
                pause.reset();
                next = page.next;
                let messages: Vec<_> =
                    page.messages.iter().map(|message| content(&world, topic, message)).collect();
                let last = messages.last().map(|(id, _)| *id);
                let expired = ranges(&page.expired);
                let heard = Heard::Read { reader, since, messages, expired, next };
                world.board.tell(Event::Topic(topic, heard));
                if last.is_some() {
                    readable.send_replace(last);
                }
            }
            Err(why) => {
                tracing::debug!(%why, topic = name, "a read of the probe failed");
                world.board.tell(Event::Topic(topic, Heard::ReadFailed { reader }));
                pause.wait(&world.process).await;
            }
        }
    }
}

/// Returns the backoff after failed calls. The client has already retried, and there are hundreds of readers,
/// so this keeps them from sending more calls to a struggling datacenter than to a healthy one.
pub(crate) fn pause() -> Backoff {
    Backoff::new(Duration::from_millis(200), Duration::from_secs(5))
}

/// Returns the ID of a message and the classification of its payload.
pub(crate) fn content(world: &World, topic: usize, received: &ReceivedMessage) -> (u64, Content) {
    let payload = received.message.as_ref().map(|message| &message.payload[..]);
    (received.message_id, world.marks.read(topic, payload.unwrap_or_default()))
}

pub(crate) fn ranges(expired: &[ExpiredRange]) -> Vec<Range<u64>> {
    expired.iter().map(|range| range.from..range.to).collect()
}
