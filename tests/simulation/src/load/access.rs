//! Principals that push and pop on a topic of their own, and an administrator that changes their grants.
//!
//! The administrator works in rounds. Each round grants push and consume to a new guest, opens the guest's streams in
//! every datacenter, and revokes the grants. The last round starts after all nodes have recovered, and also waits
//! until every datacenter has applied each step.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::method::Unary;
use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::{self, AckLevel, PushStreamRequest, pop_service};
use trunkline_api::{Message, Status};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{CallOptions, Peer, Process, Receiver, Sender, TrafficClass};
use trunkline_testkit::{Client, Random, SimulatedProcess, fixture};
use trunkline_types::access::Permission::{Consume, Manage, Push};
use trunkline_types::access::{AccessPolicy, PolicyChange};
use trunkline_types::{ClusterId, MutexExt as _, Role};
use trunkline_wire::internal::map_service::{CHANGE_POLICY, GET_POLICY};
use trunkline_wire::internal::{ChangePolicyRequest, GetPolicyRequest};

use super::{ERROR_BACKOFF, LoadContext, PUSH_TIMEOUT};
use crate::calls::{Subscription, consume};
use crate::cluster::Cluster;
use crate::oracle::{AccessCall, Decision, Tenant};

const PREFIX: &str = "tenant.";
const TOPIC: &str = "tenant.events";
const POPPED: Subscription<'static> = Subscription { topic: TOPIC, consumer: "popped" };
const STREAMED: Subscription<'static> = Subscription { topic: TOPIC, consumer: "streamed" };
/// Timeout of a call, and of a stream's first response.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for finishing the current round and the last one, after all nodes have recovered.
const FINISH_TIMEOUT: Duration = Duration::from_secs(90);
/// The longest random pause between two steps of a client.
const PAUSE_MS_MAX: u64 = 4_000;

/// Returns the policy with which the cluster starts.
pub fn initial_policy() -> AccessPolicy {
    let (member, stranger) = (Tenant::Member.name(), Tenant::Stranger.name());
    let grants = [Push, Consume, Manage]
        .map(|permission| [(member.as_str(), permission, PREFIX), (stranger.as_str(), permission, "other.")]);
    fixture::policy(grants.as_flattened())
}

/// The state that the principals and the administrator share.
pub(super) struct AccessLoad {
    shared: Arc<LoadContext>,
    /// Runs the tasks that hold streams open.
    process: Process,
    /// The origin of the calls in each datacenter.
    origins: Vec<SimulatedProcess>,
    cluster: ClusterId,
    random: Random,
    /// The number of the current round's guest.
    guest: AtomicU64,
    /// Descriptions of the guests' streams that were accepted and have not ended.
    open_streams: Mutex<BTreeSet<String>>,
    /// The condition that the administrator is waiting for.
    awaited: Mutex<String>,
    is_finishing: AtomicBool,
    finished: Notify,
}

impl AccessLoad {
    /// Starts the administrator and one client per datacenter, and adds their tasks to `tasks`.
    pub(super) fn start(
        shared: &Arc<LoadContext>,
        cluster: &Cluster,
        tasks: &mut Vec<TaskGuard>,
    ) -> Arc<Self> {
        let (map, network) = (cluster.map(), &shared.world.network);
        let names = shared.plan.datacenters().iter();
        let load = Arc::new(Self {
            shared: shared.clone(),
            process: cluster.clients().process(),
            origins: names.map(|&name| network.process(&format!("{name}-client"), &name.into())).collect(),
            cluster: map.cluster,
            random: shared.random("access"),
            guest: AtomicU64::new(0),
            open_streams: Mutex::default(),
            awaited: Mutex::default(),
            is_finishing: AtomicBool::new(false),
            finished: Notify::new(),
        });
        tasks.push(load.process.spawn("administrator", load.clone().administer()).abort_on_drop());
        for datacenter in 0..load.origins.len() {
            tasks.push(load.process.spawn("tenants", load.clone().make_calls(datacenter)).abort_on_drop());
        }
        load
    }

    /// Waits for the last round. If that takes too long, records the condition that the administrator is waiting for.
    pub(super) async fn finish(&self) {
        self.is_finishing.store(true, Ordering::Relaxed);
        if timeout(FINISH_TIMEOUT, self.finished.notified()).await.is_err() {
            let unmet = self.awaited.locked().clone();
            self.shared.oracle.with(|record| record.access.unmet = Some(unmet));
        }
    }

    /// Pushes and pops as random principals in one datacenter.
    async fn make_calls(self: Arc<Self>, datacenter: usize) {
        while !self.is_finishing.load(Ordering::Relaxed) {
            self.pause().await;
            let tenant = match self.random.below(4) {
                0 => Tenant::Member,
                1 => Tenant::Stranger,
                _ => Tenant::Guest(self.guest.load(Ordering::Relaxed)),
            };
            self.push_and_pop(tenant, datacenter).await;
        }
    }

    async fn administer(self: Arc<Self>) {
        let client = &self.shared.clients[0][0];
        for consumer in [POPPED.consumer, STREAMED.consumer] {
            self.retry(format!("{consumer} is subscribed"), || async move {
                client.subscribe(TOPIC, consumer).await.ok()
            })
            .await;
        }
        let mut is_last = false;
        while !is_last {
            is_last = self.is_finishing.load(Ordering::Relaxed);
            let guest = Tenant::Guest(self.guest.fetch_add(1, Ordering::Relaxed) + 1);
            self.round(guest, is_last).await;
        }
        self.record_final_state().await;
        self.finished.notify_one();
    }

    async fn round(self: &Arc<Self>, guest: Tenant, is_last: bool) {
        let name = guest.name();
        let mut granted = fixture::policy(&[(&name, Push, PREFIX), (&name, Consume, PREFIX)]);
        let (principal, grants) = granted.grants.pop_first().expect("the policy has one principal");
        let datacenters = self.shared.current_datacenters().into_iter();
        self.commit(&PolicyChange::Grant(principal.clone(), grants.clone())).await;
        if is_last {
            for datacenter in datacenters.clone() {
                self.await_decision(guest, datacenter, Decision::Allowed).await;
                let condition = format!("{name} has streams in datacenter {datacenter}");
                self.retry(condition, || self.open_streams(guest, datacenter)).await;
            }
        } else {
            self.pause().await;
            join_all(datacenters.clone().map(|datacenter| self.open_streams(guest, datacenter))).await;
        }
        self.commit(&PolicyChange::Revoke(principal, grants)).await;
        if !is_last {
            return self.pause().await;
        }
        for datacenter in datacenters {
            self.await_decision(guest, datacenter, Decision::Denied).await;
        }
        while let Some(stream) = self.any_open_stream() {
            *self.awaited.locked() = format!("the revoked {stream} ends");
            sleep(ERROR_BACKOFF).await;
        }
    }

    fn any_open_stream(&self) -> Option<String> {
        self.open_streams.locked().first().cloned()
    }

    /// Repeats `change` until a voter reports that it is committed.
    async fn commit(&self, change: &PolicyChange) {
        let json = serde_json::to_vec(change).expect("a change always serializes");
        let request =
            ChangePolicyRequest { cluster: self.cluster.0, change: json.into(), ..Default::default() };
        let condition = "a change of the policy is committed".to_owned();
        let version = self.retry(condition, || self.call_voter(CHANGE_POLICY, &request)).await.policy_version;
        self.shared.world.log(format_args!("the access policy has version {version}"));
        self.shared.oracle.with(|record| record.access.versions.push(version));
    }

    /// Records the committed policy and the messages of the topic.
    async fn record_final_state(&self) {
        let request = GetPolicyRequest { cluster: self.cluster.0 };
        let response =
            self.retry("the policy is read".to_owned(), || self.call_voter(GET_POLICY, &request)).await;
        let policy = serde_json::from_slice(&response.policy).expect("a voter returns a policy");
        self.shared.oracle.with(|record| record.access.final_policy = Some(policy));
        let (client, mut from) = (&self.shared.clients[0][0], 1);
        loop {
            let read = || async move { client.read(TOPIC, from).await.ok() };
            let response = self.retry(format!("{TOPIC} is read"), read).await;
            let messages = response.messages.iter().filter_map(|received| received.message.as_ref());
            let indexes =
                messages.filter_map(|message| str::from_utf8(&message.payload).ok()?.parse::<usize>().ok());
            self.shared.oracle.with(|record| record.access.delivered.extend(indexes));
            if response.messages.is_empty() || response.next > response.watermark {
                return;
            }
            from = response.next;
        }
    }

    async fn await_decision(&self, tenant: Tenant, datacenter: usize, expected: Decision) {
        let condition = format!("the calls of {} in datacenter {datacenter} are {expected:?}", tenant.name());
        let attempt =
            || async move { (self.push_and_pop(tenant, datacenter).await == [expected; 2]).then_some(()) };
        self.retry(condition, attempt).await;
    }

    /// Makes and records a push and a pop. The pop acknowledges nothing.
    async fn push_and_pop(&self, tenant: Tenant, datacenter: usize) -> [Decision; 2] {
        let client = self.client(tenant, datacenter);
        let index = self.record_start(tenant, "Push", datacenter);
        let pushed = client.push(TOPIC, &index.to_string(), AckLevel::Local, PUSH_TIMEOUT).await;
        let push_decision = self.record_end(index, pushed.as_ref().err());
        let request = POPPED.pop_request(client.name(), 1, Duration::from_millis(1));
        let index = self.record_start(tenant, "Pop", datacenter);
        let popped = client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await;
        [push_decision, self.record_end(index, popped.as_ref().err())]
    }

    fn record_start(&self, tenant: Tenant, method: &'static str, datacenter: usize) -> usize {
        let call = AccessCall {
            tenant,
            method,
            datacenter,
            sent: self.shared.oracle.now(),
            decision: Decision::Unknown,
        };
        self.shared.oracle.with(|record| {
            record.access.calls.push(call);
            record.access.calls.len() - 1
        })
    }

    fn record_end(&self, index: usize, error: Option<&Status>) -> Decision {
        let decision = match error {
            None => Decision::Allowed,
            Some(error) if reason_of(error).as_deref() == Some(reason::PERMISSION_DENIED) => Decision::Denied,
            Some(_) => Decision::Unknown,
        };
        self.shared.oracle.with(|record| record.access.calls[index].decision = decision);
        decision
    }

    /// Opens a `PushStream` and a `Consume` stream, and holds them until the servers end them. Returns `None` unless
    /// both were served.
    async fn open_streams(self: &Arc<Self>, guest: Tenant, datacenter: usize) -> Option<()> {
        let client = self.client(guest, datacenter);
        let describe = |method| {
            let at = self.shared.oracle.now().as_millis();
            format!("{method} that {} opened in {} at {at} ms", guest.name(), client.name())
        };
        let opening = async {
            let (requests, mut responses) = client.push_stream().await.ok()?;
            let messages = vec![v1::Message { payload: "streamed".into(), ..v1::Message::default() }];
            requests
                .send(&PushStreamRequest { topic: TOPIC.to_owned(), messages, ..Default::default() })
                .await
                .ok()?;
            let result = responses.next().await.ok()??.results.pop()?.result?;
            result.error.is_none().then_some(())?;
            self.hold(describe("PushStream"), requests, responses);

            let (requests, mut responses) =
                consume(&client, &STREAMED.consume_request(1, 1_000)).await.ok()?;
            responses.next().await.ok()??;
            self.hold(describe("Consume"), requests, responses);
            Some(())
        };
        timeout(CALL_TIMEOUT, opening).await.ok()?
    }

    /// Lists a stream as open until its server or the network ends it.
    fn hold<Q, A>(self: &Arc<Self>, description: String, requests: Sender<Q>, mut responses: Receiver<A>)
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.open_streams.locked().insert(description.clone());
        let load = self.clone();
        self.process.spawn("guest-stream", async move {
            while let Ok(Some(_)) = responses.next().await {}
            drop(requests);
            load.open_streams.locked().remove(&description);
        });
    }

    fn client(&self, tenant: Tenant, datacenter: usize) -> Client {
        let servers = &self.shared.clients[datacenter][datacenter];
        let network = self
            .shared
            .world
            .network
            .network_as(&self.origins[datacenter], fixture::principal(&tenant.name()));
        Client::new(servers.name(), network, servers.address(), servers.pop_address())
    }

    /// Calls a random voter from a random datacenter.
    async fn call_voter<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Option<A> {
        let network = self.shared.world.network.network(self.random.pick(&self.origins)?);
        let options = CallOptions::until(Instant::now() + CALL_TIMEOUT);
        let map = self.shared.map();
        let voters: Vec<_> = map.members_of(Role::MessageId).collect();
        let voter = Peer::new(self.random.pick(&voters)?.address.as_str(), TrafficClass::Calls);
        network.call(&voter, method, request, options).await.ok()
    }

    /// Repeats `attempt` until it returns a value. [`Self::finish`] reports `condition` if that never happens.
    async fn retry<T, F: Future<Output = Option<T>>>(&self, condition: String, attempt: impl Fn() -> F) -> T {
        *self.awaited.locked() = condition;
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            sleep(ERROR_BACKOFF).await;
        }
    }

    async fn pause(&self) {
        sleep(Duration::from_millis(self.random.below(PAUSE_MS_MAX))).await;
    }
}
