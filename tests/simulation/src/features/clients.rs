//! The state that all workloads share: clients, the phase of the run, the faults that limit a guarantee, and the results.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_api::method::Unary;
use trunkline_api::retry::{ErrorClass, classify};
use trunkline_api::v1::{self, backup_service};
use trunkline_api::{Message, Status};
use trunkline_testkit::process::EPOCH_MS;
use trunkline_testkit::{Client, Random};
use trunkline_types::invariants::Invariant;
use trunkline_types::{Bucket, ClusterMap, Partition, Role, TopicId, TopicName};

use crate::calls::{CALL_TIMEOUT, read};
use crate::cluster::{Cluster, Gateways};
use crate::faults::FaultKind;
use crate::oracle::{Deployment, Fault, Feature, Oracle, Violation};
use crate::plan::index;
use crate::simulation::World;

/// The pause after a failed call.
pub(super) const PAUSE: Duration = Duration::from_millis(500);
/// The time after the recovery in which nodes reconnect, and abandoned calls can still take effect.
const QUIESCE_TIME: Duration = Duration::from_secs(10);
/// The time limit for all remaining work after [`QUIESCE_TIME`].
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How far a server's estimate of the commit time is normally behind, at most.
pub(super) const USUAL_LAG: Duration = Duration::from_millis(500);
/// The time in which a server that has started gets its first estimate of the commit time.
const FIRST_ESTIMATE: Duration = Duration::from_secs(3);
/// More than the eight pops after which a dispatcher moves to the datacenter of its client.
const ROAM_STEPS: usize = 12;

/// The workloads' access to a cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Clients {
    pub(super) random: Random,
    pub(super) oracle: Oracle,
    pub(super) gateways: Gateways,
    /// One client in each datacenter that the run may use.
    all: Vec<Client>,
    maps: watch::Receiver<Arc<ClusterMap>>,
    /// When the last fault ended.
    recovered: watch::Sender<Option<Instant>>,
}

impl Clients {
    /// Creates clients that take the faults from `oracle`, and record their results there.
    pub(crate) fn new(world: &World, cluster: &Cluster, oracle: &Oracle) -> Self {
        let names = oracle.with(|record| record.deployment.names.clone());
        Self {
            random: world.random.fork("features"),
            oracle: oracle.clone(),
            gateways: cluster.gateways().clone(),
            all: names
                .iter()
                .map(|name| cluster.client(&name.as_str().into(), &name.as_str().into()))
                .collect(),
            maps: cluster.maps(),
            recovered: watch::Sender::new(None),
        }
    }

    /// Creates clients for a test that has its own cluster. The checks then make no allowance for faults.
    pub fn standalone(world: &World, cluster: &Cluster) -> Self {
        let map = cluster.map();
        let names = map.datacenters.iter().map(|datacenter| datacenter.name.0.clone()).collect();
        Self::new(
            world,
            cluster,
            &Oracle::new(world, Deployment::new(names, &map), cluster.maps(), Vec::new()),
        )
    }

    /// Runs `workload`, for which the cluster has recovered when `faults` ends.
    ///
    /// # Panics
    /// Panics if the workload finds a violation.
    pub async fn run_during(&self, workload: impl Future<Output = ()>, faults: impl Future<Output = ()>) {
        let violations = self.violations_during(workload, faults).await;
        assert!(violations.is_empty(), "{violations:#?}");
    }

    /// Like [`Self::run_during`], but returns the violations.
    pub(crate) async fn violations_during(
        &self,
        workload: impl Future<Output = ()>,
        faults: impl Future<Output = ()>,
    ) -> Vec<Violation> {
        tokio::join!(biased; Box::pin(workload), Box::pin(async {
            faults.await;
            self.recover();
        }));
        self.oracle.with(|record| record.violations.clone())
    }

    /// Runs the Kafka gateways until `work` ends. Calls must not overlap.
    pub async fn with_gateways<T>(&self, work: impl Future<Output = T>) -> T {
        let names = Vec::from_iter(self.all.iter().map(Client::name));
        tokio::select! {
            biased;
            () = self.gateways.run(&names) => unreachable!("the gateways keep running"),
            output = Box::pin(work) => output,
        }
    }

    /// Signals that all faults have ended. The workloads then stop adding work, and make their last checks.
    pub(crate) fn recover(&self) {
        self.recovered.send_replace(Some(Instant::now()));
    }

    /// Returns the same clients with their own random sequence.
    pub(super) fn fork(&self, name: &str) -> Self {
        Self { random: self.random.fork(name), ..self.clone() }
    }

    pub(super) fn all(&self) -> &[Client] {
        &self.all
    }

    /// Returns whether the cluster currently has the datacenter of `client`.
    pub(super) fn is_current(&self, client: &Client) -> bool {
        self.maps.borrow().datacenter(&client.name().into()).is_some()
    }

    pub(super) fn current(&self) -> Vec<&Client> {
        self.all.iter().filter(|client| self.is_current(client)).collect()
    }

    /// Returns the client of a random current datacenter.
    pub(super) fn any(&self) -> &Client {
        let current = self.current();
        current[index(&self.random, current.len())]
    }

    pub(super) fn bucket(&self, topic: &str) -> Bucket {
        TopicName::new(topic.to_owned()).expect("a valid name").bucket(self.maps.borrow().buckets)
    }

    pub(super) fn partition_bucket(&self, topic: &str, partition: Partition) -> Bucket {
        let first = TopicId::new(1, self.bucket(topic));
        self.maps.borrow().partition_layout().partition_id(first, partition).bucket()
    }

    /// Returns the true time in Unix milliseconds.
    pub(super) fn now_ms(&self) -> u64 {
        EPOCH_MS + ms(self.oracle.now())
    }

    /// Sleeps for a random time between half and one and a half times `mean`.
    pub(super) async fn pause(&self, mean: Duration) {
        sleep(mean / 2 + Duration::from_millis(self.random.below(ms(mean)))).await;
    }

    pub(crate) fn report(&self, invariant: Invariant, description: String) {
        self.oracle.with(|record| record.violations.push(Violation { invariant, description }));
    }

    /// Records that the run has exercised `feature`, if `condition` holds.
    pub(super) fn cover(&self, feature: Feature, condition: bool) {
        self.oracle.with(|record| record.features.extend(condition.then_some(feature)));
    }

    pub(super) fn is_recovered(&self) -> bool {
        self.recovered.borrow().is_some()
    }

    /// Waits for the end of the faults, and returns its time.
    pub(super) async fn recovery(&self) -> Instant {
        let recovered = self.recovered.subscribe().wait_for(Option::is_some).await.map(|at| *at);
        recovered.ok().flatten().expect("`self` has the sender")
    }

    /// Waits for the recovery and the [`QUIESCE_TIME`] after it.
    pub(super) async fn quiescence(&self) {
        sleep_until(self.recovery().await + QUIESCE_TIME).await;
    }

    fn is_overdue(&self) -> bool {
        self.recovered.borrow().is_some_and(|at| at.elapsed() > QUIESCE_TIME + SETTLE_TIMEOUT)
    }

    /// After the faults, repeats `check` until it finds nothing. Reports the findings that remain at the timeout.
    pub(super) async fn settle(
        &self,
        invariant: Invariant,
        check: impl AsyncFn() -> Result<Vec<String>, Status>,
    ) {
        self.quiescence().await;
        loop {
            let findings = check().await.unwrap_or_else(|error| vec![describe(&error)]);
            if findings.is_empty() || self.is_overdue() {
                return findings.into_iter().for_each(|finding| self.report(invariant, finding));
            }
            sleep(4 * PAUSE).await;
        }
    }

    /// Repeats `step` forever. Stays in one datacenter until a step fails, as the client library does.
    pub(super) async fn repeat(&self, step: impl AsyncFn(&Client) -> Result<(), Status>) {
        loop {
            let client = self.any();
            while step(client).await.is_ok() {}
            sleep(PAUSE).await;
        }
    }

    /// Like [`Self::repeat`], but also moves on after [`ROAM_STEPS`], so that the dispatcher follows.
    pub(super) async fn roam(&self, step: impl AsyncFn(&Client) -> Result<(), Status>) {
        self.repeat(async |client| {
            for _ in 0..ROAM_STEPS {
                step(client).await?;
            }
            Err(Status::cancelled("the client moves on"))
        })
        .await;
    }

    /// Repeats `attempt` in random datacenters until it succeeds, fails permanently, or fails long after the faults.
    pub(super) async fn retry<T>(
        &self,
        attempt: impl AsyncFn(&Client) -> Result<T, Status>,
    ) -> Result<T, Status> {
        loop {
            match attempt(self.any()).await {
                Err(error) if is_transient(&error) && !self.is_overdue() => sleep(PAUSE).await,
                result => return result,
            }
        }
    }

    /// Makes a call with [`Self::retry`].
    pub(super) async fn call<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        self.retry(async |client| client.call_with_timeout(CALL_TIMEOUT, method, request).await).await
    }

    /// Creates a topic before the first fault.
    pub(super) async fn create_topic(&self, topic: &str) {
        self.all[0].create_topic(topic).await.expect("there are no faults");
    }

    /// Returns a topic and the IDs of its partition 0. The read is linearizable.
    pub(super) async fn range(&self, topic: &str) -> Result<v1::GetTopicRangeResponse, Status> {
        self.partition_range(topic, Partition::FIRST).await
    }

    /// Like [`Self::range`], for any partition.
    pub(super) async fn partition_range(
        &self,
        topic: &str,
        partition: Partition,
    ) -> Result<v1::GetTopicRangeResponse, Status> {
        let topic =
            Some(v1::TopicReference { name: topic.to_owned(), topic_id: 0, partition: partition.get() });
        self.call(backup_service::GET_TOPIC_RANGE, &v1::GetTopicRangeRequest { topic, ..Default::default() })
            .await
    }

    /// Returns the partitions of a topic in order, each with its last ID.
    pub(super) async fn last_ids(&self, topic: &str) -> Result<Vec<(Partition, u64)>, Status> {
        let first = self.range(topic).await?;
        let mut last_ids = vec![(Partition::FIRST, first.last_id)];
        for partition in first.topic.unwrap_or_default().partition_count().partitions().skip(1) {
            last_ids.push((partition, self.partition_range(topic, partition).await?.last_id));
        }
        Ok(last_ids)
    }

    /// Returns the messages of a topic with one partition, at least up to its current last ID, as `client` reads them.
    pub(super) async fn read_all(
        &self,
        client: &Client,
        topic: &str,
    ) -> Result<Vec<v1::ReceivedMessage>, Status> {
        self.read_partition(client, topic, Partition::FIRST).await
    }

    /// Like [`Self::read_all`], for any partition.
    pub(super) async fn read_partition(
        &self,
        client: &Client,
        topic: &str,
        partition: Partition,
    ) -> Result<Vec<v1::ReceivedMessage>, Status> {
        let (last_id, mut messages) = (self.partition_range(topic, partition).await?.last_id, Vec::new());
        while (messages.len() as u64) < last_id {
            let from = messages.len() as u64 + 1;
            messages
                .extend(self.retry(async |_| non_empty(read(client, topic, partition, from).await?)).await?);
        }
        Ok(messages)
    }

    /// Returns how far a server's estimate of the commit time may have been behind the true time, so far. Returns
    /// `None` after a clock jump, which can move the commit time itself.
    pub(super) fn commit_time_lag(&self) -> Option<Duration> {
        self.oracle.with(|record| {
            let has_jumped = record.faults.iter().any(|fault| fault.kind == FaultKind::ClockJump);
            let delay = record.faults.iter().filter_map(|fault| fault.kind.message_delay_max()).max();
            // A clock reading takes two hops: to the nearest voter, and from there to the server.
            (!has_jumped).then_some(USUAL_LAG + 2 * delay.unwrap_or_default())
        })
    }

    /// Returns whether a delay that is pushed now may end much too late. A push server without a time lets it count from
    /// the commit time, and a leader that knows only two clocks takes the later one.
    pub(super) fn may_date_late(&self) -> bool {
        self.oracle.with(|record| record.is_voter_ahead) && !self.servers_know_time(Role::Push)
    }

    /// Returns whether every server of `role` so far has had an estimate of the commit time. A server has none if it
    /// could not reach a majority of the voters since its start.
    pub(super) fn servers_know_time(&self, role: Role) -> bool {
        self.oracle.with(|record| {
            let keeps_from_voters = |restart: &Fault, other: &Fault| {
                let Some(at) = restart.until else { return false };
                let is_other_server_fault = !std::ptr::eq(restart, other) && other.involves(role);
                other.overlaps(at.saturating_sub(FIRST_ESTIMATE), at + FIRST_ESTIMATE)
                    && (!other.datacenters.is_empty()
                        || other.involves(Role::MessageId)
                        || is_other_server_fault)
            };
            let mut restarts = record
                .faults
                .iter()
                .filter(|fault| fault.involves(role) && fault.kind.message_delay_max().is_none());
            // The server of an added datacenter starts before any voter knows it.
            let datacenters = record.deployment.redundancy(Duration::ZERO, Duration::MAX).datacenters;
            datacenters == self.all.len()
                && !restarts
                    .any(|restart| record.faults.iter().any(|other| keeps_from_voters(restart, other)))
        })
    }

    /// Returns the total duration of the faults so far that can keep a running pop server from its position groups.
    pub(super) fn time_without_quorum(&self) -> Duration {
        let now = self.oracle.now();
        self.oracle.with(|record| {
            let cuts = record.faults.iter().filter(|fault| {
                let has_role = fault.involves(Role::Pop) || fault.involves(Role::SubscriptionPosition);
                fault.kind.message_delay_max().is_some() && (has_role || !fault.datacenters.is_empty())
            });
            cuts.map(|fault| fault.until.unwrap_or(now) - fault.from).sum()
        })
    }
}

/// Turns an empty page of messages into an error that is retried.
pub(super) fn non_empty<T>(page: Vec<T>) -> Result<Vec<T>, Status> {
    if page.is_empty() { Err(not_readable_yet()) } else { Ok(page) }
}

pub(super) fn not_readable_yet() -> Status {
    Status::unavailable("the message has not reached this datacenter")
}

pub(super) fn describe(error: &Status) -> String {
    format!("a call failed: {:?}: {}", error.code(), error.message())
}

pub(super) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn is_transient(error: &Status) -> bool {
    !matches!(classify(error), ErrorClass::Permanent | ErrorClass::Unsupported)
}
