//! Takeover of a subscription whose dispatcher crashes, is cut off or drains.

use super::*;

#[tokio::test(start_paused = true)]
async fn restarted_server_reacquires_immediately() {
    let mut cluster = TestCluster::with_backlog(3).await;
    cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    cluster.pops["nyc"].process.crash();
    cluster.start_pop("nyc").await;
    let began = Instant::now();
    assert_eq!(ids(&cluster.pop("nyc", "n", Vec::new(), 3, 0).await.unwrap()), [1, 2, 3]);
    assert!(
        began.elapsed() < Duration::from_millis(500),
        "a ping detects the restart immediately: {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn only_the_first_takeover_from_a_lost_server_waits_for_the_failure_timeout() {
    let cluster = TestCluster::new().await;
    let consumers = Vec::from_iter((0..30).map(|index| format!("c{index}")));
    for consumer in &consumers {
        cluster.subscribe("sea", "t", consumer, EARLIEST).await.unwrap();
        cluster.pop_as(consumer, "sea", "s", Vec::new(), 1, 0).await.unwrap();
    }
    cluster.pops["sea"].process.crash();
    let mut slow = Vec::new();
    for consumer in &consumers {
        let began = Instant::now();
        cluster.pop_as(consumer, "nyc", "n", Vec::new(), 1, 0).await.unwrap();
        slow.extend((began.elapsed() > Duration::from_secs(1)).then_some(consumer));
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(slow, ["c0"]);
}

#[tokio::test(start_paused = true)]
async fn replaced_dispatcher_redirects_callers() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 10).await;
    let first = cluster.pop("sea", "s", Vec::new(), 2, 0).await.unwrap();
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    cluster.network.cut(&pop("nyc"), &pop("sea"));
    let taken = cluster.pop("nyc", "n", Vec::new(), 4, 0).await.unwrap();
    assert_eq!(ids(&taken), [1, 2, 3, 4]);
    modes::ack(&cluster, "nyc", &tokens(&taken)).await.unwrap();
    cluster.network.heal_all();
    // The tokens in `ack_tokens` cause a commit. Its rejection reveals the new dispatcher.
    let (mut previous, mut got) = (tokens(&first), Vec::new());
    for _ in 0..10 {
        let deliveries = cluster.pop("sea", "s", previous, 1, 0).await.unwrap();
        got.extend(ids(&deliveries));
        previous = tokens(&deliveries);
        sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(
        cluster.describe("mci").await.unwrap().1.dispatching_datacenter,
        "sea",
        "moved back by eight pops"
    );
    assert!(got.contains(&5) && got.contains(&10), "{got:?}");
}

#[tokio::test(start_paused = true)]
async fn draining_server_commits_and_releases() {
    let mut cluster = TestCluster::with_backlog(4).await;
    let first = cluster.pop("nyc", "n", Vec::new(), 2, 0).await.unwrap();
    let rest = cluster.pop("nyc", "n", tokens(&first), 1, 0).await.unwrap();
    let pop = cluster.pops.remove("nyc").unwrap();
    pop.drain();
    let began = Instant::now();
    pop.drained().await;
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    let error = cluster.pop("nyc", "n", tokens(&rest), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::Unavailable, reason::DRAINING.to_owned()));
    let began = Instant::now();
    let next = cluster.pop("sea", "n", tokens(&rest), 9, 0).await.unwrap();
    assert_eq!(ids(&next), [4], "messages acknowledged at either server are not redelivered");
    assert!(began.elapsed() < Duration::from_millis(700), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn full_server_leaves_the_subscription_to_another() {
    let cluster = TestCluster::with(Options { subscriptions_max: 1, ..Default::default() }).await;
    for consumer in ["c", "second"] {
        cluster.subscribe("nyc", "t", consumer, EARLIEST).await.unwrap();
    }
    cluster.topics.push("t", 2).await;
    cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    let full = cluster.pop_as("second", "nyc", "n", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(full.code(), Code::Unavailable);
    assert_eq!(ids(&cluster.pop_as("second", "mci", "n", Vec::new(), 1, 0).await.unwrap()), [1]);
    let forwarded = cluster.pop_as("second", "nyc", "other", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&forwarded), [2]);
}
