//! Checks G12.
//!
//! - A few jobs of a backlog are nacked with long delays. All other jobs are delivered in the meantime, and never again
//!   after their acknowledgement. The nacked jobs return after their delays, although the dispatcher has changed.
//! - A client that keeps extending an ack deadline cannot pass the subscription's `processing_time_max`.
//! - A subscription with `delete_after_idle` stays while it has a polling client or a stream without credit. It is
//!   deleted after its last client has left, but not early.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::{AckMode, ExtendDeadlineRequest, SubscriptionOptions, pop_service};
use trunkline_api::{Code, Status};
use trunkline_testkit::Client;
use trunkline_types::Role;

use super::clients::Clients;
use crate::calls::{CALL_TIMEOUT, Subscription, consume, id_of, push_backlog, tokens};
use crate::check::SUBSCRIPTION_TIMERS_HOLD;
use crate::oracle::Feature;

const JOBS: Subscription<'_> = Subscription { topic: "jobs", consumer: "workers" };
const SLOW: Subscription<'_> = Subscription { topic: "slow-jobs", consumer: "slow" };
// These two start after the topic's only message.
const POLLED: Subscription<'_> = Subscription { consumer: "polled", ..SLOW };
const STREAMED: Subscription<'_> = Subscription { consumer: "streamed", ..SLOW };

/// One job in this many is nacked.
const NACK_EVERY: u64 = 97;
/// The delays of the nacked jobs, in turn. They end throughout the fault phase.
const DELAYS: [Duration; 3] = [Duration::from_secs(70), Duration::from_secs(50), Duration::from_secs(30)];
/// Time limit for delivering the backlog. It is below all delays.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(25);
/// The error that the pop servers' estimates of the commit time may cause.
const EARLY_MAX: Duration = Duration::from_millis(500);
const LATE_MAX: Duration = Duration::from_secs(10);
const ACK_DEADLINE: Duration = Duration::from_secs(4);
const PROCESSING_TIME: Duration = Duration::from_secs(8);
const EXTEND_INTERVAL: Duration = Duration::from_millis(1_500);
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// The documented delay of an idle deletion, and some slack. The time starts again once more if the group's leader is
/// balanced after the recovery.
const DELETION_LATE_MAX: Duration = Duration::from_secs(100);
/// Use counts only if it is committed. A stream's use is committed every 20 s, so an outage of this length can let the
/// idle limit and its grace period pass.
const OUTAGE_MIN: Duration = Duration::from_secs(15);
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The workload for the timers of subscriptions.
#[derive(Debug)]
pub struct JobQueue {
    clients: Clients,
    /// The end of the delay of each nacked job, or `None` once the job has returned.
    due: RefCell<BTreeMap<u64, Option<Instant>>>,
}

impl JobQueue {
    /// Pushes `jobs` jobs, and nacks or acknowledges each of them.
    ///
    /// # Panics
    /// Panics if a call fails.
    pub async fn start(clients: &Clients, jobs: u32) -> Self {
        let queue = Self { clients: clients.fork("job queue"), due: RefCell::default() };
        let backlog = async {
            queue.fill(JOBS, jobs).await?;
            queue.work_off_backlog(jobs as usize).await
        };
        tokio::try_join!(biased; backlog, queue.fill(SLOW, 1)).expect("there are no faults");
        for subscription in [POLLED, STREAMED] {
            let options = SubscriptionOptions { delete_after_idle: IDLE_LIMIT.try_into().ok(), ..options() };
            subscription.create(&clients.all()[0], options).await.expect("there are no faults");
        }
        queue
    }

    /// Runs the clients and the checks. The subscriptions with an idle limit have clients for `used_for`.
    pub async fn run(&self, used_for: Duration) {
        let extend = async {
            tokio::select! {
                biased;
                _ = self.clients.recovery() => {}
                () = self.clients.repeat(async |client| self.extend(client).await) => {}
            }
        };
        let poll = self.clients.repeat(async |client| POLLED.pop(client).await.map(drop));
        let stream = self.clients.repeat(async |client| stream_without_credit(client).await);
        let idle = async {
            tokio::join!(biased; self.watch_idle(POLLED, poll, used_for), self.watch_idle(STREAMED, stream, used_for))
        };
        tokio::join!(biased; self.await_retries(), extend, idle);
    }

    fn report(&self, description: String) {
        self.clients.report(SUBSCRIPTION_TIMERS_HOLD, description);
    }

    /// Creates a topic and a subscription, and pushes `count` messages.
    async fn fill(&self, subscription: Subscription<'_>, count: u32) -> Result<(), Status> {
        let first = &self.clients.all()[..1];
        self.clients.create_topic(subscription.topic).await;
        subscription.create(&first[0], options()).await?;
        push_backlog(first, subscription.topic, count as usize, 1).await;
        Ok(())
    }

    async fn work_off_backlog(&self, jobs: usize) -> Result<(), Status> {
        let (client, mut received, started_at) = (self.clients.any(), 0, Instant::now());
        while received < jobs {
            if started_at.elapsed() > BACKLOG_TIMEOUT {
                self.report(format!("delivery stopped after {received} jobs"));
                break;
            }
            let popped = JOBS.pop(client).await?;
            received += popped.len();
            let (failed, done): (Vec<_>, Vec<_>) =
                popped.into_iter().partition(|job| id_of(job) % NACK_EVERY == 1);
            let nacks = failed.iter().zip(DELAYS.into_iter().cycle()).map(|(job, delay)| {
                self.due.borrow_mut().insert(id_of(job), Some(Instant::now() + delay));
                JOBS.nack(client, std::slice::from_ref(job), Some(delay))
            });
            let (nacked, acked) = tokio::join!(biased; join_all(nacks), JOBS.ack(client, &done));
            nacked.into_iter().chain([acked]).collect::<Result<(), Status>>()?;
        }
        Ok(())
    }

    /// Receives the nacked jobs until all have returned or one is late.
    async fn await_retries(&self) {
        let next = || self.due.borrow().iter().filter_map(|(id, due)| Some(((*due)?, *id))).min();
        let overdue = async {
            self.clients.quiescence().await;
            let quiet_from = Instant::now();
            while let Some((due, id)) = next() {
                // Without an exact commit time, a new dispatcher may wait for the whole delay again.
                let is_exact =
                    self.clients.commit_time_lag().is_some() && self.clients.servers_know_time(Role::Pop);
                let limit = if is_exact { due.max(quiet_from) } else { quiet_from + DELAYS[0] };
                if Instant::now() > limit + LATE_MAX {
                    return self.report(format!("job {id} did not return after its delay"));
                }
                sleep(WATCH_INTERVAL / 4).await;
            }
            self.clients.cover(Feature::RetryDelay, true);
        };
        tokio::select! {
            biased;
            () = overdue => {}
            () = self.clients.roam(async |client| self.receive_retries(client).await) => {}
        }
    }

    async fn receive_retries(&self, client: &Client) -> Result<(), Status> {
        let (jobs, now) = (JOBS.pop(client).await?, Instant::now());
        for id in jobs.iter().map(id_of) {
            match self.due.borrow_mut().get_mut(&id).map(Option::take) {
                None => self.report(format!("job {id} was delivered again after its acknowledgement")),
                Some(Some(due)) if now + EARLY_MAX < due && self.clients.commit_time_lag().is_some() => {
                    self.report(format!("job {id} returned {:?} early", due - now));
                }
                Some(_) => {}
            }
        }
        JOBS.ack(client, &jobs).await
    }

    /// Receives the slow job, and extends its ack deadline until that fails.
    async fn extend(&self, client: &Client) -> Result<(), Status> {
        let (held, limit) = (SLOW.pop(client).await?, Instant::now() + PROCESSING_TIME);
        if held.is_empty() {
            return Ok(());
        }
        let ((topic, consumer), deadline) = (SLOW.names(), ACK_DEADLINE.try_into().ok());
        let request = ExtendDeadlineRequest { topic, consumer, tokens: tokens(&held), deadline };
        loop {
            sleep(EXTEND_INTERVAL).await;
            let is_beyond = Instant::now() + ACK_DEADLINE > limit + Duration::from_millis(1);
            if let Err(error) =
                client.call_with_timeout(CALL_TIMEOUT, pop_service::EXTEND_DEADLINE, &request).await
            {
                let is_limit = reason_of(&error).as_deref() == Some(reason::PROCESSING_TIME_EXCEEDED);
                self.clients.cover(Feature::ProcessingTimeLimit, is_limit);
                return Err(error);
            }
            if is_beyond {
                self.report("an ack deadline was extended beyond the limit".to_owned());
            }
        }
    }

    /// Runs `client` for `used_for`, and checks when its subscription is deleted.
    async fn watch_idle(
        &self,
        subscription: Subscription<'_>,
        client: impl Future<Output = ()>,
        used_for: Duration,
    ) {
        let (name, left_at) = (subscription.consumer, Instant::now() + used_for);
        let deletion = async {
            let _ = timeout(used_for, client).await;
            while !subscription
                .get(self.clients.any())
                .await
                .is_err_and(|error| error.code() == Code::NotFound)
            {
                sleep(WATCH_INTERVAL).await;
            }
        };
        let overdue = async {
            sleep_until(self.clients.recovery().await.max(left_at) + IDLE_LIMIT + DELETION_LATE_MAX).await
        };
        tokio::select! {
            biased;
            () = deletion => self.clients.cover(Feature::IdleDeletion, true),
            () = overdue => self.report(format!("the subscription {name} was not deleted")),
        }
        if Instant::now() < left_at + IDLE_LIMIT && self.clients.time_without_quorum() < OUTAGE_MIN {
            self.report(format!("the subscription {name} was deleted early"));
        }
    }
}

fn options() -> SubscriptionOptions {
    SubscriptionOptions {
        ack_mode: AckMode::Explicit.into(),
        ack_deadline: ACK_DEADLINE.try_into().ok(),
        processing_time_max: PROCESSING_TIME.try_into().ok(),
        ..SubscriptionOptions::default()
    }
}

async fn stream_without_credit(client: &Client) -> Result<(), Status> {
    let (_sender, mut receiver) = consume(client, &STREAMED.consume_request(0, 0)).await?;
    while receiver.next().await?.is_some() {}
    Err(Status::unknown("the stream has ended"))
}
