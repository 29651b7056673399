//! The tasks that pop messages for the subscribers of a run.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use trunkline_client::api::PopResponse;
use trunkline_client::{Status, Subscriber};
use trunkline_rpc::process::TaskGuard;

use super::metronome;
use super::payload::PayloadHeader;
use super::state::RunState;
use super::subscribers::{Subscribers, Subscription};

/// Maximum number of messages per pop.
const POP_BATCH_MAX: u32 = 100;
/// A popper pops after this long even if no reader has reported new messages.
const IDLE_POP_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of pops in flight for the polling subscribers of one datacenter. Further pops are delayed,
/// which counts as latency.
const POLLS_MAX: usize = 1_024;
/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(1 << 32);

/// Starts the poppers. `load` is the duration of the push phase. Later polls are not timed, because they
/// compete with the final sweep.
pub(super) fn start(bench: &RunState, subscribers: Subscribers, load: Duration) -> Vec<TaskGuard> {
    let mut subscriptions = subscribers.subscriptions(&bench.datacenters, bench.topics.len());
    match subscribers {
        Subscribers::Eager(_) => {
            let poppers = subscriptions.into_iter().map(|subscription| {
                let popper = pop_when_notified(bench.clone(), subscription);
                bench.process.spawn("bench-popper", popper).abort_on_drop()
            });
            poppers.collect()
        }
        Subscribers::Polling { every, .. } => {
            let pollers = (0..bench.datacenters.len()).map(|datacenter| {
                let local = subscriptions.extract_if(.., |entry| entry.datacenter == datacenter).collect();
                bench.process.spawn("bench-poller", poll(bench.clone(), local, every, load)).abort_on_drop()
            });
            pollers.collect()
        }
    }
}

/// Pops once to acquire the subscription's dispatcher, which takes WAN round trips.
pub(super) async fn acquire(bench: &RunState, subscription: &Subscription) -> Result<(), Status> {
    subscriber(bench, subscription).pop(1, Duration::ZERO).await.map(drop)
}

fn subscriber(bench: &RunState, subscription: &Subscription) -> Subscriber {
    bench.clients[subscription.datacenter]
        .subscriber(&bench.topics[subscription.topic], &subscription.consumer)
}

fn headers(bench: &RunState, response: &PopResponse) -> Vec<PayloadHeader> {
    let messages = response.deliveries.iter().filter_map(|entry| entry.message.as_ref()?.message.as_ref());
    messages.filter_map(|message| bench.pool.parse_header(&message.payload)).collect()
}

/// Pops when a reader reports new messages, so that the measured latency excludes the wait for a message.
async fn pop_when_notified(bench: RunState, subscription: Subscription) {
    let Subscription { datacenter, topic, slot, .. } = subscription;
    let mut subscriber = subscriber(&bench, &subscription);
    let mut readable = bench.recorder.readable(datacenter, topic);
    let mut popped = 0;
    loop {
        let was_notified = timeout(IDLE_POP_INTERVAL, readable.wait_for(|&read| read > popped)).await.is_ok();
        let started = Instant::now();
        let at = started - bench.started;
        let response = match subscriber.pop(POP_BATCH_MAX, Duration::ZERO).await {
            Ok(response) => response,
            Err(why) => {
                bench.recorder.pop_failed(why.message(), at);
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        // Time only pops that a notification triggered, because the others may have waited for a message.
        let took = (was_notified && bench.recorder.is_measured(at)).then(|| started.elapsed());
        popped += response.deliveries.iter().filter(|entry| entry.attempt <= 1).count() as u64;
        if !response.deliveries.is_empty() {
            bench.recorder.popped(datacenter, slot, &headers(&bench, &response), took);
        }
    }
}

/// A subscription that is popped periodically, one pop at a time.
struct PolledSubscription {
    subscription: Subscription,
    subscriber: Mutex<Subscriber>,
}

impl PolledSubscription {
    /// Pops once, measuring latency from the scheduled time `at`. Failures are retried, and the retries count
    /// toward the latency.
    async fn pop(&self, bench: &RunState, at: Duration, is_timed: bool) {
        let mut subscriber = self.subscriber.lock().await;
        let response = loop {
            match subscriber.pop(POP_BATCH_MAX, Duration::ZERO).await {
                Ok(response) => break response,
                Err(why) => bench.recorder.pop_failed(why.message(), at),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        if !response.deliveries.is_empty() {
            let is_timed = is_timed && bench.recorder.is_measured(at);
            let took = is_timed.then(|| bench.started.elapsed().saturating_sub(at));
            bench.recorder.popped(
                self.subscription.datacenter,
                self.subscription.slot,
                &headers(bench, &response),
                took,
            );
        }
    }
}

/// Pops each subscription of a datacenter once per `every`, evenly spaced, in an open loop.
async fn poll(bench: RunState, subscriptions: Vec<Subscription>, every: Duration, load: Duration) {
    let polled = |subscription| PolledSubscription {
        subscriber: Mutex::new(subscriber(&bench, &subscription)),
        subscription,
    };
    let all: Vec<PolledSubscription> = subscriptions.into_iter().map(polled).collect();
    let step = every / u32::try_from(all.len().max(1)).unwrap_or(u32::MAX);
    let step = u64::try_from(step.as_nanos()).unwrap_or(u64::MAX);
    let at = move |turn: u64| Duration::from_nanos(turn.saturating_mul(step));
    let ticks = metronome::start(bench.started, bench.started + FOREVER, at);
    let ticks = stream::unfold(ticks, async |mut ticks| Some((ticks.recv().await?, ticks)));
    let turns = ticks.zip(stream::iter(all.iter().cycle()));
    turns.for_each_concurrent(POLLS_MAX, |(at, polled)| polled.pop(&bench, at, at < load)).await;
}
