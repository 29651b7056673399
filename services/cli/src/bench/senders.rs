//! The tasks that push the load: one stream per datacenter and topic and, in an open loop, one scheduler per
//! datacenter.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use trunkline_client::api::Message;
use trunkline_client::{Client, Outcome, PushStream, StreamOptions};
use trunkline_ports::process::TaskGuard;

use super::load::{Bench, Phase, TOPICS_FOLLOWED_MAX};
use super::metronome;
use super::payload::Mark;

/// Maximum messages in flight per stream in a closed loop.
const CLOSED_WINDOW: usize = 128;
/// Maximum messages in flight per stream in an open loop. Further sends are delayed, which counts as latency.
const OPEN_WINDOW: usize = 8_192;
/// How long to wait for results after the last push.
const RESULTS_MAX: Duration = Duration::from_secs(20);

/// The running sender tasks. Dropping this aborts them.
pub(super) struct Senders {
    tasks: Vec<TaskGuard>,
    /// Closes when all tasks have ended.
    ended: mpsc::Receiver<()>,
}

/// Starts the senders. Each one stops at `until` or when the phase changes, and then waits for its results.
pub(super) fn start(
    bench: &Bench,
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
        let _ = timeout(RESULTS_MAX, self.ended.recv()).await;
        self.tasks.clear();
    }
}

/// How a topic's messages are pushed.
enum Way {
    Stream(PushStream),
    /// One unary call per message.
    Calls(Client),
}

/// Pushes the messages of one topic from one datacenter.
struct Lane {
    bench: Bench,
    origin: usize,
    topic: usize,
    way: Way,
    next: u64,
    /// One permit per message in flight.
    open: Arc<Semaphore>,
    window: usize,
}

impl Lane {
    fn new(bench: &Bench, origin: usize, topic: usize, window: usize) -> Self {
        let options = StreamOptions {
            level: bench.level,
            linger: Duration::ZERO,
            window,
            reopen: true,
            ..StreamOptions::default()
        };
        let client = &bench.clients[origin];
        let way = if bench.topics.len() > TOPICS_FOLLOWED_MAX {
            Way::Calls(client.clone())
        } else {
            Way::Stream(client.push_stream(&bench.topics[topic], options))
        };
        Self {
            bench: bench.clone(),
            origin,
            topic,
            way,
            next: 0,
            open: Arc::new(Semaphore::new(window)),
            window,
        }
    }

    async fn send(&mut self, at: Duration) {
        if matches!(&self.way, Way::Stream(stream) if stream.is_over()) {
            let (bench, origin, topic, window, next) =
                (self.bench.clone(), self.origin, self.topic, self.window, self.next);
            *self = Self { next, ..Self::new(&bench, origin, topic, window) };
        }
        let mark = Mark { origin: self.origin, topic: self.topic, sequence: self.next, at };
        self.next += 1;
        self.bench.board.sent();
        let message = Message { payload: self.bench.pool.payload(mark), ..Message::default() };
        let place = self.open.clone().acquire_owned().await.expect("never closed");
        let outcome: BoxFuture<'static, Outcome> = match &self.way {
            Way::Stream(stream) => match stream.send(message).await {
                Ok(pending) => Box::pin(pending.outcome()),
                Err(why) => return self.bench.board.failed(why.message()),
            },
            Way::Calls(client) => {
                let (client, bench, topic) = (client.clone(), self.bench.clone(), self.topic);
                Box::pin(async move { client.push_one(&bench.topics[topic], message, bench.level).await })
            }
        };
        let (board, begun) = (self.bench.board.clone(), self.bench.begun);
        self.bench.process.spawn("bench-result", async move {
            match outcome.await {
                Ok(_) => board.acked(&mark, mark.age(begun)),
                Err(failure) => board.failed(failure.status.message()),
            }
            drop(place);
        });
    }

    async fn finish(self) {
        drop(self.way);
        let all = u32::try_from(self.window).unwrap_or(u32::MAX);
        let _ = self.open.acquire_many(all).await;
    }
}

/// Sends the datacenter's share of `rate` on a fixed schedule, regardless of earlier results.
async fn open_loop(bench: Bench, origin: usize, rate: u64, until: Instant, phase: watch::Receiver<Phase>) {
    let mut lanes: Vec<_> =
        (0..bench.topics.len()).map(|topic| Lane::new(&bench, origin, topic, OPEN_WINDOW)).collect();
    let senders = bench.datacenters.len() as u64;
    // With n datacenters, sender i sends messages i, i + n, i + 2n, and so on.
    let at = move |turn: u64| {
        let number = turn * senders + origin as u64;
        Duration::from_nanos(number.saturating_mul(1_000_000_000) / rate)
    };
    let mut beats = metronome::start(bench.begun, until, at);
    // Each datacenter starts at a different topic, because simultaneous messages to one topic would share
    // work that real traffic does not.
    let first = origin * lanes.len() / bench.datacenters.len();
    for lane in (0..lanes.len()).cycle().skip(first) {
        let Some(at) = beats.recv().await.filter(|_| *phase.borrow() != Phase::Settle) else { break };
        lanes[lane].send(at).await;
    }
    join_all(lanes.into_iter().map(Lane::finish)).await;
}

async fn closed_loop(bench: Bench, origin: usize, topic: usize, phase: watch::Receiver<Phase>) {
    let mut lane = Lane::new(&bench, origin, topic, CLOSED_WINDOW);
    while *phase.borrow() == Phase::Push {
        let place = lane.open.clone().acquire_owned().await.expect("never closed");
        // A free slot in the window defines the intended send time.
        drop(place);
        lane.send(bench.begun.elapsed()).await;
    }
    lane.finish().await;
}
