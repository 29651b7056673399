use std::time::Duration;

use tokio::time::Instant;
use trunkline_testkit::process::EPOCH_MS;

use crate::cluster::{Cluster, DATACENTERS, until};
use crate::store::{Store, holds};

const DAY_MS: i64 = 24 * 3_600 * 1_000;
const HELD: &str = "message_id_order_time_held";

/// A cluster whose stores all connect to the group's leader, so that they do not depend on the other voters.
struct Ordering {
    cluster: Cluster,
    leader: String,
    topic: u64,
    stores: Vec<Store>,
    ordered: u64,
    began: Instant,
}

impl Ordering {
    async fn new() -> Self {
        let began = Instant::now();
        let cluster = Cluster::new().await;
        let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
        let leader = cluster.leader();
        let mut stores = Vec::new();
        for datacenter in DATACENTERS {
            let mut store = Store::open(&cluster, datacenter, &leader, 0).await;
            store.report(true, vec![]).await;
            stores.push(store);
        }
        Self { cluster, leader, topic, stores, ordered: 0, began }
    }

    /// Orders one more message.
    async fn order(&mut self) {
        self.ordered += 1;
        let origin = self.stores[0].log(&self.cluster);
        for store in &mut self.stores {
            store.report(false, vec![holds(origin, self.ordered, &[(self.topic, 1)])]).await;
        }
        for store in &mut self.stores {
            store.ordered(self.ordered).await;
        }
    }

    fn set_clock(&self, datacenter: &str, offset_ms: i64) {
        self.cluster.voter(datacenter).node.process.set_clock_offset_ms(offset_ms);
    }

    /// Returns how far the commit time is ahead of the true time, in milliseconds.
    fn ahead(&self) -> f64 {
        let truth = EPOCH_MS + u64::try_from(self.began.elapsed().as_millis()).unwrap();
        self.cluster.figure(&self.leader, "message_id_order_time_ms") - truth as f64
    }

    fn is_held(&self) -> bool {
        self.cluster.figure(&self.leader, HELD) > 0.0
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_clock_is_100_days_ahead_does_not_move_order_time() {
    let mut ordering = Ordering::new().await;
    ordering.order().await;
    ordering.set_clock(&ordering.leader, 100 * DAY_MS);
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(300)).await;
        ordering.order().await;
        assert!((-300.0..=0.0).contains(&ordering.ahead()), "{}", ordering.ahead());
    }
    assert!(!ordering.is_held());
}

#[tokio::test(start_paused = true)]
async fn order_time_recovers_with_the_clocks() {
    let mut ordering = Ordering::new().await;
    ordering.order().await;
    for offset_ms in [365 * DAY_MS, -365 * DAY_MS] {
        DATACENTERS.iter().for_each(|datacenter| ordering.set_clock(datacenter, offset_ms));
        until("the jump is reported", || ordering.is_held()).await;
        ordering.order().await;
        assert!(ordering.ahead() >= -300.0, "messages are dated too early: {}", ordering.ahead());
        DATACENTERS.iter().for_each(|datacenter| ordering.set_clock(datacenter, 0));
        until("the report ends", || !ordering.is_held()).await;
        ordering.order().await;
        assert!((-300.0..=0.0).contains(&ordering.ahead()), "{}", ordering.ahead());
    }
}

#[tokio::test(start_paused = true)]
async fn outvoted_clock_reports_its_offset() {
    let ordering = Ordering::new().await;
    let offsets = || DATACENTERS.map(|name| ordering.cluster.figure(name, "message_id_clock_offset_seconds"));
    // The extra half second exceeds the network delay of the other clocks.
    for (offset_ms, seconds) in [(3_600_500, 3_600.0), (-10_500, -10.0), (0, 0.0)] {
        ordering.set_clock(DATACENTERS[1], offset_ms);
        let expected = [0.0, seconds, 0.0];
        until("only the wrong clock has an offset", || offsets().iter().eq(&expected)).await;
        assert!(!ordering.is_held());
    }
}
