//! Test fixture: a real push server with fake stores and voters on a simulated network.

mod backlogs;
mod batches;
mod compacted;
mod large;
mod metadata_quotas;
mod overload;
mod partitions;
mod permissions;
mod prefix_quotas;
mod principal_quotas;
mod producers;
mod pushing;
mod resizing;
mod storage_quotas;
mod streaming;
mod topic_calls;
mod traces;
mod ttl;
mod whole_batches;

use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_api::method::Unary;
use trunkline_api::v1::{AckLevel, Message, PushRequest, PushResponse, push_service};
use trunkline_api::{Code, Status};
use trunkline_placement::{replicas, replicas_in};
use trunkline_rpc::{CallOptions, Network, Peer, Router, TrafficClass};
use trunkline_runtime::Shutdown;
use trunkline_testkit::fakes::{FakeStore, FakeTopics};
use trunkline_testkit::fixture::{node, principal};
use trunkline_testkit::{MapBuilder, Random, RecordedTraces, SimulatedNetwork, SimulatedNode};
use trunkline_types::{ClusterMap, Role, TopicName};

use crate::{Options, start};

/// A cluster of three datacenters. The push server and its client are in nyc.
struct Cluster {
    map: ClusterMap,
    network: SimulatedNetwork,
    stores: Vec<FakeStore>,
    topics: FakeTopics,
    voters: Vec<SimulatedNode>,
    server: SimulatedNode,
    client: Network,
    /// The public methods, as a gateway calls them.
    router: Router,
    traces: RecordedTraces,
    registry: Registry,
    shutdown: Shutdown,
    drained: futures::future::BoxFuture<'static, ()>,
}

impl Cluster {
    async fn start() -> Self {
        Self::with(Options::default()).await
    }

    async fn with(options: Options) -> Self {
        Self::with_map(MapBuilder::three_datacenters().build(), options).await
    }

    async fn with_map(map: ClusterMap, options: Options) -> Self {
        let network = SimulatedNetwork::new(&Random::new(7));
        network.apply_map(&map);
        let topics = FakeTopics::new(&map);
        let nodes = |role| map.nodes_of(role).map(|node| SimulatedNode::start(&network, &map, node, 1));
        let stores: Vec<_> = nodes(Role::MessageStore).map(|node| FakeStore::start(node, &topics)).collect();
        // Lookups reach the voters, unless a test adds the topic to a store.
        stores.iter().for_each(FakeStore::forget_topics);
        let voters: Vec<_> =
            nodes(Role::MessageId).inspect(|node| node.listen(topics.voter(&node.ctx))).collect();
        let mut server = SimulatedNode::start(&network, &map, &node(Role::Push, &"nyc".into(), 1), 1);
        let traces = RecordedTraces::default();
        server.ctx.traces = traces.for_node("push");
        let shutdown = Shutdown::new();
        let mut registry = Registry::default();
        let service =
            start(server.ctx.clone(), options, shutdown.clone(), &mut registry).await.expect("valid options");
        server.listen(service.public.clone());
        let process = network.process("client", &"nyc".into());
        let client = network.network(&process);
        let drained = service.drained;
        let cluster = Self {
            map,
            network,
            stores,
            topics,
            voters,
            server,
            client,
            router: service.public,
            traces,
            registry,
            shutdown,
            drained,
        };
        // Wait until the links are up.
        while !(service.ready)() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster
    }

    fn peer(&self) -> Peer {
        Peer::new(self.server.ctx.identity.address.as_str(), TrafficClass::Records)
    }

    async fn push(&self, topic: &str, level: AckLevel, timeout: Duration) -> Result<PushResponse, Status> {
        let message = Message { payload: "hello".into(), ..Message::default() };
        self.push_all(topic, vec![message], level, timeout).await
    }

    async fn push_all(
        &self,
        topic: &str,
        messages: Vec<Message>,
        level: AckLevel,
        timeout: Duration,
    ) -> Result<PushResponse, Status> {
        let request =
            PushRequest { topic: topic.to_owned(), messages, ack_level: level.into(), ..Default::default() };
        let options = CallOptions::until(Instant::now() + timeout);
        self.client.call(&self.peer(), push_service::PUSH, &request, options).await
    }

    /// Returns a client in nyc that is authenticated as the principal `name`.
    fn login(&self, name: &str) -> Session {
        let process = self.network.process(name, &"nyc".into());
        Session { network: self.network.network_as(&process, principal(name)), peer: self.peer() }
    }

    /// Returns the value of the metric `push_quota_rejections_total`.
    fn quota_rejections(&self) -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).expect("encoded");
        let value = text.lines().find_map(|line| line.strip_prefix("push_quota_rejections_total "));
        value.expect("the series exists").parse().expect("a number")
    }

    /// Returns the replicas of the topic's bucket in nyc, in rank order.
    fn ranked(&self, topic: &str) -> [&FakeStore; 2] {
        let bucket = TopicName::new(topic).expect("a valid name").bucket(self.map.buckets);
        let ranked = replicas_in(&self.map, bucket, &"nyc".into());
        [0, 1].map(|rank| self.store(ranked[rank].id))
    }

    fn store(&self, id: trunkline_types::NodeId) -> &FakeStore {
        self.stores.iter().find(|store| store.node.ctx.identity.node == id).expect("a store of the map")
    }

    fn replicas_of(&self, topic: &str) -> Vec<&FakeStore> {
        let bucket = TopicName::new(topic).expect("a valid name").bucket(self.map.buckets);
        replicas(&self.map, bucket).into_iter().map(|node| self.store(node.id)).collect()
    }
}

/// A client of the push server with its own identity.
struct Session {
    network: Network,
    peer: Peer,
}

impl Session {
    async fn call<Q: trunkline_api::Message, A: trunkline_api::Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let options = CallOptions::until(Instant::now() + Duration::from_secs(10));
        self.network.call(&self.peer, method, &request, options).await
    }

    /// Pushes one message for each payload size.
    async fn push(&self, topic: &str, payloads: &[usize]) -> Result<PushResponse, Status> {
        let messages = streaming::request(topic, AckLevel::Local, payloads).messages;
        self.call(
            push_service::PUSH,
            PushRequest { topic: topic.to_owned(), messages, ack_level: 0, ..Default::default() },
        )
        .await
    }

    async fn open(&self) -> streaming::Stream {
        self.network.open(&self.peer, push_service::PUSH_STREAM, CallOptions::default()).await.expect("open")
    }
}

/// Returns the only result of a push, and its error.
fn single_result(response: &PushResponse) -> (&trunkline_api::v1::PushResult, Option<Status>) {
    let [result] = &response.results[..] else { panic!("one result") };
    (result, result.error.as_ref().map(trunkline_api::status::from_message))
}

fn code(response: &PushResponse) -> Option<Code> {
    single_result(response).1.map(|error| error.code())
}
