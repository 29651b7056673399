//! Workloads that start from a backlog in a Trunkline topic: draining it, and moving it to a dead-letter topic.
//!
//! Both stop when the backlog is empty or the time is up, so that versions of very different speed can share one
//! backlog size.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Buf as _;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};

use crate::broker::Broker as _;
use crate::broker::trunkline::{self, Reader, Subscription, Trunkline, api};
use crate::load::PayloadSource;
use crate::results::{Measurement, Metric};

const PAYLOAD_BYTES: usize = 100;
const DRAIN_MESSAGES: usize = 200_000;
const DEAD_LETTER_MESSAGES: usize = 50_000;
const PUSHES_IN_FLIGHT: usize = 4_096;
/// A message that does not arrive within this time counts as lost.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measures how fast one client of `server` pops a backlog. Each `Pop` acknowledges the previous response.
pub async fn drain(server: &str, duration: Duration) -> Result<Measurement> {
    let backlog = Backlog::push(server, "drain", DRAIN_MESSAGES).await?;
    let options = trunkline::subscription_options(api::AckMode::OnNextPop);
    let mut subscription = Subscription::create(server, backlog.broker.topic(), 0, options).await?;
    let (mut meter, mut tokens) = (RateMeter::new(backlog.messages.len(), duration), Vec::new());
    let mut expected = backlog.messages.iter();
    while meter.is_running()? {
        let deliveries = subscription.pop(tokens).await?;
        meter.record(deliveries.len(), Instant::now());
        tokens = Vec::new();
        for delivery in deliveries {
            let found = Identity::of(delivery.message.unwrap_or_default());
            ensure!(
                expected.next() == Some(&found),
                "Pop skipped or repeated a message before ID {}",
                found.id
            );
            tokens.push(delivery.token);
        }
    }
    backlog.broker.delete().await?;
    meter.measurement()
}

/// Measures how fast messages arrive in the dead-letter topic of a subscription that allows one attempt, while one
/// client of `server` nacks every delivery.
pub async fn dead_letters(server: &str, duration: Duration) -> Result<Measurement> {
    let backlog = Backlog::push(server, "nacked", DEAD_LETTER_MESSAGES).await?;
    let destination = Trunkline::connect(&[server.to_owned()], "dead-letters").await?;
    let options = api::SubscriptionOptions {
        dead_letter: Some(api::DeadLetterPolicy {
            topic: destination.topic().to_owned(),
            attempts: 1,
            ttl_expired: false,
        }),
        ..trunkline::subscription_options(api::AckMode::Explicit)
    };
    let mut subscription = Subscription::create(server, backlog.broker.topic(), 0, options).await?;
    let mut reader = Reader::open(server, destination.topic()).await?;
    let (mut meter, mut moved) = (RateMeter::new(backlog.messages.len(), duration), BTreeSet::new());
    let count = async {
        while meter.is_running()? {
            meter.record(read_new(&mut reader, &mut moved).await?, Instant::now());
        }
        anyhow::Ok(())
    };
    tokio::select! {
        Err(error) = nack_all(&mut subscription) => return Err(error),
        result = count => result?,
    }

    // Every message that the subscription has passed must be in the dead-letter topic.
    let (position, deadline) = (subscription.position().await?, Instant::now() + TIMEOUT);
    for message in backlog.messages.iter().take_while(|message| message.id <= position) {
        while !moved.contains(&message.sequence) {
            ensure!(
                Instant::now() < deadline,
                "message {} is missing from the dead-letter topic",
                message.id
            );
            read_new(&mut reader, &mut moved).await?;
        }
    }
    backlog.broker.delete().await?;
    destination.delete().await?;
    meter.measurement()
}

/// Checks that a few messages that are pushed to each of `servers` can be read there.
pub async fn check_service(servers: &[String]) -> Result<()> {
    let backlogs = servers.iter().enumerate().map(|(index, server)| async move {
        Backlog::push(server, &format!("check-{index}"), 10).await?.broker.delete().await
    });
    future::try_join_all(backlogs).await?;
    Ok(())
}

/// A new topic whose messages are all readable.
struct Backlog {
    broker: Trunkline,
    /// In the order of the topic.
    messages: Vec<Identity>,
}

/// The ID that the server gave a message, and the sequence number in its payload.
#[derive(PartialEq)]
struct Identity {
    id: u64,
    sequence: u64,
}

impl Backlog {
    /// Pushes `count` messages to a new `topic` on `server`, and reads them all back.
    async fn push(server: &str, topic: &str, count: usize) -> Result<Self> {
        let broker = Trunkline::connect(&[server.to_owned()], topic).await?;
        let payloads = PayloadSource::new(PAYLOAD_BYTES);
        let push = |sequence| broker.publish(sequence, payloads.make(sequence as u64, Duration::ZERO));
        stream::iter(0..count).map(Ok).try_for_each_concurrent(PUSHES_IN_FLIGHT, push).await?;

        let mut reader = Reader::open(server, broker.topic()).await?;
        let (mut messages, deadline) = (Vec::new(), Instant::now() + TIMEOUT);
        while messages.len() < count && Instant::now() < deadline {
            messages.extend(reader.read().await?.into_iter().map(Identity::of));
        }
        let distinct = messages.iter().map(|message| message.sequence).collect::<BTreeSet<_>>().len();
        ensure!(distinct == count, "only {distinct} of {count} acknowledged messages can be read");
        Ok(Self { broker, messages })
    }
}

impl Identity {
    fn of(received: api::ReceivedMessage) -> Self {
        Self { id: received.message_id, sequence: trunkline::payload(received).get_u64() }
    }
}

/// Nacks every delivery of a `Consume` stream, and returns its credit.
async fn nack_all(subscription: &mut Subscription) -> Result<Infallible> {
    let (requests, mut responses) = subscription.consume().await?;
    while let Some(response) = responses.message().await? {
        // The server limits the number of tokens in one request.
        for deliveries in response.deliveries.chunks(1_000) {
            let nack =
                |delivery: &api::Delivery| api::ConsumeNack { token: delivery.token.clone(), delay: None };
            requests.send(api::ConsumeRequest {
                nacks: deliveries.iter().map(nack).collect(),
                credit_messages: deliveries.len() as u32,
                credit_bytes: (deliveries.len() * PAYLOAD_BYTES) as u64,
                ..Default::default()
            })?;
        }
    }
    bail!("the server ended the Consume stream")
}

/// Reads once, adds the sequence numbers to `seen`, and returns the number of messages. Fails on a duplicate.
async fn read_new(reader: &mut Reader, seen: &mut BTreeSet<u64>) -> Result<usize> {
    let messages = reader.read().await?;
    let count = messages.len();
    for message in messages.into_iter().map(Identity::of) {
        ensure!(seen.insert(message.sequence), "dead letter {} is a duplicate", message.id);
    }
    Ok(count)
}

/// Measures the rate of messages that arrive in batches. The clock runs from the first batch to the last, and the
/// first batch does not count, so the time to start a subscription is left out.
struct RateMeter {
    remaining: usize,
    duration: Duration,
    created: Instant,
    /// The arrival times of the first and the latest batch.
    period: Option<(Instant, Instant)>,
    counted: usize,
}

impl RateMeter {
    fn new(messages: usize, duration: Duration) -> Self {
        Self { remaining: messages, duration, created: Instant::now(), period: None, counted: 0 }
    }

    fn record(&mut self, messages: usize, now: Instant) {
        self.remaining = self.remaining.saturating_sub(messages);
        match &mut self.period {
            _ if messages == 0 => {}
            None => self.period = Some((now, now)),
            Some((_, last)) => {
                *last = now;
                self.counted += messages;
            }
        }
    }

    /// Returns whether messages and time are left. Fails if messages have stopped arriving.
    fn is_running(&self) -> Result<bool> {
        let (first, last) = self.period.unwrap_or((self.created, self.created));
        ensure!(last.elapsed() < TIMEOUT, "{} messages did not arrive", self.remaining);
        Ok(self.remaining > 0 && last - first < self.duration)
    }

    fn measurement(&self) -> Result<Measurement> {
        let (first, last) = self.period.filter(|_| self.counted > 0).context("too few messages arrived")?;
        let messages = self.counted as f64;
        let rate = messages / (last - first).as_secs_f64();
        Ok(Measurement::from([(Metric::ReceiveRate, rate), (Metric::Messages, messages)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_excludes_the_first_batch() {
        let mut meter = RateMeter::new(10_000, Duration::from_secs(2));
        let start = Instant::now();
        for (second, messages) in [(0, 0), (3, 1_000), (4, 500), (5, 500)] {
            assert!(meter.is_running().unwrap());
            meter.record(messages, start + Duration::from_secs(second));
        }
        assert!(!meter.is_running().unwrap());
        assert_eq!(meter.measurement().unwrap()[&Metric::ReceiveRate], 500.0);
    }
}
