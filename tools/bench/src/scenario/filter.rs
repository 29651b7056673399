//! Compares the rate at which a selective subscription scans a backlog with the rate at which an unfiltered one
//! delivers it.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use tokio::time::Instant;
use trunkline_client::Client;
use trunkline_client::api::start_position::At;
use trunkline_client::api::{AckLevel, Earliest, Message, StartPosition, SubscriptionOptions};
use trunkline_launcher::{DATACENTERS, DEV};

use crate::cases::{FILL, Workload};
use crate::metric::{Values, values};
use crate::run::Run;

const TOPIC: &str = "bench-filter";
/// The number of messages in one push, and the maximum in one pop.
const BATCH: u32 = 1_000;
/// The filter matches one message in this many.
const PARTS: u64 = 100;
const FILTER: &str = r#"attributes.part = "0""#;
/// How often each kind of subscription consumes the backlog.
const ROUNDS: u64 = 3;
/// A pop that returns nothing for this long fails the case.
const POP_WAIT: Duration = Duration::from_secs(5);

/// Pushes `messages` messages of 100 bytes to the first datacenter, and consumes them there. `messages` must be a
/// multiple of 1,000.
pub(super) async fn measure(run: &Run<'_>, messages: u64) -> Result<Values> {
    let (mut cluster, messages) =
        (run.start_dev(Workload { wan: "none", ..FILL }, &[]).await?, run.scaled(messages));
    let client = run.context.client(&run.spec(&cluster, FILL)?.connection)?.only(DATACENTERS[0])?;
    let message = |number: u64| Message {
        payload: Bytes::from_static(&[7; 100]),
        attributes: [("part".to_owned(), (number % PARTS).to_string())].into(),
        ..Message::default()
    };
    // The last message matches, so a filtered subscription scans the whole backlog.
    let batch: Vec<Message> = (1..=BATCH.into()).map(message).collect();
    for _ in 0..messages / u64::from(BATCH) {
        for pushed in client.push(TOPIC, batch.clone(), AckLevel::Ordered).await? {
            pushed.map_err(|failure| failure.status)?;
        }
    }
    let (mut unfiltered, mut filtered) = (Duration::ZERO, Duration::ZERO);
    for round in 0..ROUNDS {
        unfiltered += consume(&client, &format!("all-{round}"), "", messages).await?;
        filtered += consume(&client, &format!("some-{round}"), FILTER, messages / PARTS).await?;
    }
    cluster.terminate(DEV).await?;
    let rate = |time: Duration| (ROUNDS * messages) as f64 / time.as_secs_f64();
    Ok(values([
        ("messages delivered per second without a filter", rate(unfiltered)),
        ("messages scanned per second with a filter that matches 1%", rate(filtered)),
    ]))
}

/// Creates a subscription, and returns the time that it takes to pop `count` messages from it.
async fn consume(client: &Client, consumer: &str, filter: &str, count: u64) -> Result<Duration> {
    let start = Some(StartPosition { at: Some(At::Earliest(Earliest {})) });
    let options = SubscriptionOptions { start, filter: filter.to_owned(), ..SubscriptionOptions::default() };
    client.subscribe(TOPIC, consumer, options).await?;
    let (mut subscriber, started, mut received) = (client.subscriber(TOPIC, consumer), Instant::now(), 0);
    while received < count {
        let popped = subscriber.pop(BATCH, POP_WAIT).await?.deliveries.len();
        ensure!(popped > 0, "{consumer} received only {received} of {count} messages");
        received += popped as u64;
    }
    Ok(started.elapsed())
}
