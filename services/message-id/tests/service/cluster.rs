use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status};
use trunkline_message_id::{Options, start};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_runtime::{Service, Shutdown, metrics};
use trunkline_testkit::fixture::{SimulatedNode, node};
use trunkline_testkit::network::Side;
use trunkline_testkit::{MapBuilder, MemoryCluster, Random, SimulatedNetwork};
use trunkline_types::{ClusterMap, GroupId, NodeId, Role, TopicName};
use trunkline_wire::internal::{OrderCreateTopicRequest, OrderCreateTopicResponse, order_service};

/// The datacenters of the test cluster, each with one voter.
pub const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];

pub struct Voter {
    pub node: SimulatedNode,
    pub service: Service,
    pub registry: Registry,
    pub shutdown: Shutdown,
    pub map: watch::Receiver<Option<Arc<ClusterMap>>>,
}

pub struct Cluster {
    pub map: ClusterMap,
    pub network: SimulatedNetwork,
    pub consensus: MemoryCluster,
    pub voters: Vec<Voter>,
    /// A caller in nyc.
    pub caller: SimulatedNode,
    /// The options of voters that are started from now on.
    pub options: Options,
}

impl Cluster {
    /// Starts one message-id node per datacenter, and waits until all groups have a leader.
    pub async fn new() -> Self {
        Self::with(Options::default()).await
    }

    pub async fn with(options: Options) -> Self {
        let map = MapBuilder::three_datacenters().buckets(8).groups(2, 1).build();
        let mut cluster = Self { options, ..Self::without_voters(map) };
        for datacenter in DATACENTERS {
            cluster.start(datacenter, 1).await;
        }
        for voter in &cluster.voters {
            voter.map.clone().wait_for(Option::is_some).await.unwrap();
            until("every group has a leader", || (voter.service.ready)()).await;
            let streams = || metrics::values(&voter.registry)["message_id_voter_links_up"];
            until("voters reach each other", || streams() > 1.0).await;
        }
        cluster
    }

    pub fn without_voters(map: ClusterMap) -> Self {
        let network = SimulatedNetwork::new(&Random::new(7));
        network.apply_map(&map);
        let caller = SimulatedNode::start(&network, &map, &node(Role::Push, &"nyc".into(), 1), 1);
        let consensus = MemoryCluster::new(&map);
        Self { map, network, consensus, voters: Vec::new(), caller, options: Options::default() }
    }

    pub async fn start(&mut self, datacenter: &str, starts: u32) {
        let node = node(Role::MessageId, &datacenter.into(), 1);
        let simulated = SimulatedNode::start(&self.network, &self.map, &node, starts);
        let consensus = Arc::new(self.consensus.consensus(node.id));
        let shutdown = Shutdown::new();
        let mut registry = Registry::default();
        let started =
            start(simulated.ctx.clone(), consensus, self.options.clone(), shutdown.clone(), &mut registry)
                .await
                .unwrap();
        simulated.listen(started.service.internal.clone());
        self.voters.push(Voter {
            node: simulated,
            service: started.service,
            registry,
            shutdown,
            map: started.map,
        });
    }

    /// Returns the group under test, which owns the topic "orders".
    pub fn group(&self) -> GroupId {
        self.map.ordering_group(self.bucket_of("orders"))
    }

    pub fn bucket_of(&self, topic: &str) -> trunkline_types::Bucket {
        TopicName::new(topic).unwrap().bucket(self.map.buckets)
    }

    /// Returns the `number`th topic name that maps to the same bucket as "orders".
    pub fn topic_in_same_bucket(&self, number: usize) -> String {
        let mut names = (0..).map(|n| format!("t{n}"));
        names.by_ref().filter(|name| self.bucket_of(name) == self.bucket_of("orders")).nth(number).unwrap()
    }

    pub fn voter(&self, datacenter: &str) -> &Voter {
        self.voters.iter().find(|voter| voter.node.ctx.identity.datacenter == datacenter.into()).unwrap()
    }

    pub fn id(&self, datacenter: &str) -> NodeId {
        node(Role::MessageId, &datacenter.into(), 1).id
    }

    pub fn address(&self, datacenter: &str) -> String {
        node(Role::MessageId, &datacenter.into(), 1).address
    }

    /// Returns a metric of the voter in `datacenter`.
    pub fn metric(&self, datacenter: &str, name: &str) -> f64 {
        metrics::values(&self.voter(datacenter).registry)[name]
    }

    /// Returns the datacenter of the leader of the group under test.
    pub fn leader(&self) -> String {
        self.leader_of(self.group())
    }

    pub fn leader_of(&self, group: GroupId) -> String {
        let status = (self.voters[0].service.status)();
        let leader = status.groups.iter().find(|status| status.group == group.to_u32()).unwrap().leader;
        DATACENTERS.iter().find(|datacenter| self.id(datacenter).0 == leader).unwrap().to_string()
    }

    /// Returns the two datacenters whose voters do not lead the group under test.
    pub fn followers(&self) -> (String, String) {
        let leader = self.leader();
        let mut others =
            DATACENTERS.iter().filter(|datacenter| **datacenter != leader).map(|name| name.to_string());
        (others.next().unwrap(), others.next().unwrap())
    }

    pub fn cut(&self, a: &str, b: &str) {
        self.network.cut(&Side::node(format!("{a}-message-id-1")), &Side::node(format!("{b}-message-id-1")));
    }

    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        datacenter: &str,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let peer = Peer::new(self.address(datacenter), TrafficClass::Calls);
        let options = CallOptions::until(Instant::now() + Duration::from_secs(5));
        self.caller.ctx.network.call(&peer, method, &request, options).await
    }

    pub async fn create(&self, datacenter: &str, name: &str) -> Result<OrderCreateTopicResponse, Status> {
        let request = OrderCreateTopicRequest {
            envelope: Some(self.caller.ctx.envelope()),
            name: name.to_owned(),
            options: None,
            automatic: false,
        };
        self.call(datacenter, order_service::CREATE_TOPIC, request).await
    }
}

/// Polls until `condition` is true. Panics after 30 s of simulated time.
pub async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}
