//! Checks G12 while nodes crash, datacenters are cut off, and the wall clocks of the pop servers are wrong.
//!
//! - A few jobs of a large backlog are nacked with a long delay. All other jobs are delivered in the meantime, and never
//!   again after their acknowledgement. The nacked jobs return after their delay, although the dispatcher has changed.
//! - A client that keeps extending an ack deadline cannot pass the subscription's `processing_time_max`.
//! - A subscription with `delete_after_idle` stays while it has a polling client or a stream without credit. It is
//!   deleted after its last client has left, but not early.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_testkit::{Client, MapBuilder, Random};
use trunkline_wire::status::{reason, reason_of};
use trunkline_wire::v1::{
    AckLevel, AckMode, AckRequest, ConsumeRequest, ConsumeStart, ExtendDeadlineRequest,
    GetSubscriptionRequest, Message, NackRequest, PopRequest, PushRequest, SubscribeRequest,
    SubscriptionOptions, pop_service, push_service,
};
use trunkline_wire::{Code, Status};

use crate::check::{SUBSCRIPTION_TIMERS_HOLD, Violation};
use crate::cluster::Cluster;
use crate::plan::index;
use crate::redrive::inject_faults;
use crate::services::{Options, PortHooks};
use crate::simulation::World;

// Each of these names a topic and its only consumer.
const JOBS: &str = "jobs";
const SLOW: &str = "slow";
const POLLED: &str = "polled";
const STREAMED: &str = "streamed";

const BATCH: u32 = 1_000;
/// More than the limit on unacknowledged messages, so that a limit on their span would stop delivery.
const BACKLOG: u32 = 60 * BATCH;
/// One job in this many is nacked.
const NACK_EVERY: u64 = 97;
/// Longer than the backlog and the faults take.
const DELAY: Duration = Duration::from_secs(150);
/// The error that the pop servers' estimates of the commit time may cause.
const EARLY_MAX: Duration = Duration::from_millis(500);
const LATE_MAX: Duration = Duration::from_secs(10);
const ACK_DEADLINE: Duration = Duration::from_secs(4);
const PROCESSING_TIME: Duration = Duration::from_secs(8);
const IDLE_LIMIT: Duration = Duration::from_secs(20);
/// The documented delay of an idle deletion, and some slack.
const DELETION_LATE_MAX: Duration = Duration::from_secs(45);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(500);

/// Runs the scenario and returns its violations.
///
/// # Panics
/// Panics if the cluster fails before the first fault or after the last, or if the run would test nothing.
pub async fn explore_with(world: World, hooks: Arc<dyn PortHooks>) -> Vec<String> {
    let map = MapBuilder::three_datacenters().round_trips(70).groups(1, 1).build();
    let mut cluster = Cluster::new(&world, &map, hooks, Options::default());
    cluster.start_all().await;
    let load = Load {
        clients: cluster.clients_everywhere(),
        random: world.random.fork("job queue"),
        due: RefCell::default(),
        limits_reached: Cell::new(0),
        findings: RefCell::default(),
    };
    load.prepare().await;
    load.work_off_backlog().await;
    load.subscribe(POLLED).await;
    load.subscribe(STREAMED).await;
    let until = Instant::now() + DELAY + LATE_MAX;
    let faults = async {
        inject_faults(&mut cluster, &load.random).await;
        restart_pop_servers(&mut cluster).await;
        sleep_until(until).await;
    };
    let clients = async {
        tokio::join!(biased; load.await_retries(), load.extend_forever(), load.poll(), load.stream())
    };
    tokio::select! {
        biased;
        () = faults => {}
        _ = clients => unreachable!("the clients run forever"),
    }
    load.check_deletions().await;
    cluster.assert_alive();
    if let Some(id) = load.due.borrow().iter().find_map(|(id, due)| due.and(Some(id))) {
        load.report(format!("job {id} did not return after its delay"));
    }
    let findings = load.findings.take();
    assert!(!findings.is_empty() || load.limits_reached.get() > 0, "no extension has reached the limit");
    let violation = |description| Violation { invariant: SUBSCRIPTION_TIMERS_HOLD, description }.to_string();
    findings.into_iter().take(10).map(violation).collect()
}

/// Restarts each pop server with a wrong wall clock, which replaces every dispatcher.
async fn restart_pop_servers(cluster: &mut Cluster) {
    let names = Vec::from_iter(cluster.names().filter(|name| name.contains("-pop-")).map(str::to_owned));
    for (name, offset_ms) in names.iter().zip([3_600_000, -3_600_000].into_iter().cycle()) {
        cluster.crash(name);
        cluster.start_node(name);
        cluster.process(name).expect("it has just started").set_clock_offset_ms(offset_ms);
        sleep(PAUSE).await;
    }
}

/// The clients of the scenario.
struct Load {
    clients: Vec<Client>,
    random: Random,
    /// The end of the delay of each nacked job, or `None` once the job has returned.
    due: RefCell<BTreeMap<u64, Option<Instant>>>,
    /// The number of extensions that have failed at the limit.
    limits_reached: Cell<u32>,
    findings: RefCell<BTreeSet<String>>,
}

impl Load {
    fn any_client(&self) -> &Client {
        &self.clients[index(&self.random, self.clients.len())]
    }

    fn report(&self, finding: String) {
        self.findings.borrow_mut().insert(finding);
    }

    async fn subscribe(&self, name: &str) {
        let options = Some(SubscriptionOptions {
            ack_mode: AckMode::Explicit.into(),
            ack_deadline: ACK_DEADLINE.try_into().ok(),
            processing_time_max: PROCESSING_TIME.try_into().ok(),
            delete_after_idle: IDLE_LIMIT.try_into().ok().filter(|_| [POLLED, STREAMED].contains(&name)),
            ..SubscriptionOptions::default()
        });
        let request = SubscribeRequest {
            topic: name.to_owned(),
            consumer: name.to_owned(),
            options,
            ..Default::default()
        };
        self.clients[0].call(pop_service::SUBSCRIBE, &request).await.expect("there are no faults");
    }

    async fn prepare(&self) {
        for (topic, batch, batches) in [(JOBS, BATCH, BACKLOG / BATCH), (SLOW, 1, 1)] {
            self.subscribe(topic).await;
            let messages =
                vec![Message { payload: Bytes::from_static(b"x"), ..Message::default() }; batch as usize];
            let request = PushRequest {
                topic: topic.to_owned(),
                messages,
                ack_level: AckLevel::Ordered.into(),
                ..Default::default()
            };
            for _ in 0..batches {
                self.clients[0].call(push_service::PUSH, &request).await.expect("there are no faults");
            }
        }
    }

    /// Receives every job once, and nacks or acknowledges it.
    async fn work_off_backlog(&self) {
        let (client, mut received) = (self.any_client(), 0);
        let until = Instant::now() + DELAY / 2;
        while received < BACKLOG as usize {
            if Instant::now() >= until {
                return self.report(format!("delivery stopped after {received} jobs"));
            }
            let jobs = pop(client, JOBS).await.expect("there are no faults");
            received += jobs.len();
            let (failed, done): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|(id, _)| id % NACK_EVERY == 1);
            self.due.borrow_mut().extend(failed.iter().map(|(id, _)| (*id, Some(Instant::now() + DELAY))));
            if !failed.is_empty() {
                let (topic, consumer, delay) = (JOBS.to_owned(), JOBS.to_owned(), DELAY.try_into().ok());
                let nack = NackRequest { topic, consumer, tokens: tokens(failed), delay };
                client.call(pop_service::NACK, &nack).await.expect("there are no faults");
            }
            ack(client, done).await.expect("there are no faults");
        }
    }

    /// Checks the ID and the time of every further delivery of a job.
    async fn await_retries(&self) {
        let mut client = self.any_client();
        loop {
            let Ok(jobs) = pop(client, JOBS).await else {
                client = self.any_client();
                sleep(PAUSE).await;
                continue;
            };
            let now = Instant::now();
            for (id, _) in &jobs {
                match self.due.borrow_mut().get_mut(id).map(Option::take) {
                    None => self.report("a job was delivered again after its acknowledgement".to_owned()),
                    Some(Some(due)) if now + EARLY_MAX < due => {
                        self.report(format!("job {id} returned {:?} early", due - now));
                    }
                    Some(Some(due)) if now > due + LATE_MAX => {
                        self.report(format!("job {id} returned {:?} late", now - due));
                    }
                    Some(_) => {}
                }
            }
            // A job that is not acknowledged is delivered again.
            let _ = ack(client, jobs).await;
        }
    }

    /// Receives one message again and again, and extends its ack deadline until that fails.
    async fn extend_forever(&self) {
        loop {
            sleep(PAUSE).await;
            let client = self.any_client();
            let Some(held) = pop(client, SLOW).await.ok().filter(|held| !held.is_empty()) else { continue };
            let limit = Instant::now() + PROCESSING_TIME;
            let (topic, consumer, deadline) =
                (SLOW.to_owned(), SLOW.to_owned(), ACK_DEADLINE.try_into().ok());
            let request = ExtendDeadlineRequest { topic, consumer, tokens: tokens(held), deadline };
            let error = loop {
                sleep(PAUSE).await;
                let is_beyond = Instant::now() + ACK_DEADLINE > limit + Duration::from_millis(1);
                match client.call_with_timeout(CALL_TIMEOUT, pop_service::EXTEND_DEADLINE, &request).await {
                    Ok(_) if is_beyond => {
                        self.report("an ack deadline was extended beyond the limit".to_owned())
                    }
                    Ok(_) => {}
                    Err(error) => break error,
                }
            };
            let is_limit = reason_of(&error).as_deref() == Some(reason::PROCESSING_TIME_EXCEEDED);
            self.limits_reached.set(self.limits_reached.get() + u32::from(is_limit));
        }
    }

    /// Polls a topic that has no messages.
    async fn poll(&self) {
        loop {
            let client = self.any_client();
            while pop(client, POLLED).await.is_ok() {}
            sleep(PAUSE).await;
        }
    }

    /// Keeps a stream without credit open.
    async fn stream(&self) {
        let (topic, consumer) = (STREAMED.to_owned(), STREAMED.to_owned());
        let start = Some(ConsumeStart { topic, consumer, ..ConsumeStart::default() });
        let first = ConsumeRequest { start, ..ConsumeRequest::default() };
        loop {
            if let Ok((sender, mut receiver)) = self.any_client().open(pop_service::CONSUME).await
                && sender.send(&first).await.is_ok()
            {
                while let Ok(Some(_)) = receiver.next().await {}
            }
            sleep(PAUSE).await;
        }
    }

    /// Checks the subscriptions whose clients have just left.
    async fn check_deletions(&self) {
        for (wait, should_exist) in [(IDLE_LIMIT - PAUSE, true), (DELETION_LATE_MAX, false)] {
            sleep(wait).await;
            for name in [POLLED, STREAMED] {
                let request = GetSubscriptionRequest {
                    topic: name.to_owned(),
                    consumer: name.to_owned(),
                    ..Default::default()
                };
                let found = self.clients[0].call(pop_service::GET_SUBSCRIPTION, &request).await;
                if found.is_err_and(|error| error.code() == Code::NotFound) == should_exist {
                    let problem = if should_exist { "was deleted early" } else { "was not deleted" };
                    self.report(format!("the subscription {name} {problem}"));
                }
            }
        }
    }
}

/// Pops from the subscription `name`, and returns the ID and the token of each delivery.
async fn pop(client: &Client, name: &str) -> Result<Vec<(u64, Bytes)>, Status> {
    let (topic, consumer, wait) = (name.to_owned(), name.to_owned(), PAUSE.try_into().ok());
    let request = PopRequest { topic, consumer, max_messages: BATCH, wait, ..PopRequest::default() };
    let deliveries = client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await?.deliveries;
    Ok(deliveries.into_iter().filter_map(|one| Some((one.message?.message_id, one.token))).collect())
}

async fn ack(client: &Client, jobs: Vec<(u64, Bytes)>) -> Result<(), Status> {
    if jobs.is_empty() {
        return Ok(());
    }
    let request = AckRequest {
        topic: JOBS.to_owned(),
        consumer: JOBS.to_owned(),
        tokens: tokens(jobs),
        ..Default::default()
    };
    client.call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &request).await.map(drop)
}

fn tokens(deliveries: Vec<(u64, Bytes)>) -> Vec<Bytes> {
    deliveries.into_iter().map(|(_, token)| token).collect()
}
