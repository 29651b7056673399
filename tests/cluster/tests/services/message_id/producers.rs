use trunkline_ordering::group::{Entry, EntryTime, Trim};
use trunkline_testkit::process::EPOCH_MS;
use trunkline_types::LogId;

use super::store::{ScriptedStore, log_report};
use super::*;

const DAY_MS: u64 = 24 * 3_600 * 1_000;
const PRODUCER: [u8; 16] = [7; 16];

/// Returns a report of one record from [`PRODUCER`].
fn producer_report(log: LogId, from: u64, topic_id: u64, producer_sequence: u64) -> LogReport {
    let run = Run {
        topic_id,
        count: 1,
        producer_id: PRODUCER.to_vec().into(),
        producer_sequence,
        ..Run::default()
    };
    LogReport { runs: vec![run], ..log_report(log, from, &[(topic_id, 1)]) }
}

/// A cluster with all its stores, each connected to the group's leader.
struct Fixture {
    cluster: Cluster,
    leader: String,
    topic: u64,
    stores: Vec<ScriptedStore>,
    durable_end: u64,
}

impl Fixture {
    async fn new() -> Self {
        let cluster = Cluster::new().await;
        // A producer is also remembered for as long as its topic retains messages, which is one week here.
        let week = prost_types::Duration { seconds: 7 * 24 * 3_600, nanos: 0 };
        let request = OrderCreateTopicRequest {
            envelope: cluster.envelope(),
            name: "orders".to_owned(),
            options: Some(TopicOptions { retention_age: Some(week), ..TopicOptions::default() }),
            automatic: false,
        };
        let created = cluster.call("nyc", order_service::CREATE_TOPIC, request).await.unwrap();
        let topic = created.topic.unwrap().topic_id;
        let (leader, mut stores) = (cluster.leader(), Vec::new());
        for index in 0..cluster.map.nodes_of(Role::MessageStore).count() {
            let mut store = Self::open(&cluster, &leader, index, 0, 1).await;
            store.report(true, vec![]).await;
            stores.push(store);
        }
        Self { cluster, leader, topic, stores, durable_end: 1 }
    }

    async fn open(
        cluster: &Cluster,
        leader: &str,
        index: usize,
        events_from: u64,
        session: u64,
    ) -> ScriptedStore {
        let number = u16::try_from(index / DATACENTERS.len() + 1).unwrap();
        let node = node(Role::MessageStore, &DATACENTERS[index % DATACENTERS.len()].into(), number);
        let node = SimulatedNode::start(&cluster.network, &cluster.map, &node, 1);
        ScriptedStore::open_on(node, cluster, leader, events_from, session).await.unwrap()
    }

    fn log(&self) -> LogId {
        self.stores[0].log(&self.cluster)
    }

    /// Reports one more record of the producer from every store. Returns its ID, or 0 if it is a duplicate.
    async fn push(&mut self, sequence: u64) -> u64 {
        self.sequence_record(producer_report(self.log(), self.durable_end, self.topic, sequence)).await
    }

    /// Like `push`, for a record without a producer. This advances the commit time.
    async fn push_anonymous(&mut self) {
        self.sequence_record(log_report(self.log(), self.durable_end, &[(self.topic, 1)])).await;
    }

    async fn sequence_record(&mut self, report: LogReport) -> u64 {
        self.durable_end += 1;
        for store in &mut self.stores {
            store.report(false, vec![report.clone()]).await;
        }
        let sequenced = usize::try_from(self.durable_end - 1).unwrap();
        for store in &mut self.stores {
            while runs(store).len() < sequenced {
                store.wait_applied(store.applied + 1).await;
            }
        }
        *runs(&self.stores[0]).last().unwrap()
    }

    /// For five seconds, all stores except `silent` report that they have applied all events and have no new
    /// records.
    async fn report_idle(&mut self, silent: Option<usize>) {
        let (log, durable_end) = (self.log(), self.durable_end);
        for _ in 0..5 {
            let active = self.stores.iter().enumerate().filter(|(index, _)| Some(*index) != silent);
            for (_, store) in active {
                store.report_progress(store.applied).await;
                store.digest(&[(log, durable_end)]).await;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Advances the group's retention time to `retention_ms`.
    async fn advance_to(&self, retention_ms: u64) {
        let time = EntryTime { commit_ms: EPOCH_MS, retention_ms, ahead_ms: 0 };
        let entry = Entry::Trim(Trim { time, ..Trim::default() });
        self.cluster.consensus.commit(self.cluster.group(), entry.encode().into());
        sleep(Duration::from_secs(2)).await;
    }
}

/// Returns the first ID of each run that `store` has received. Each run has one record.
fn runs(store: &ScriptedStore) -> Vec<u64> {
    let ordered = store.events.iter().filter_map(|(_, event)| match &event.kind {
        Some(order_event::Kind::Ordered(ordered)) => Some(&ordered.runs),
        _ => None,
    });
    ordered.flatten().map(|run| run.first_id).collect()
}

#[tokio::test(start_paused = true)]
async fn producer_expiry_waits_for_all_stores() {
    let mut fixture = Fixture::new().await;
    assert_eq!([fixture.push(5).await, fixture.push(5).await], [1, 0]);
    fixture.report_idle(None).await;
    assert_eq!(fixture.push(5).await, 0, "remembered after a few seconds");
    fixture.advance_to(15 * DAY_MS).await;
    fixture.push(6).await;
    fixture.advance_to(16 * DAY_MS).await;
    fixture.report_idle(None).await;
    assert_eq!(fixture.push(5).await, 0, "remembered one day after the last push");
    fixture.advance_to(40 * DAY_MS).await;
    fixture.push_anonymous().await;
    let last = fixture.stores.len() - 1;
    fixture.stores[last].stop_heartbeats();
    sleep(Duration::from_secs(5)).await;
    fixture.report_idle(Some(last)).await;
    let (log, durable_end) = (fixture.log(), fixture.durable_end);
    let absent = &mut fixture.stores[last];
    let (events, events_from) = (std::mem::take(&mut absent.events), absent.applied + 1);
    let mut reconnected = Fixture::open(&fixture.cluster, &fixture.leader, last, events_from, 9).await;
    reconnected.events = events;
    reconnected.report(true, vec![LogReport { durable_end, ..log_report(log, durable_end, &[]) }]).await;
    fixture.stores[last] = reconnected;
    assert_eq!(fixture.push(5).await, 0, "remembered, because the absent store may have had its records");
    fixture.advance_to(60 * DAY_MS).await;
    fixture.push_anonymous().await;
    fixture.report_idle(None).await;
    let saw_forgotten = |store: &ScriptedStore| {
        store
            .events
            .iter()
            .any(|(_, event)| matches!(&event.kind, Some(order_event::Kind::ProducersForgotten(_))))
    };
    assert_ne!(fixture.push(5).await, 0, "the producer has been forgotten");
    assert!(fixture.stores.iter().all(saw_forgotten));
}
