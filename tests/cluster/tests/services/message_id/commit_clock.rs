use trunkline_testkit::process::EPOCH_MS;
use trunkline_wire::internal::{WatchChangesRequest, WatchCursor, metadata_service};

use super::store::{ScriptedStore, log_report};
use super::*;

const DAY_MS: i64 = 24 * 3_600 * 1_000;
const STALLED_GAUGE: &str = "message_id_commit_clock_stalled";

/// A cluster whose stores all connect to the group's leader, so that they do not depend on the other voters.
struct Fixture {
    cluster: Cluster,
    leader: String,
    topic: u64,
    stores: Vec<ScriptedStore>,
    ordered: u64,
    started_at: Instant,
}

impl Fixture {
    async fn new() -> Self {
        let started_at = Instant::now();
        let cluster = Cluster::new().await;
        let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
        let leader = cluster.leader();
        let mut stores = Vec::new();
        for datacenter in DATACENTERS {
            let mut store = ScriptedStore::open(&cluster, datacenter, &leader, 0).await;
            store.report(true, vec![]).await;
            stores.push(store);
        }
        Self { cluster, leader, topic, stores, ordered: 0, started_at }
    }

    /// Orders one more message.
    async fn order(&mut self) {
        self.ordered += 1;
        let origin = self.stores[0].log(&self.cluster);
        for store in &mut self.stores {
            store.report(false, vec![log_report(origin, self.ordered, &[(self.topic, 1)])]).await;
        }
        for store in &mut self.stores {
            store.ordered(self.ordered).await;
        }
    }

    fn set_clock(&self, datacenter: &str, offset_ms: i64) {
        self.cluster.voter(datacenter).process.set_clock_offset_ms(offset_ms);
    }

    /// Returns how far the commit time is ahead of the true time, in milliseconds.
    fn ahead_ms(&self) -> f64 {
        (self.cluster.metric(&self.leader, "message_id_commit_timestamp_seconds") * 1_000.0).round()
            - self.true_ms() as f64
    }

    /// Asserts that the range in a voter's change feed contains the true time, and is narrow.
    async fn assert_feed_has_true_time(&self, datacenter: &str) {
        let request = WatchChangesRequest {
            envelope: self.cluster.envelope(),
            cursors: vec![WatchCursor { group: self.cluster.group().to_u32(), seen: 0, lease: false }],
            wait: false,
        };
        let sent_ms = self.true_ms();
        let response = self.cluster.call(datacenter, metadata_service::WATCH_CHANGES, request).await.unwrap();
        let (earliest_ms, latest_ms) =
            (response.groups[0].earliest_time_ms, response.groups[0].latest_time_ms);
        assert!(
            earliest_ms <= self.true_ms() && sent_ms <= latest_ms && latest_ms - earliest_ms < 300,
            "{datacenter} reports {earliest_ms} to {latest_ms} at {sent_ms}"
        );
    }

    fn true_ms(&self) -> u64 {
        EPOCH_MS + u64::try_from(self.started_at.elapsed().as_millis()).unwrap()
    }

    fn is_stalled(&self) -> bool {
        self.cluster.metric(&self.leader, STALLED_GAUGE) > 0.0
    }
}

#[tokio::test(start_paused = true)]
async fn commit_time_ignores_wrong_leader_clock() {
    let mut fixture = Fixture::new().await;
    fixture.order().await;
    for offset_ms in [100 * DAY_MS, 1_500, -1_500, -100 * DAY_MS] {
        fixture.set_clock(&fixture.leader, offset_ms);
        for _ in 0..10 {
            sleep(Duration::from_millis(300)).await;
            fixture.order().await;
            assert!((-300.0..=100.0).contains(&fixture.ahead_ms()), "{offset_ms}: {}", fixture.ahead_ms());
        }
    }
    assert!(!fixture.is_stalled());
}

#[tokio::test(start_paused = true)]
async fn commit_time_recovers_with_clocks() {
    let mut fixture = Fixture::new().await;
    fixture.order().await;
    for offset_ms in [365 * DAY_MS, -365 * DAY_MS] {
        DATACENTERS.iter().for_each(|datacenter| fixture.set_clock(datacenter, offset_ms));
        until("the jump is reported", || fixture.is_stalled()).await;
        fixture.order().await;
        assert!(fixture.ahead_ms() >= -300.0, "messages are dated too early: {}", fixture.ahead_ms());
        DATACENTERS.iter().for_each(|datacenter| fixture.set_clock(datacenter, 0));
        until("the report ends", || !fixture.is_stalled()).await;
        fixture.order().await;
        assert!((-300.0..=0.0).contains(&fixture.ahead_ms()), "{}", fixture.ahead_ms());
    }
}

#[tokio::test(start_paused = true)]
async fn outvoted_clock_reports_its_offset() {
    let fixture = Fixture::new().await;
    let offsets = || DATACENTERS.map(|name| fixture.cluster.metric(name, "message_id_clock_offset_seconds"));
    // The extra half second exceeds the network delay of the other clocks.
    for (offset_ms, seconds) in [(3_600_500, 3_600.0), (-10_500, -10.0), (0, 0.0)] {
        fixture.set_clock(DATACENTERS[1], offset_ms);
        let expected = [0.0, seconds, 0.0];
        until("only the wrong clock has an offset", || offsets().iter().eq(&expected)).await;
        assert!(!fixture.is_stalled());
    }
}

#[tokio::test(start_paused = true)]
async fn change_feed_ignores_wrong_clock_of_isolated_voter() {
    for offset_ms in [DAY_MS, 1_500, -1_500] {
        let fixture = Fixture::new().await;
        let (wrong, other) = fixture.cluster.followers();
        fixture.set_clock(&wrong, offset_ms);
        sleep(Duration::from_secs(1)).await;
        for datacenter in DATACENTERS {
            fixture.assert_feed_has_true_time(datacenter).await;
        }
        fixture.cluster.cut(&wrong, &other);
        fixture.cluster.cut(&wrong, &fixture.leader);
        sleep(Duration::from_secs(15)).await;
        fixture.assert_feed_has_true_time(&wrong).await;
        fixture.assert_feed_has_true_time(&other).await;
    }
}
