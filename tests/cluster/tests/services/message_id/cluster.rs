use std::ops::Deref;

use trunkline_api::Message;
use trunkline_api::method::Unary;
use trunkline_test_cluster::services;
use trunkline_testkit::MapBuilder;
use trunkline_testkit::network::Side;
use trunkline_types::ClusterMap;
use trunkline_wire::internal::{Envelope, OrderCreateTopicResponse};

use super::*;
use crate::harness::node::TestNode;
use crate::harness::{Harness, call};

/// The datacenters of the test cluster, each with one voter.
pub(super) const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];

pub(super) struct Cluster {
    pub(super) harness: Harness,
}

impl Deref for Cluster {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

impl Cluster {
    /// Starts one message-id node per datacenter, and waits until all groups have a leader.
    pub(super) async fn new() -> Self {
        Self::with(Options::default()).await
    }

    pub(super) async fn with(options: Options) -> Self {
        Self::with_map(MapBuilder::three_datacenters(), options).await
    }

    pub(super) async fn with_map(map: MapBuilder, options: Options) -> Self {
        let map = map.buckets(8).groups(2, 1).build();
        let options = services::Options { message_id: options, ..Default::default() };
        let mut harness = Harness::new(Role::MessageId, map, options).await;
        harness.start_roles(&[Role::MessageId]).await;
        Self { harness }
    }

    pub(super) async fn start(&mut self, datacenter: &str) {
        self.harness.start(&format!("{datacenter}-message-id-1")).await;
    }

    /// Returns the map that the voter in `datacenter` has committed.
    pub(super) fn committed_map(&self, datacenter: &str) -> ClusterMap {
        self.voter(datacenter)
            .with_service(|started| started.map_committed.as_ref()?.borrow().as_deref().cloned())
            .unwrap()
    }

    /// Returns the group under test, which owns the topic "orders".
    pub(super) fn group(&self) -> GroupId {
        self.map.ordering_group(self.groups.bucket_of("orders"))
    }

    /// Returns the `number`th topic name that maps to the same bucket as "orders".
    pub(super) fn topic_in_same_bucket(&self, number: usize) -> String {
        let mut names = (0..).map(|n| format!("t{n}"));
        names
            .by_ref()
            .filter(|name| self.groups.bucket_of(name) == self.groups.bucket_of("orders"))
            .nth(number)
            .unwrap()
    }

    pub(super) fn voter(&self, datacenter: &str) -> &TestNode {
        &self.nodes[&format!("{datacenter}-message-id-1")]
    }

    pub(super) fn envelope(&self) -> Option<Envelope> {
        Some(self.peer.ctx.envelope())
    }

    pub(super) fn id(&self, datacenter: &str) -> NodeId {
        node(Role::MessageId, &datacenter.into(), 1).id
    }

    pub(super) fn address(&self, datacenter: &str) -> String {
        node(Role::MessageId, &datacenter.into(), 1).address
    }

    /// Returns a metric of the voter in `datacenter`.
    pub(super) fn metric(&self, datacenter: &str, name: &str) -> f64 {
        self.voter(datacenter).metric(name).unwrap()
    }

    /// Returns the datacenter of the leader of the group under test.
    pub(super) fn leader(&self) -> String {
        self.leader_of(self.group())
    }

    pub(super) fn leader_of(&self, group: GroupId) -> String {
        let status = self.voters().next().unwrap().status();
        let leader = status.groups.iter().find(|status| status.group == group.to_u32()).unwrap().leader;
        DATACENTERS.iter().find(|datacenter| self.id(datacenter).0 == leader).unwrap().to_string()
    }

    /// Returns the two datacenters whose voters do not lead the group under test.
    pub(super) fn followers(&self) -> (String, String) {
        let leader = self.leader();
        let mut others =
            DATACENTERS.iter().filter(|datacenter| **datacenter != leader).map(|name| name.to_string());
        (others.next().unwrap(), others.next().unwrap())
    }

    pub(super) fn cut(&self, a: &str, b: &str) {
        self.network.cut(&Side::node(format!("{a}-message-id-1")), &Side::node(format!("{b}-message-id-1")));
    }

    pub(super) async fn call<Q: Message, A: Message + Default>(
        &self,
        datacenter: &str,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        call(&self.peer.ctx.network, &self.address(datacenter), method, &request, Duration::from_secs(5))
            .await
    }

    pub(super) async fn create(
        &self,
        datacenter: &str,
        name: &str,
    ) -> Result<OrderCreateTopicResponse, Status> {
        let request = OrderCreateTopicRequest {
            envelope: self.envelope(),
            name: name.to_owned(),
            options: None,
            automatic: false,
        };
        self.call(datacenter, order_service::CREATE_TOPIC, request).await
    }
}
