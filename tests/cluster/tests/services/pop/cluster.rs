//! A cluster of three datacenters, and a client of its pop servers.

use std::collections::BTreeMap;
use std::ops::Deref;

use trunkline_api::Message;
use trunkline_api::method::Unary;
use trunkline_rpc::{Network, Receiver, Sender};
use trunkline_test_cluster::services;
use trunkline_testkit::SimulatedProcess;
use trunkline_testkit::fakes::FakeWebhooks;
use trunkline_types::{ClusterMap, GroupId, MessageId};
use trunkline_wire::convert::KeptId;
use trunkline_wire::internal::SelectedBatch;

use super::*;

/// The client's end of a Consume stream.
pub(super) struct ConsumeClient {
    pub(super) sender: Sender<v1::ConsumeRequest>,
    pub(super) receiver: Receiver<v1::ConsumeResponse>,
}

/// The simulated cluster, and a client of it.
pub(super) struct TestCluster {
    harness: Harness,
    pub(super) topics: Topics,
    pub(super) endpoints: FakeWebhooks,
    /// By datacenter.
    pub(super) pops: BTreeMap<String, TestNode>,
    pub(super) caller: Network,
    caller_process: SimulatedProcess,
}

impl Deref for TestCluster {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

impl TestCluster {
    pub(super) async fn new() -> Self {
        Self::with(Options::default()).await
    }

    /// Starts a cluster with the subscription "c" of the empty topic "t".
    pub(super) async fn subscribed() -> Self {
        Self::with_backlog(0).await
    }

    /// Like [`Self::subscribed`], and pushes `messages`.
    pub(super) async fn with_backlog(messages: u64) -> Self {
        let start = Some(v1::StartPosition { at: Some(EARLIEST) });
        let cluster = Self::subscribed_with(v1::SubscriptionOptions { start, ..Default::default() }).await;
        cluster.topics.push("t", messages).await;
        cluster
    }

    /// Like [`Self::subscribed`], with the given options.
    pub(super) async fn subscribed_with(options: v1::SubscriptionOptions) -> Self {
        let cluster = Self::new().await;
        cluster.subscribe_with("nyc", "t", "c", options).await.unwrap();
        cluster
    }

    pub(super) async fn with(options: Options) -> Self {
        Self::with_map(MapBuilder::three_datacenters().build(), options).await
    }

    pub(super) async fn with_map(map: ClusterMap, options: Options) -> Self {
        let endpoints = FakeWebhooks::default();
        let (superusers, webhooks) = (vec!["root".to_owned()], Some(endpoints.ports()));
        let options = services::Options { pop: options, superusers, webhooks, ..Default::default() };
        let mut harness = Harness::new(Role::Pop, map, options).await;
        harness
            .start_roles(&[Role::MessageId, Role::SubscriptionPosition, Role::MessageStore, Role::Pop])
            .await;
        // Only the tests compact.
        for voter in harness.voters() {
            voter.edit_results(trunkline_wire::internal::order_service::COMPACT, |_, _| {
                Ok(Default::default())
            });
        }
        let pops = harness
            .nodes_of(Role::Pop)
            .map(|pop| (pop.ctx.identity.datacenter.to_string(), pop.clone()))
            .collect();
        let caller_process = harness.network.process("caller", &"nyc".into());
        let caller = harness.network.network(&caller_process);
        Self { topics: Topics::new(&harness), harness, endpoints, pops, caller, caller_process }
    }

    /// Starts the pop server of `datacenter`. Each start uses the same address and a new node ID.
    pub(super) async fn start_pop(&mut self, datacenter: &str) {
        let name = format!("{datacenter}-pop-1");
        self.harness.start(&name).await;
        self.pops.insert(datacenter.to_owned(), self.nodes[&name].clone());
    }

    pub(super) async fn call<Q: Message, A: Message + Default>(
        &self,
        datacenter: &str,
        method: Unary<Q, A>,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, Status> {
        call(&self.caller, &node(Role::Pop, &datacenter.into(), 1).address, method, request, timeout).await
    }

    /// Makes the following calls with this identity.
    pub(super) fn act_as(&mut self, authentication: Authentication) {
        self.caller = self.network.network_as(&self.caller_process, authentication);
    }

    /// Restarts the pop servers as in the last round of a move to TLS.
    pub(super) async fn require_tls(&mut self) {
        self.harness.machines.options.requires_tls = true;
        for datacenter in ["nyc", "mci", "sea"] {
            self.start_pop(datacenter).await;
        }
    }

    /// Makes the caller the owner of the webhook and the dead-letter policy of t/c.
    pub(super) async fn take_ownership(&self) {
        let (topic, consumer) = ("t".to_owned(), "c".to_owned());
        let take =
            v1::UpdateSubscriptionRequest { topic, consumer, take_ownership: true, ..Default::default() };
        self.call("nyc", pop_service::UPDATE_SUBSCRIPTION, &take, TIMEOUT).await.unwrap();
    }

    /// Restarts the pop servers, which then release a subscription that has been idle for `seconds`.
    pub(super) async fn with_idle_timeout(mut self, seconds: u64) -> Self {
        self.harness.machines.options.pop.idle_timeout = Duration::from_secs(seconds);
        for datacenter in ["nyc", "mci", "sea"] {
            self.start_pop(datacenter).await;
        }
        self
    }

    /// Returns the topic's stores in `datacenter`, by rank.
    pub(super) fn stores(&self, datacenter: &str, topic: &str) -> Vec<&TestNode> {
        self.topics
            .replicas(self.groups.bucket_of(topic))
            .filter(|store| store.ctx.identity.datacenter.0 == datacenter)
            .collect()
    }

    /// Lets the stores of the topic "t" in nyc receive no further records.
    pub(super) fn hold_back_nyc(&self) {
        self.stores("nyc", "t").iter().for_each(|store| self.topics.hold_back_records(store));
    }

    /// Makes all stores report message `id` of every topic as lost.
    pub(super) fn declare_lost(&self, id: u64) {
        self.nodes_of(Role::MessageStore).for_each(|store| store.lose(id));
    }

    /// Compacts a partition of the topic "t" so that only `ids` remain up to the last of them, into batches of four messages.
    pub(super) async fn compact(&self, partition: u32, ids: &[u64]) {
        let topic = self.topics.partition(partition).partition_id("t");
        let appends = self.nodes_of(Role::MessageStore).flat_map(TestNode::appends);
        let pushed = appends.filter_map(|append| append.batch).filter(|batch| batch.topic_id == topic.0);
        let originals =
            Vec::from_iter(pushed.flat_map(|batch| SelectedBatch::whole(batch).messages().unwrap()));
        let commit_time_ms = self.now_ms();
        let kept = |ids: &[u64]| {
            ids.iter()
                .map(|id| {
                    (KeptId { id: MessageId(*id), commit_time_ms }, originals[*id as usize - 1].clone())
                })
                .collect()
        };
        self.topics.compact(topic, ids.chunks(4).map(kept).collect()).await;
    }

    /// Sets how all stores respond to appends.
    pub(super) fn set_append_behavior(&self, behavior: &AppendBehavior) {
        self.nodes_of(Role::MessageStore).for_each(|store| store.set_behavior(behavior.clone()));
    }

    /// Returns the number of reads at all stores.
    pub(super) fn reads(&self) -> usize {
        self.nodes_of(Role::MessageStore).map(|store| store.reads().len()).sum()
    }

    /// Returns the traceparents of the reads that had one.
    pub(super) fn traced_reads(&self) -> Vec<String> {
        self.nodes_of(Role::MessageStore)
            .flat_map(TestNode::reads)
            .filter(|trace| !trace.is_empty())
            .collect()
    }

    /// Returns the number of requests that were sent to the method `path`.
    pub(super) fn request_count(&self, path: &str) -> u64 {
        let tally = self.network.delivery_counts();
        tally
            .iter()
            .filter(|((method, is_request), _)| *method == path && *is_request)
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns the total number of committed entries in all position groups.
    pub(super) fn committed(&self) -> u64 {
        (0..self.map.position_groups).map(|group| self.consensus.committed(GroupId::position(group))).sum()
    }

    /// Sets whether the position groups have a quorum.
    pub(super) fn set_quorum(&self, has_quorum: bool) {
        for group in (0..self.map.position_groups).map(GroupId::position) {
            let leader = self.map.nodes_of(Role::SubscriptionPosition).next().map(|node| node.id);
            self.consensus.set_leader(group, leader.filter(|_| has_quorum));
        }
    }

    /// Returns the value of the first metric whose line starts with `name` at the pop server of `at`, or 0 if
    /// there is none.
    pub(super) fn metric(&self, at: &str, name: &str) -> u64 {
        self.pops[at].metric(name).unwrap_or(0.0) as u64
    }
}

/// Client calls. `at` is the datacenter. The default topic is "t" and the default consumer is "c".
impl TestCluster {
    pub(super) async fn subscribe(
        &self,
        at: &str,
        topic: &str,
        consumer: &str,
        start: At,
    ) -> Result<v1::Subscription, Status> {
        let start = Some(v1::StartPosition { at: Some(start) });
        let options = v1::SubscriptionOptions { start, ..v1::SubscriptionOptions::default() };
        self.subscribe_with(at, topic, consumer, options).await
    }

    pub(super) async fn subscribe_with(
        &self,
        at: &str,
        topic: &str,
        consumer: &str,
        options: v1::SubscriptionOptions,
    ) -> Result<v1::Subscription, Status> {
        let request = v1::SubscribeRequest {
            topic: topic.to_owned(),
            consumer: consumer.to_owned(),
            options: Some(options),
            ..Default::default()
        };
        let response = self.call(at, pop_service::SUBSCRIBE, &request, TIMEOUT).await?;
        Ok(response.subscription.unwrap())
    }

    /// Pops as consumer "c" with client ID `client`. The call's deadline is 10 s, which also limits
    /// `wait_ms`.
    pub(super) async fn pop(
        &self,
        at: &str,
        client: &str,
        ack_tokens: Vec<Bytes>,
        max_messages: u32,
        wait_ms: u64,
    ) -> Result<Vec<v1::Delivery>, Status> {
        self.pop_as("c", at, client, ack_tokens, max_messages, wait_ms).await
    }

    /// Like [`Self::pop`], for the given consumer.
    pub(super) async fn pop_as(
        &self,
        consumer: &str,
        at: &str,
        client: &str,
        ack_tokens: Vec<Bytes>,
        max_messages: u32,
        wait_ms: u64,
    ) -> Result<Vec<v1::Delivery>, Status> {
        let request = v1::PopRequest {
            consumer: consumer.to_owned(),
            client_id: client.to_owned(),
            ack_tokens,
            max_messages,
            wait: Duration::from_millis(wait_ms).try_into().ok(),
            ..pop_request()
        };
        let response = self.call(at, pop_service::POP, &request, TIMEOUT).await?;
        assert!(response.expired.is_empty());
        Ok(response.deliveries)
    }

    pub(super) async fn describe(
        &self,
        at: &str,
    ) -> Result<(v1::Subscription, v1::SubscriptionStatus), Status> {
        let request = v1::GetSubscriptionRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            ..Default::default()
        };
        let response = self.call(at, pop_service::GET_SUBSCRIPTION, &request, TIMEOUT).await?;
        Ok((response.subscription.unwrap(), response.status.unwrap()))
    }

    /// Opens a Consume stream with a credit of `credit_messages` messages and 1 MiB.
    pub(super) async fn consume(
        &self,
        at: &str,
        start: v1::ConsumeStart,
        credit_messages: u32,
    ) -> ConsumeClient {
        let server = node(Role::Pop, &at.into(), 1);
        let to = Peer::new(server.address.as_str(), TrafficClass::Calls);
        let opened = self.caller.open(&to, pop_service::CONSUME, CallOptions::default()).await;
        let (sender, receiver) = opened.unwrap();
        let start = Some(start);
        let first =
            v1::ConsumeRequest { start, credit_messages, credit_bytes: 1 << 20, ..Default::default() };
        sender.send(&first).await.unwrap();
        ConsumeClient { sender, receiver }
    }

    pub(super) async fn seek(&self, at: &str, to: At, seek_id: &str) -> Result<v1::Subscription, Status> {
        let request = v1::SeekRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            to: Some(v1::StartPosition { at: Some(to) }),
            seek_id: seek_id.to_owned(),
            ..Default::default()
        };
        let response = self.call(at, pop_service::SEEK, &request, TIMEOUT).await?;
        Ok(response.subscription.unwrap())
    }

    /// Updates the ack deadline.
    pub(super) async fn update(&self, at: &str, ack_deadline_s: i64) -> Result<v1::Subscription, Status> {
        let ack_deadline = Some(prost_types::Duration { seconds: ack_deadline_s, nanos: 0 });
        self.update_to(at, v1::SubscriptionOptions { ack_deadline, ..Default::default() }).await
    }

    /// Updates the options that are set in `options`.
    pub(super) async fn update_to(
        &self,
        at: &str,
        options: v1::SubscriptionOptions,
    ) -> Result<v1::Subscription, Status> {
        let request = v1::UpdateSubscriptionRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            options: Some(options),
            ..Default::default()
        };
        let response = self.call(at, pop_service::UPDATE_SUBSCRIPTION, &request, TIMEOUT).await?;
        Ok(response.subscription.unwrap())
    }

    pub(super) async fn unsubscribe(&self, at: &str) -> Result<bool, Status> {
        let request = v1::DeleteSubscriptionRequest { topic: "t".to_owned(), consumer: "c".to_owned() };
        self.call(at, pop_service::DELETE_SUBSCRIPTION, &request, TIMEOUT)
            .await
            .map(|response| response.deleted)
    }
}
