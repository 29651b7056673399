//! Periodically pushes a maximum-size message in one datacenter and verifies it in another.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, ready};
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_client::api::{AckLevel, Message};
use trunkline_client::{Client, PayloadSource, Status};
use trunkline_slo::schedule::{LARGEST, LARGEST_EVERY};
use trunkline_slo::{Event, Large};
use trunkline_wire::status::failed_precondition;

use crate::readers;
use crate::world::{World, create, reason};

/// The time limit for one transfer, which is enough at 1 Mbit/s.
const PATIENCE: Duration = Duration::from_secs(900);
/// The delay after a failed transfer. It doubles with each further failure.
const AGAIN: Duration = Duration::from_secs(600);
const WORD: usize = size_of::<u64>();

/// Runs transfers from the first timed datacenter to each other datacenter in turn, starting at time `first`,
/// until the future is dropped.
pub(crate) async fn run(world: Arc<World>, first: Duration) {
    let (mut at, mut pause, datacenters) = (first, AGAIN, world.schedule.datacenters);
    let (from, mut to) = (world.schedule.timed[0], world.schedule.timed[0]);
    loop {
        sleep_until(world.board.at(at)).await;
        if pause == AGAIN {
            // Move to the next destination only after a success, so that a failed route is retried.
            to = (to + 1) % datacenters;
            to = if to == from { (to + 1) % datacenters } else { to };
        }
        let (since, trace) = (world.board.now(), world.trace());
        let client = |place: usize| world.clients[place].traced(&world.traceparent(trace));
        let (here, there, topic) = (client(from), client(to), world.large_topic());
        let filling = Filling { seed: world.process.random(), until: Instant::now() + PATIENCE };
        let late = |_| Err(Status::deadline_exceeded("the transfer timed out"));
        let going = timeout_at(filling.until, go(&topic, &here, &there, filling));
        let failed = going.await.unwrap_or_else(late).err();
        // Deleting the topic frees its disk space immediately. If that fails, the message expires and the
        // next transfer reuses the topic.
        if let Err(why) = here.delete_topic(&topic).await {
            tracing::debug!(%why, topic, "the probe could not delete its topic");
        }
        let wait = if failed.is_some() { pause } else { LARGEST_EVERY };
        pause = if failed.is_some() { (pause * 2).min(LARGEST_EVERY) } else { AGAIN };
        at = since + wait;
        let failed = failed.as_ref().map(reason);
        world.board.tell(Event::Large(Large { from, since, failed, trace }));
    }
}

async fn go(topic: &str, from: &Client, to: &Client, filling: Filling) -> Result<(), Status> {
    let (_, last) = create(from, topic).await?;
    let pushed = from.push_large(topic, Message::default(), filling, AckLevel::Local).await;
    pushed.map_err(|failure| failure.status)?;
    let id = loop {
        let page = to.read(topic, last + 1, 1, readers::WAIT).await?;
        if let Some(message) = page.messages.first() {
            break message.message_id;
        }
    };
    let (mut fetch, mut at) = (to.fetch(topic, id), 0);
    while let Some(chunk) = fetch.next().await? {
        if filling.part(at, chunk.len()) != chunk {
            return Err(failed_precondition("ALTERED", "the payload differs from the pushed one"));
        }
        at += chunk.len() as u64;
    }
    if at == LARGEST { Ok(()) } else { Err(failed_precondition("ALTERED", "the payload has the wrong length")) }
}

/// A pseudorandom payload of [`LARGEST`] bytes that is generated on demand, so that it is never in memory as
/// a whole.
#[derive(Clone, Copy, Debug)]
struct Filling {
    seed: u64,
    /// Reads fail after this time. That stops the upload, which would otherwise continue in the background
    /// after the transfer has timed out.
    until: Instant,
}

impl Filling {
    fn part(self, at: u64, length: usize) -> Bytes {
        let word = WORD as u64;
        let skipped = usize::try_from(at % word).expect("less than a word");
        let words = (skipped + length).div_ceil(WORD) as u64;
        let bytes: Vec<u8> =
            (at / word..at / word + words).flat_map(|place| mixed(self.seed ^ place).to_be_bytes()).collect();
        Bytes::from(bytes).slice(skipped..skipped + length)
    }
}

impl PayloadSource for Filling {
    fn bytes(&self) -> u64 {
        LARGEST
    }

    fn read(&self, at: u64, length: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        let is_late = Instant::now() >= self.until;
        ready(if is_late { Err(io::ErrorKind::TimedOut.into()) } else { Ok(self.part(at, length)) }).boxed()
    }
}

/// The finalizer of `SplitMix64` (Steele, Lea and Flood, 2014). Adjacent inputs give unrelated outputs, so
/// the payload is incompressible.
const fn mixed(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_the_same_however_it_is_cut() {
        let filling = |seed| Filling { seed, until: Instant::now() };
        let whole = filling(7).part(0, 100);
        for (at, length) in [(0, 0), (0, 1), (3, 5), (8, 8), (7, 90), (99, 1)] {
            assert_eq!(filling(7).part(at as u64, length), whole.slice(at..at + length), "{at}");
        }
        assert_ne!(filling(8).part(0, 100), whole);
    }
}
