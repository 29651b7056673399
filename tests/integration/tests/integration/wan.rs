//! Measures pushes over the emulated WAN. In mci, which does not have the leader, ORDERED takes one round trip and LOCAL takes none.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::v1::AckLevel;
use trunkline_integration::{TestCluster, eventually};

const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
const PUSHES: usize = 21;

/// Returns the latencies of `PUSHES` pushes, in ascending order.
async fn times(dev: &TestCluster, level: AckLevel) -> Vec<Duration> {
    let mut times = Vec::new();
    for number in 0..PUSHES {
        let start = Instant::now();
        let pushed = dev.at("mci").push("far", &number.to_string(), level, PUSH_TIMEOUT).await;
        pushed.expect("pushed");
        times.push(start.elapsed());
    }
    times.sort();
    times
}

/// Returns the LOCAL and ORDERED latencies after a warm-up push.
async fn measure(wan: &'static str) -> (Vec<Duration>, Vec<Duration>) {
    let mut dev = TestCluster::dev(wan).await;
    eventually(Duration::from_secs(60), "a first message with an ID", async || {
        dev.at("mci").push("far", "first", AckLevel::Ordered, PUSH_TIMEOUT).await.ok()
    })
    .await;
    let local = times(&dev, AckLevel::Local).await;
    let ordered = times(&dev, AckLevel::Ordered).await;
    dev.stop().await;
    (local, ordered)
}

#[tokio::test]
async fn only_ordered_push_crosses_wan() {
    let (local_near, _) = measure("none").await;
    let (local_far, ordered_far) = measure("150ms").await;
    let fastest = ordered_far[0];
    assert!((145..295).contains(&fastest.as_millis()), "the fastest ORDERED took {fastest:?}");
    assert!(
        ordered_far[PUSHES / 2] < Duration::from_secs(1),
        "the median ORDERED took {:?}",
        ordered_far[PUSHES / 2]
    );
    // LOCAL does not cross the WAN, so the distance adds less than a one-way delay.
    let (near, far) = (local_near[PUSHES / 2], local_far[PUSHES / 2]);
    assert!(far < near + Duration::from_millis(75), "the median LOCAL took {far:?}, without a WAN {near:?}");
}
