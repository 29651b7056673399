//! Finds the datacenter that the clients of each home should use.
//!
//! Every gateway reports to a message-id node of each datacenter whether it can serve, and receives the reports of the
//! others. [`leader`] derives the choice from them. Gateways may disagree for a few seconds, which only makes clients retry.

mod leader;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures::future::{join, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_cluster::metadata::Watcher;
use trunkline_kafka_wire::ErrorCode;
use trunkline_kafka_wire::messages::{Broker, MetadataResponse};
use trunkline_ports::NodeContext;
use trunkline_rpc::process::{TaskGuard, align_timer};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::limits::GATEWAY_STATE_LIFETIME;
use trunkline_types::{ClusterMap, DatacenterName, GroupId, MutexExt as _, Role};
use trunkline_wire::internal::broker_service::EXCHANGE_GATEWAYS;
use trunkline_wire::internal::{ExchangeGatewaysRequest, GatewayState};

use self::leader::{BrokerState, choose, out_of_sync, unavailable};
use crate::call::ClusterView;
use crate::options::Brokers;
use crate::produce::SlowProducers;

const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a gateway that cannot serve checks whether it can.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A broker that is cut off rejects all writes for this long, so that the producers move that can.
const FALLBACK_AFTER: Duration = Duration::from_secs(15);
/// The default replication factor stops here, so that it does not change when a further datacenter is added.
const DEFAULT_REPLICATION_FACTOR_MAX: usize = 3;

/// Keeps the [`ClusterView`] of each home current, until it is dropped.
#[derive(Debug)]
pub(crate) struct Locator {
    views: Vec<watch::Receiver<Arc<ClusterView>>>,
    _tasks: [TaskGuard; 2],
}

impl Locator {
    /// Starts to exchange states. `is_ready` returns whether the gateway's nodes are ready.
    ///
    /// # Panics
    /// If `brokers` lacks the datacenter of `ctx`.
    pub(crate) fn start(
        ctx: NodeContext,
        brokers: Brokers,
        is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
        slow: Arc<SlowProducers>,
    ) -> Self {
        let own = brokers.position(&ctx.identity.datacenter).expect("the datacenter is a broker");
        let (map, process) = (ctx.map(), ctx.process.clone());
        let groups = (0..map.ordering_groups).map(GroupId::ordering);
        let (watcher, watching) = Watcher::observe(&ctx, groups.clone());
        let can_serve = move || is_ready() && !groups.clone().any(|group| watcher.is_cut_off(group));

        let first_view = |(home, _)| watch::channel(Arc::new(view(&map, &brokers, home, home, own)));
        let (senders, views) = (0..).zip(brokers.datacenters()).map(first_view).unzip();
        let exchange = Exchange {
            ctx,
            brokers,
            own,
            slow,
            started: Instant::now(),
            serving_since: watch::Sender::new(None),
            responses: Mutex::default(),
            views: senders,
        };
        let exchanging = process.spawn("kafka locator", async move {
            let exchanges = join_all(exchange.brokers.datacenters().map(|name| exchange.run(name)));
            join(exchange.track_serving(can_serve), exchanges).await;
        });
        Self { views, _tasks: [watching, exchanging.abort_on_drop()] }
    }

    /// Returns the view for the clients of `home`, which is a position in the list of brokers.
    pub(crate) fn view(&self, home: u16) -> watch::Receiver<Arc<ClusterView>> {
        self.views[usize::from(home)].clone()
    }
}

/// The state of the locator's task.
struct Exchange {
    ctx: NodeContext,
    brokers: Brokers,
    /// The ID of this gateway's broker.
    own: u16,
    slow: Arc<SlowProducers>,
    started: Instant,
    /// `None` while this gateway cannot serve.
    serving_since: watch::Sender<Option<Instant>>,
    /// The last response of each datacenter, with the time of its arrival.
    responses: Mutex<BTreeMap<DatacenterName, (Instant, Vec<GatewayState>)>>,
    /// By home.
    views: Vec<watch::Sender<Arc<ClusterView>>>,
}

impl Exchange {
    /// Keeps `serving_since` current. Never returns.
    async fn track_serving(&self, can_serve: impl Fn() -> bool) {
        loop {
            let (now, is_serving) = (Instant::now(), can_serve());
            let was_serving = self.serving_since.borrow().is_some();
            if is_serving != was_serving {
                self.serving_since.send_replace(is_serving.then_some(now));
            }
            let next =
                if is_serving { align_timer(now + EXCHANGE_INTERVAL) } else { now + RECOVERY_CHECK_INTERVAL };
            sleep_until(next).await;
        }
    }

    /// Exchanges states with `datacenter`, periodically and when this gateway's own state changes. Never returns.
    ///
    /// Each datacenter has its own loop, so that a silent one does not let this gateway's state expire in the others.
    async fn run(&self, datacenter: &DatacenterName) {
        let mut serving_since = self.serving_since.subscribe();
        loop {
            let next = align_timer(Instant::now() + EXCHANGE_INTERVAL);
            if let Some(gateways) = self.call(datacenter).await {
                let mut responses = self.responses.locked();
                responses.insert(datacenter.clone(), (Instant::now(), gateways));
            }
            self.update_views();
            let _ = timeout_at(next, serving_since.changed()).await;
        }
    }

    /// Returns the states that the first reachable message-id node of `datacenter` has.
    async fn call(&self, datacenter: &DatacenterName) -> Option<Vec<GatewayState>> {
        let (map, local) = (self.ctx.map(), &self.ctx.identity.datacenter);
        let timeout = EXCHANGE_INTERVAL + 2 * map.round_trip(local, datacenter);
        let peers: Vec<Peer> = map
            .nodes_of(Role::MessageId)
            .filter(|node| node.datacenter == *datacenter)
            .map(|node| Peer::new(node.address.as_str(), TrafficClass::Calls))
            .collect();
        for peer in peers {
            let state = GatewayState {
                datacenter: local.0.clone(),
                serving_ms: self.serving_ms(),
                slow_producers: self.slow.recent(),
            };
            let request = ExchangeGatewaysRequest {
                envelope: Some(self.ctx.envelope()),
                state: Some(state),
                topic: String::new(),
            };
            let options = CallOptions::until(Instant::now() + timeout);
            if let Ok(response) = self.ctx.network.call(&peer, EXCHANGE_GATEWAYS, &request, options).await {
                return Some(response.gateways);
            }
        }
        None
    }

    fn serving_ms(&self) -> u64 {
        let since = *self.serving_since.borrow();
        since.map_or(0, |since| u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX).max(1))
    }

    fn update_views(&self) {
        let map = self.ctx.map();
        let mut responses = self.responses.locked();
        if responses.is_empty() && self.started.elapsed() < GATEWAY_STATE_LIFETIME {
            // Until the first response, each home is its own leader.
            return;
        }
        let is_recent = |at: &Instant| at.elapsed() < GATEWAY_STATE_LIFETIME;
        responses.values_mut().filter(|(at, _)| !is_recent(at)).for_each(|(_, gateways)| gateways.clear());
        let others = responses.iter().filter(|(name, _)| **name != self.ctx.identity.datacenter);
        let last_contact = others.map(|(_, (at, _))| *at).max().unwrap_or(self.started);
        let is_isolated = last_contact.elapsed() >= FALLBACK_AFTER;
        for ((home, home_name), sender) in (0..).zip(self.brokers.datacenters()).zip(&self.views) {
            let state = |name: &DatacenterName| {
                let gateways = responses.values().flat_map(|(_, gateways)| gateways);
                let reported =
                    gateways.filter(|state| state.datacenter == name.0).map(|state| state.serving_ms);
                let own = (*name == self.ctx.identity.datacenter).then(|| self.serving_ms());
                BrokerState {
                    distance: map.round_trip(home_name, name),
                    serving: Duration::from_millis(reported.chain(own).max().unwrap_or(0)),
                    responds: responses.get(name).is_some_and(|(at, _)| is_recent(at)),
                    is_member: map.datacenter(name).is_some_and(|datacenter| !datacenter.lost),
                }
            };
            let states: Vec<BrokerState> = self.brokers.datacenters().map(state).collect();
            let current = sender.borrow().clone();
            let leader =
                choose(&states, home, self.own, u16::try_from(current.leader.node_id).unwrap_or(home));
            let mut next = view(&map, &self.brokers, home, leader, self.own);
            let omitted: Vec<i32> = unavailable(&states, self.own).into_iter().map(i32::from).collect();
            let is_omitted = |broker: &mut Broker| {
                broker.node_id != i32::from(leader) && omitted.contains(&broker.node_id)
            };
            next.omitted = next.brokers.extract_if(.., is_omitted).collect();
            next.out_of_sync = out_of_sync(&states, self.own);
            let own = states[usize::from(self.own)];
            next.is_serving = own.is_member && !own.serving.is_zero();
            next.fallback_id = (is_isolated && !next.is_leader).then_some(i32::from(self.own));
            if next.leader != current.leader {
                tracing::debug!(home = %home_name, leader, "the leader for Kafka's clients has changed");
            }
            if next != *current {
                sender.send_replace(Arc::new(next));
            }
        }
    }
}

/// Returns the view that the broker `own` gives the clients of `home`. It omits datacenters that are not in the cluster.
fn view(map: &ClusterMap, brokers: &Brokers, home: u16, leader: u16, own: u16) -> ClusterView {
    let advertised = brokers.advertised(home);
    let leading = advertised[usize::from(leader)].clone();
    let is_listed =
        |(broker, name): &(Broker, &DatacenterName)| *broker == leading || map.datacenter(name).is_some();
    let listed = Vec::from_iter(advertised.into_iter().zip(brokers.datacenters()).filter(is_listed));
    let home_name = brokers.datacenters().nth(home.into()).expect("a home is a broker");
    let mut nearest = Vec::from_iter(listed.iter().map(|(broker, name)| (broker.node_id, *name)));
    nearest.sort_by_key(|&(_, name)| (name != home_name, map.round_trip(home_name, name)));
    let default_replication_factor = listed.len().min(DEFAULT_REPLICATION_FACTOR_MAX);
    ClusterView {
        // Kafka's tools expect 16 bytes in this encoding.
        cluster_id: BASE64_URL_SAFE_NO_PAD.encode(map.cluster.to_string()),
        brokers: listed.into_iter().map(|(broker, _)| broker).collect(),
        omitted: Vec::new(),
        replicas: nearest.into_iter().map(|(id, _)| id).collect(),
        out_of_sync: Vec::new(),
        default_replication_factor,
        leader: leading,
        is_leader: leader == own,
        is_serving: false,
        fallback_id: None,
    }
}

/// A client that asks again between these two times has probably failed to reach the leader.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Lets a producer that reaches only a cut-off datacenter write there at LOCAL (I7).
///
/// Such a broker names another one as the leader, but cannot know whether a client reaches it. A client that does not keeps
/// asking for metadata, while one that has moved asks only every few minutes. Some clients, such as kafka-go, always
/// keep asking, so by default only topics with local acks use the fallback.
///
/// The value is the time at which the client of one connection was sent to another broker.
#[derive(Debug, Default)]
pub(crate) struct Fallback(Mutex<Option<Instant>>);

impl Fallback {
    /// Records a request for metadata. Returns `fallback_id` if the client seems to reach no other broker. The next
    /// response names the other broker again, so that a wrong guess costs the client only one retry.
    pub(crate) fn offer(&self, fallback_id: Option<i32>) -> Option<i32> {
        let mut sent_away = self.0.locked();
        match (fallback_id, sent_away.map(|at| at.elapsed())) {
            (None, _) => *sent_away = None,
            (Some(_), Some(elapsed)) if elapsed < RETRY_MIN => {}
            (Some(id), Some(elapsed)) if elapsed < RETRY_MAX => {
                *sent_away = None;
                return Some(id);
            }
            (Some(_), _) => *sent_away = Some(Instant::now()),
        }
        None
    }
}

/// A client that follows the metadata has left within this time.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// Frees a client that keeps writing or reading at a broker that is not its leader.
///
/// librdkafka can leave a partition at a former leader, and then ignores all metadata that names the same new one
/// (confluentinc/librdkafka#4976, seen in 2.16). After one response without a leader, it follows the next.
///
/// The value has the times of the first and the last request that one connection has sent to the wrong broker.
#[derive(Debug, Default)]
pub(crate) struct StrayRequests(Mutex<Option<(Instant, Instant)>>);

impl StrayRequests {
    /// Records a request that needs the leader of a partition.
    pub(crate) fn record(&self, view: &ClusterView) {
        let mut times = self.0.locked();
        *times = (!view.accepts_writes()).then(|| {
            let now = Instant::now();
            (times.map_or(now, |(first, _)| first), now)
        });
    }

    /// Returns whether [`Self::apply`] may change the next response.
    pub(crate) fn is_stuck(&self) -> bool {
        self.0.locked().is_some_and(|(first, last)| last - first >= STUCK_AFTER)
    }

    /// Removes the leaders from `response`, as during an election in Kafka, if the client is stuck.
    pub(crate) fn apply(&self, view: &ClusterView, mut response: MetadataResponse) -> MetadataResponse {
        let is_stuck = self.is_stuck() && self.0.locked().take().is_some();
        if is_stuck && !view.accepts_writes() {
            for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                (partition.error_code, partition.leader_id) = (ErrorCode::LEADER_NOT_AVAILABLE, -1);
            }
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use trunkline_kafka_wire::messages::{PartitionMetadata, TopicMetadata};
    use trunkline_rpc::Router;
    use trunkline_testkit::MapBuilder;

    use super::*;
    use crate::call::Call;

    #[test]
    fn view_lists_the_datacenters_of_the_cluster() {
        let map = MapBuilder::three_datacenters().build();
        let brokers: Brokers = "nyc=a:9092,lax=b:9092,sea=c:9092".parse().unwrap();
        let view = view(&map, &brokers, 2, 0, 2);
        let listed: Vec<_> = view.brokers.iter().map(|broker| (broker.node_id, broker.port)).collect();
        assert_eq!(listed, [(0, 9095), (2, 9092)]);
        assert_eq!((view.replicas.clone(), view.default_replication_factor), (vec![2, 0], 2));
        assert_eq!((&view.leader, view.is_leader, view.cluster_id.len()), (&view.brokers[0], false, 22));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_keeps_asking_gets_the_broker_that_is_cut_off() {
        let fallback = Fallback::default();
        for (case, seconds, fallback_id, leader) in [
            ("first request", 0, Some(2), 0),
            ("burst at the start", 1, Some(2), 0),
            ("periodic refresh", 300, Some(2), 0),
            ("retry", 10, Some(2), 2),
            ("after the offer", 10, Some(2), 0),
            ("connected again", 10, None, 0),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(fallback.offer(fallback_id).unwrap_or(0), leader, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_stays_at_the_wrong_broker_gets_no_leader() {
        let (stray, leader) = (StrayRequests::default(), Call::for_test(Router::new(), 0).view);
        let other = ClusterView { is_leader: false, ..ClusterView::clone(&leader) };
        let cut_off = ClusterView { fallback_id: Some(2), ..other.clone() };
        let topic = TopicMetadata { partitions: vec![PartitionMetadata::default()], ..Default::default() };
        for (case, view, requests_after_seconds, leader_id) in [
            ("pipelined requests", &other, vec![0, 0, 1], 0),
            ("the client has left", &other, vec![], 0),
            ("this broker leads again", &*leader, vec![9, 9], 0),
            ("this broker is the fallback", &cut_off, vec![9, 9], 0),
            ("first retries", &other, vec![9, 1, 1], 0),
            ("stuck", &other, vec![1], -1),
            ("next response", &other, vec![1], 0),
        ] {
            for seconds in requests_after_seconds {
                tokio::time::advance(Duration::from_secs(seconds)).await;
                stray.record(view);
            }
            let response = MetadataResponse { topics: vec![topic.clone()], ..Default::default() };
            assert_eq!(stray.apply(view, response).topics[0].partitions[0].leader_id, leader_id, "{case}");
        }
    }
}
