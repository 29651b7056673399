//! Keeps the deliveries of one pop alive while they wait to be printed, and decides which of them still may be.
//!
//! Printing can take any time, because it waits for the reader of a pipe or for a download.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use trunkline_client::Client;
use trunkline_client::api::{Delivery, DeliveryTerms, PopResponse};
use trunkline_rpc::{Process, Task};
use trunkline_wire::convert::{duration, timestamp};

/// How long after the server has confirmed a delivery it may be printed. A seek can end a delivery at any time, so this
/// is well below the shortest ack deadline.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_millis(250);
/// The number of extensions per ack deadline.
const RENEWALS_PER_DEADLINE: u32 = 3;

/// The action for the next delivery of a [`Batch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Print,
    /// The message is already acknowledged, and its TTL has passed.
    Skip,
    /// Release this delivery and all later ones, which keeps their order.
    Stop,
}

/// The deliveries of one response. A background task extends their ack deadlines until the batch is dropped.
pub(super) struct Batch<'a> {
    client: &'a Client,
    topic: &'a str,
    consumer: &'a str,
    deliveries: &'a [Delivery],
    terms: DeliveryTerms,
    received_at: Instant,
    confirmed_at: Instant,
    ack_deadline: Option<Duration>,
    renewal: Option<Task>,
}

impl<'a> Batch<'a> {
    /// Takes over a `response` that has just arrived.
    pub(super) fn new(
        process: &Process,
        client: &'a Client,
        topic: &'a str,
        consumer: &'a str,
        response: &'a PopResponse,
    ) -> Self {
        let (deliveries, terms) = (response.deliveries.as_slice(), response.terms.unwrap_or_default());
        let needs_renewal = !terms.acknowledged && !deliveries.is_empty();
        let ack_deadline = response.ack_deadline.and_then(duration::to_std);
        let renewal = ack_deadline.filter(|_| needs_renewal).map(|deadline| {
            let task =
                renew(client.clone(), topic.to_owned(), consumer.to_owned(), tokens(deliveries), deadline);
            process.spawn("renew deliveries", task)
        });
        let now = Instant::now();
        Self {
            client,
            topic,
            consumer,
            deliveries,
            terms,
            received_at: now,
            confirmed_at: now,
            ack_deadline,
            renewal,
        }
    }

    /// Returns the action for the delivery at `index`. Calls the server if its last confirmation is too old.
    pub(super) async fn step(&mut self, index: usize) -> Step {
        // The first delivery has not waited.
        if index == 0 {
            return Step::Print;
        }
        let rest = &self.deliveries[index..];
        if !self.terms.acknowledged && self.confirmed_at.elapsed() > CONFIRMATION_AGE_MAX {
            if self
                .client
                .extend_deadline(self.topic, self.consumer, tokens(rest), self.ack_deadline)
                .await
                .is_err()
            {
                return Step::Stop;
            }
            self.confirmed_at = Instant::now();
        }
        let expire_time = rest[0].message.as_ref().and_then(|message| message.expire_time);
        let [end_ms, start_ms] =
            [expire_time, self.terms.time].map(|time| time.as_ref().and_then(timestamp::to_ms));
        let ttl = end_ms.zip(start_ms).map(|(end, start)| Duration::from_millis(end.saturating_sub(start)));
        match (ttl.is_some_and(|ttl| self.received_at.elapsed() >= ttl), self.terms.acknowledged) {
            (false, _) => Step::Print,
            (true, true) => Step::Skip,
            (true, false) => Step::Stop,
        }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        self.renewal.iter().for_each(Task::abort);
    }
}

fn tokens(deliveries: &[Delivery]) -> Vec<Bytes> {
    deliveries.iter().map(|delivery| delivery.token.clone()).collect()
}

/// Keeps extending the deliveries by `deadline`, because the subscription's own ack deadline may be lowered meanwhile.
async fn renew(client: Client, topic: String, consumer: String, tokens: Vec<Bytes>, deadline: Duration) {
    loop {
        sleep(deadline / RENEWALS_PER_DEADLINE).await;
        // `Batch::step` finds out whether a delivery has ended.
        let _ = client.extend_deadline(&topic, &consumer, tokens.clone(), Some(deadline)).await;
    }
}
