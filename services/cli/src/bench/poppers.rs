//! The tasks that pop messages for the subscribers of a run.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use trunkline_client::api::PopResponse;
use trunkline_client::{Status, Subscriber};
use trunkline_ports::process::TaskGuard;

use super::load::Bench;
use super::metronome;
use super::payload::Mark;
use super::subscribers::{Subscribers, Subscription};

/// Maximum number of messages per pop.
const MESSAGES: u32 = 100;
/// A popper pops after this long even if no reader has reported new messages.
const UNASKED: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of pops in flight for the polling subscribers of one datacenter. Further pops are delayed,
/// which counts as latency.
const POLLS_MAX: usize = 1_024;
/// Longer than any run.
const FOR_EVER: Duration = Duration::from_secs(1 << 32);

/// Starts the poppers. `load` is the duration of the push phase. Later polls are not timed, because they
/// compete with the final sweep.
pub(super) fn start(bench: &Bench, subscribers: Subscribers, load: Duration) -> Vec<TaskGuard> {
    let mut subscriptions = subscribers.subscriptions(&bench.datacenters, bench.topics.len());
    match subscribers {
        Subscribers::Prompt(_) => {
            let poppers = subscriptions.into_iter().map(|subscription| {
                let popper = pop_when_asked(bench.clone(), subscription);
                bench.process.spawn("bench-popper", popper).abort_on_drop()
            });
            poppers.collect()
        }
        Subscribers::Polling { every, .. } => {
            let pollers = (0..bench.datacenters.len()).map(|datacenter| {
                let here = subscriptions.extract_if(.., |one| one.datacenter == datacenter).collect();
                bench.process.spawn("bench-poller", poll(bench.clone(), here, every, load)).abort_on_drop()
            });
            pollers.collect()
        }
    }
}

/// Pops once to acquire the subscription's dispatcher, which takes WAN round trips.
pub(super) async fn begin(bench: &Bench, subscription: &Subscription) -> Result<(), Status> {
    subscriber(bench, subscription).pop(1, Duration::ZERO).await.map(drop)
}

fn subscriber(bench: &Bench, of: &Subscription) -> Subscriber {
    bench.clients[of.datacenter].subscriber(&bench.topics[of.topic], &of.consumer)
}

fn marks(bench: &Bench, response: &PopResponse) -> Vec<Mark> {
    let messages = response.deliveries.iter().filter_map(|one| one.message.as_ref()?.message.as_ref());
    messages.filter_map(|message| bench.pool.mark(&message.payload)).collect()
}

/// Pops when a reader reports new messages, so that the measured latency excludes the wait for a message.
async fn pop_when_asked(bench: Bench, subscription: Subscription) {
    let Subscription { datacenter, topic, place, .. } = subscription;
    let mut subscriber = subscriber(&bench, &subscription);
    let mut readable = bench.board.readable(datacenter, topic);
    let mut popped = 0;
    loop {
        let asked_for = timeout(UNASKED, readable.wait_for(|&read| read > popped)).await.is_ok();
        let asked = Instant::now();
        let response = match subscriber.pop(MESSAGES, Duration::ZERO).await {
            Ok(response) => response,
            Err(why) => {
                bench.board.pop_failed(why.message());
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        // Time only pops that a notification triggered, because the others may have waited for a message.
        let took = asked_for.then(|| asked.elapsed());
        popped += response.deliveries.iter().filter(|one| one.attempt <= 1).count() as u64;
        if !response.deliveries.is_empty() {
            bench.board.popped(datacenter, place, &marks(&bench, &response), took);
        }
    }
}

/// A subscription that is popped periodically, one pop at a time.
struct Polled {
    of: Subscription,
    subscriber: Mutex<Subscriber>,
}

impl Polled {
    /// Pops once, measuring latency from the scheduled time `at`. Failures are retried, and the retries count
    /// toward the latency.
    async fn pop(&self, bench: &Bench, at: Duration, is_timed: bool) {
        let mut subscriber = self.subscriber.lock().await;
        let response = loop {
            match subscriber.pop(MESSAGES, Duration::ZERO).await {
                Ok(response) => break response,
                Err(why) => bench.board.pop_failed(why.message()),
            }
            tokio::time::sleep(PAUSE).await;
        };
        if !response.deliveries.is_empty() {
            let took = is_timed.then(|| bench.begun.elapsed().saturating_sub(at));
            bench.board.popped(self.of.datacenter, self.of.place, &marks(bench, &response), took);
        }
    }
}

/// Pops each subscription of a datacenter once per `every`, evenly spaced, in an open loop.
async fn poll(bench: Bench, subscriptions: Vec<Subscription>, every: Duration, load: Duration) {
    let polled = |of| Polled { subscriber: Mutex::new(subscriber(&bench, &of)), of };
    let all: Vec<Polled> = subscriptions.into_iter().map(polled).collect();
    let step = every / u32::try_from(all.len().max(1)).unwrap_or(u32::MAX);
    let step = u64::try_from(step.as_nanos()).unwrap_or(u64::MAX);
    let at = move |turn: u64| Duration::from_nanos(turn.saturating_mul(step));
    let beats = metronome::start(bench.begun, bench.begun + FOR_EVER, at);
    let beats = stream::unfold(beats, async |mut beats| Some((beats.recv().await?, beats)));
    let turns = beats.zip(stream::iter(all.iter().cycle()));
    turns.for_each_concurrent(POLLS_MAX, |(at, polled)| polled.pop(&bench, at, at < load)).await;
}
