//! The tasks that push the load: one stream per datacenter and topic and, in an open loop, one scheduler per
//! datacenter.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use trunkline_client::api::Message;
use trunkline_client::{Client, PushOutcome, PushStream, StreamOptions};
use trunkline_rpc::process::TaskGuard;

use super::metronome;
use super::payload::PayloadHeader;
use super::state::{Phase, RunState, STREAMED_TOPICS_MAX};

/// Maximum messages in flight per stream in a closed loop.
const CLOSED_WINDOW: usize = 128;
/// Maximum messages in flight per stream in an open loop. Further sends are delayed, which counts as latency.
const OPEN_WINDOW: usize = 8_192;
/// How long to wait for results after the last push.
const RESULTS_TIMEOUT: Duration = Duration::from_secs(20);

/// The running sender tasks. Dropping this aborts them.
pub(super) struct Senders {
    tasks: Vec<TaskGuard>,
    /// Closes when all tasks have ended.
    ended: mpsc::Receiver<()>,
}

/// Starts the senders. Each one stops at `until` or when the phase changes, and then waits for its results.
pub(super) fn start(
    bench: &RunState,
    rate: Option<u64>,
    until: Instant,
    phase: &watch::Receiver<Phase>,
) -> Senders {
    let mut tasks = Vec::new();
    let (running, ended) = mpsc::channel::<()>(1);
    let until_ended = |sender: BoxFuture<'static, ()>| {
        let running = running.clone();
        async move {
            sender.await;
            drop(running);
        }
    };
    for origin in 0..bench.datacenters.len() {
        match rate {
            Some(rate) => {
                let sender = open_loop(bench.clone(), origin, rate, until, phase.clone());
                let sender = until_ended(Box::pin(sender));
                tasks.push(bench.process.spawn("bench-open-loop", sender).abort_on_drop());
            }
            None => {
                for topic in 0..bench.topics.len() {
                    let sender = closed_loop(bench.clone(), origin, topic, phase.clone());
                    let sender = until_ended(Box::pin(sender));
                    tasks.push(bench.process.spawn("bench-closed-loop", sender).abort_on_drop());
                }
            }
        }
    }
    Senders { tasks, ended }
}

impl Senders {
    /// Waits for the results. Messages without one after the timeout count as neither acknowledged nor
    /// failed.
    pub(super) async fn finish(mut self) {
        let _ = timeout(RESULTS_TIMEOUT, self.ended.recv()).await;
        self.tasks.clear();
    }
}

/// How a topic's messages are pushed.
enum PushMethod {
    Stream(PushStream),
    /// One unary call per message.
    Calls(Client),
}

/// Pushes the messages of one topic from one datacenter.
struct TopicSender {
    bench: RunState,
    origin: usize,
    topic: usize,
    method: PushMethod,
    next: u64,
    /// One permit per message in flight.
    in_flight: Arc<Semaphore>,
    window: usize,
}

impl TopicSender {
    fn new(bench: &RunState, origin: usize, topic: usize, window: usize) -> Self {
        let options =
            StreamOptions { level: bench.level, linger: Duration::ZERO, window, ..StreamOptions::default() };
        let client = &bench.clients[origin];
        let method = if bench.topics.len() > STREAMED_TOPICS_MAX {
            PushMethod::Calls(if bench.retries_pushes { client.clone() } else { client.without_retries() })
        } else {
            PushMethod::Stream(client.push_stream(&bench.topics[topic], options))
        };
        Self {
            bench: bench.clone(),
            origin,
            topic,
            method,
            next: 0,
            in_flight: Arc::new(Semaphore::new(window)),
            window,
        }
    }

    async fn send(&mut self, at: Duration) {
        if matches!(&self.method, PushMethod::Stream(stream) if stream.is_closed()) {
            let (bench, origin, topic, window, next) =
                (self.bench.clone(), self.origin, self.topic, self.window, self.next);
            *self = Self { next, ..Self::new(&bench, origin, topic, window) };
        }
        let header = PayloadHeader { origin: self.origin, topic: self.topic, sequence: self.next, at };
        self.next += 1;
        self.bench.recorder.sent(at);
        let message = Message { payload: self.bench.pool.payload(header), ..Message::default() };
        let permit = self.in_flight.clone().acquire_owned().await.expect("never closed");
        let outcome: BoxFuture<'static, PushOutcome> = match &self.method {
            PushMethod::Stream(stream) => match stream.send(message).await {
                Ok(pending) => Box::pin(pending.outcome()),
                Err(why) => return self.bench.recorder.failed(why.message()),
            },
            PushMethod::Calls(client) => {
                let (client, bench, topic) = (client.clone(), self.bench.clone(), self.topic);
                Box::pin(async move { client.push_one(&bench.topics[topic], message, bench.level).await })
            }
        };
        let (recorder, started) = (self.bench.recorder.clone(), self.bench.started);
        self.bench.process.spawn("bench-result", async move {
            match outcome.await {
                Ok(_) => recorder.acked(&header, header.age(started)),
                Err(failure) => recorder.failed(failure.status.message()),
            }
            drop(permit);
        });
    }

    async fn finish(self) {
        drop(self.method);
        let all = u32::try_from(self.window).unwrap_or(u32::MAX);
        let _ = self.in_flight.acquire_many(all).await;
    }
}

/// Sends the datacenter's share of `rate` on a fixed schedule, regardless of earlier results.
async fn open_loop(bench: RunState, origin: usize, rate: u64, until: Instant, phase: watch::Receiver<Phase>) {
    let mut topic_senders: Vec<_> =
        (0..bench.topics.len()).map(|topic| TopicSender::new(&bench, origin, topic, OPEN_WINDOW)).collect();
    let senders = bench.datacenters.len() as u64;
    // With n datacenters, sender i sends messages i, i + n, i + 2n, and so on.
    let at = move |turn: u64| {
        let number = turn * senders + origin as u64;
        Duration::from_nanos(number.saturating_mul(1_000_000_000) / rate)
    };
    let mut ticks = metronome::start(bench.started, until, at);
    // Each datacenter starts at a different topic, because simultaneous messages to one topic would share
    // work that real traffic does not.
    let first = origin * topic_senders.len() / bench.datacenters.len();
    for topic in (0..topic_senders.len()).cycle().skip(first) {
        let Some(at) = ticks.recv().await.filter(|_| *phase.borrow() != Phase::Settle) else { break };
        topic_senders[topic].send(at).await;
    }
    join_all(topic_senders.into_iter().map(TopicSender::finish)).await;
}

async fn closed_loop(bench: RunState, origin: usize, topic: usize, phase: watch::Receiver<Phase>) {
    let mut sender = TopicSender::new(&bench, origin, topic, CLOSED_WINDOW);
    while *phase.borrow() == Phase::Push {
        let permit = sender.in_flight.clone().acquire_owned().await.expect("never closed");
        // A free slot in the window defines the intended send time.
        drop(permit);
        sender.send(bench.started.elapsed()).await;
    }
    sender.finish().await;
}
