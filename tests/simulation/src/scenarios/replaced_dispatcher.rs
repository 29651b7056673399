//! Checks G6: a dispatcher that is cut off delivers at most one commit window of further messages, and its successor
//! repeats only those and the last batch before them.
//!
//! The randomized scenario has too few messages to fill a window. Here, a slow and a fast subscription read a large
//! backlog. Their datacenter is then cut off, and both pop as fast as they can.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_api::v1::{PopRequest, pop_service};
use trunkline_testkit::Client;

use super::setup::{Setup, small_map};
use crate::calls::{id_of, push_backlog, tokens};

const TOPIC: &str = "backlog";
const BATCH: u32 = 1_000;
const BACKLOG: u32 = 80 * BATCH;
/// The bounds of `docs/concepts/guarantees.md`. They do not come from `limits`, so that raising a limit fails the check.
const SLOW_WINDOW: usize = 1_000;
const FAST_WINDOW: usize = 25_000;
/// The fast subscription reaches its largest window within this many deliveries.
const WARM_UP_DELIVERIES: usize = 30_000;
/// The slow subscription pops this many messages per [`PAUSE`], which is 100 per second.
const SLOW_BATCH: u32 = 10;
const PAUSE: Duration = Duration::from_millis(100);
const POP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the consumers keep popping in the datacenter that is cut off. Several commits time out in this time.
const CUT_DURATION: Duration = Duration::from_secs(20);

/// Panics if the cluster fails before the network cut, or if the run would test nothing.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let (cluster, clients) = setup.start(&small_map().round_trips(150).build()).await;
    clients[0].create_topic(TOPIC).await.expect("there are no faults");
    push_backlog(&clients, TOPIC, BACKLOG as usize, 1).await;
    let (old, new) = (&clients[0], &clients[1]);

    let [mut slow, mut fast] = ["slow", "fast"].map(|name| Consumer::new(old, name));
    for consumer in [&slow, &fast] {
        old.subscribe(TOPIC, consumer.name).await.expect("there are no faults");
    }
    let pop_slowly = async {
        loop {
            slow.pop(SLOW_BATCH).await;
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        () = fast.pop_while(|ids| ids.len() < WARM_UP_DELIVERIES) => {}
        never = pop_slowly => never,
    }
    cluster.cut_off(old.name());
    let (slow, fast) = tokio::join!(slow.fail_over(new), fast.fail_over(new));
    cluster.assert_alive();
    setup.world.log(format_args!("slow: {slow:?}, fast: {fast:?}"));
    assert!(slow.duplicates > SLOW_WINDOW / 2, "{slow:?} tests nothing");
    assert!(fast.duplicates > FAST_WINDOW / 2, "{fast:?} tests nothing");
    [slow.check(SLOW_WINDOW, SLOW_BATCH), fast.check(FAST_WINDOW, BATCH)].into_iter().flatten().collect()
}

/// A client of one subscription. Each of its pops acknowledges the previous one.
struct Consumer<'a> {
    client: &'a Client,
    name: &'static str,
    tokens: Vec<Bytes>,
    /// The IDs of all deliveries so far.
    ids: Vec<u64>,
}

impl<'a> Consumer<'a> {
    fn new(client: &'a Client, name: &'static str) -> Self {
        Self { client, name, tokens: Vec::new(), ids: Vec::new() }
    }

    async fn pop(&mut self, max_messages: u32) {
        let request = PopRequest {
            topic: TOPIC.to_owned(),
            consumer: self.name.to_owned(),
            client_id: self.client.name().to_owned(),
            ack_tokens: self.tokens.clone(),
            max_messages,
            ..PopRequest::default()
        };
        match self.client.call_with_timeout(POP_TIMEOUT, pop_service::POP, &request).await {
            Ok(response) if !response.deliveries.is_empty() => {
                self.tokens = tokens(&response.deliveries);
                self.ids.extend(response.deliveries.iter().map(id_of));
            }
            Ok(_) | Err(_) => sleep(PAUSE).await,
        }
    }

    async fn pop_while(&mut self, condition: impl Fn(&[u64]) -> bool) {
        while condition(&self.ids) {
            self.pop(BATCH).await;
        }
    }

    /// Keeps popping at the dispatcher that is cut off. Then pops through `successor` up to the same message.
    async fn fail_over(mut self, successor: &Client) -> Failover {
        let (before, until) = (self.ids.len(), Instant::now() + CUT_DURATION);
        self.pop_while(|_| Instant::now() < until).await;
        let highest = self.ids.iter().copied().max().unwrap_or(0);
        let mut next = Consumer::new(successor, self.name);
        next.pop_while(|ids| ids.last().is_none_or(|&last| last < highest)).await;
        let duplicates = next.ids.iter().filter(|&&id| id <= highest).count();
        Failover { delivered_after_cut: self.ids.len() - before, duplicates }
    }
}

/// The deliveries of one subscription around a network cut.
#[derive(Debug)]
struct Failover {
    delivered_after_cut: usize,
    /// The messages that both dispatchers have delivered.
    duplicates: usize,
}

impl Failover {
    /// Returns the violation, if any. `batch` messages may have been unacknowledged at the last successful commit.
    fn check(&self, window: usize, batch: u32) -> Option<String> {
        let Self { delivered_after_cut, duplicates } = *self;
        (delivered_after_cut > window || duplicates > window + batch as usize).then(|| {
            format!(
                "{delivered_after_cut} deliveries after the network cut and {duplicates} duplicates, with a window of {window}"
            )
        })
    }
}
