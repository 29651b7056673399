use std::time::Duration;

use trunkline_ordering::group::{Entry, EntryTime, Trim};
use trunkline_testkit::fixture::{SimulatedNode, node};
use trunkline_testkit::process::EPOCH_MS;
use trunkline_types::{LogName, Role};
use trunkline_wire::internal::{LogReport, OrderCreateTopicRequest, Run, fact, order_service};
use trunkline_wire::v1::TopicOptions;

use crate::cluster::{Cluster, DATACENTERS};
use crate::store::{Store, holds};

const DAY_MS: u64 = 24 * 3_600 * 1_000;
const PRODUCER: [u8; 16] = [7; 16];

/// Returns a report of one record from [`PRODUCER`].
fn produced(log: LogName, from: u64, topic_id: u64, producer_sequence: u64) -> LogReport {
    let run = Run { topic_id, count: 1, producer_id: PRODUCER.to_vec().into(), producer_sequence };
    LogReport { runs: vec![run], ..holds(log, from, &[(topic_id, 1)]) }
}

/// A cluster with all its stores, each connected to the group's leader.
struct Ordering {
    cluster: Cluster,
    leader: String,
    topic: u64,
    stores: Vec<Store>,
    held: u64,
}

impl Ordering {
    async fn new() -> Self {
        let cluster = Cluster::new().await;
        // A producer is also remembered for as long as its topic retains messages, which is one week here.
        let week = prost_types::Duration { seconds: 7 * 24 * 3_600, nanos: 0 };
        let request = OrderCreateTopicRequest {
            envelope: Some(cluster.caller.host.envelope()),
            name: "orders".to_owned(),
            options: Some(TopicOptions { retention_age: Some(week), ..TopicOptions::default() }),
            automatic: false,
        };
        let created = cluster.call("nyc", order_service::CREATE_TOPIC, request).await.unwrap();
        let topic = created.topic.unwrap().topic_id;
        let (leader, mut stores) = (cluster.leader(), Vec::new());
        for place in 0..cluster.map.nodes_of(Role::MessageStore).count() {
            let mut store = Self::open(&cluster, &leader, place, 0, 1).await;
            store.report(true, vec![]).await;
            stores.push(store);
        }
        Self { cluster, leader, topic, stores, held: 1 }
    }

    async fn open(cluster: &Cluster, leader: &str, place: usize, facts_from: u64, session: u64) -> Store {
        let number = u16::try_from(place / DATACENTERS.len() + 1).unwrap();
        let node = node(Role::MessageStore, &DATACENTERS[place % DATACENTERS.len()].into(), number);
        let node = SimulatedNode::start(&cluster.network, &cluster.map, &node, 1);
        Store::open_on(node, cluster, leader, facts_from, session).await.unwrap()
    }

    fn log(&self) -> LogName {
        self.stores[0].log(&self.cluster)
    }

    /// Reports one more record of the producer from every store. Returns its ID, or 0 if it is a duplicate.
    async fn push(&mut self, sequence: u64) -> u64 {
        self.decide(produced(self.log(), self.held, self.topic, sequence)).await
    }

    /// Like `push`, for a record without a producer. This advances the commit time.
    async fn others_push(&mut self) {
        self.decide(holds(self.log(), self.held, &[(self.topic, 1)])).await;
    }

    async fn decide(&mut self, report: LogReport) -> u64 {
        self.held += 1;
        for store in &mut self.stores {
            store.report(false, vec![report.clone()]).await;
        }
        let decided = usize::try_from(self.held - 1).unwrap();
        for store in &mut self.stores {
            while runs(store).len() < decided {
                store.told(store.applied + 1).await;
            }
        }
        *runs(&self.stores[0]).last().unwrap()
    }

    /// For five seconds, all stores except `silent` report that they have applied all events and have no new
    /// records.
    async fn seconds_pass(&mut self, silent: Option<usize>) {
        let (log, held) = (self.log(), self.held);
        for _ in 0..5 {
            let speaking = self.stores.iter().enumerate().filter(|(place, _)| Some(*place) != silent);
            for (_, store) in speaking {
                store.held(store.applied).await;
                store.digest(&[(log, held)]).await;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Advances the group's retention time to `retention_ms`.
    async fn advance_to(&self, retention_ms: u64) {
        let time = EntryTime { order_ms: EPOCH_MS, retention_ms, ahead_ms: 0 };
        let entry = Entry::Trim(Trim { time, ..Trim::default() });
        self.cluster.consensus.commit(self.cluster.group(), entry.encode().into());
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

/// Returns the first ID of each run that `store` has received. Each run has one record.
fn runs(store: &Store) -> Vec<u64> {
    let ordered = store.facts.iter().filter_map(|(_, fact)| match &fact.what {
        Some(fact::What::Ordered(ordered)) => Some(&ordered.runs),
        _ => None,
    });
    ordered.flatten().map(|run| run.first_id).collect()
}

#[tokio::test(start_paused = true)]
async fn a_producer_is_forgotten_two_weeks_after_its_last_push_and_not_while_a_store_is_away() {
    let mut ordering = Ordering::new().await;
    assert_eq!([ordering.push(5).await, ordering.push(5).await], [1, 0]);
    ordering.seconds_pass(None).await;
    assert_eq!(ordering.push(5).await, 0, "remembered after a few seconds");
    ordering.advance_to(15 * DAY_MS).await;
    ordering.push(6).await;
    ordering.advance_to(16 * DAY_MS).await;
    ordering.seconds_pass(None).await;
    assert_eq!(ordering.push(5).await, 0, "remembered one day after the last push");
    ordering.advance_to(40 * DAY_MS).await;
    ordering.others_push().await;
    let last = ordering.stores.len() - 1;
    ordering.stores[last].fall_silent();
    tokio::time::sleep(Duration::from_secs(5)).await;
    ordering.seconds_pass(Some(last)).await;
    let (log, held) = (ordering.log(), ordering.held);
    let away = &mut ordering.stores[last];
    let (known, facts_from) = (std::mem::take(&mut away.facts), away.applied + 1);
    let mut back = Ordering::open(&ordering.cluster, &ordering.leader, last, facts_from, 9).await;
    back.facts = known;
    back.report(true, vec![LogReport { held, ..holds(log, held, &[]) }]).await;
    ordering.stores[last] = back;
    assert_eq!(ordering.push(5).await, 0, "remembered, because the absent store may have had its records");
    ordering.advance_to(60 * DAY_MS).await;
    ordering.others_push().await;
    ordering.seconds_pass(None).await;
    let told = |store: &Store| {
        store.facts.iter().any(|(_, fact)| matches!(&fact.what, Some(fact::What::ProducersForgotten(_))))
    };
    assert_ne!(ordering.push(5).await, 0, "the producer has been forgotten");
    assert!(ordering.stores.iter().all(told));
}
