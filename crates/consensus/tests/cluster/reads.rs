//! Linearizable reads.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_consensus::Options;
use trunkline_testkit::Random;
use trunkline_testkit::network::Side;

use crate::nodes::{Cluster, leader, within};
use crate::{no_balancing, propose, three_datacenters};

/// The responses to two appends reach the old leader after its successor has committed an entry and a read has begun.
/// The first response causes a commit notification, and openraft takes the second one as the response to it.
#[tokio::test(start_paused = true)]
async fn delayed_responses_do_not_confirm_read() {
    // Longer than an election, and shorter than the time after which a link is silent.
    const DELAY: Duration = Duration::from_millis(900);
    // Longer than a round trip.
    const GAP: Duration = Duration::from_millis(30);

    let options = Options { election_timeout: Duration::from_millis(430), ..no_balancing() };
    let mut cluster = Cluster::new(three_datacenters().round_trips(20), options);
    let mut voters = cluster.start_all().await;
    let old = voters.remove(leader(&voters).await);
    propose(&old, 0).await;
    let (start, old_side) = (Instant::now(), Side::node(&old.name));
    cluster.network.slow_one_way(&Side::Others, &old_side, DELAY);

    let delayed_commits = async {
        let second = async {
            sleep(GAP).await;
            propose(&old, 2).await
        };
        tokio::join!(biased; propose(&old, 1), second);
        cluster.network.heal_all();
    };
    let read = async {
        sleep(2 * GAP).await;
        cluster.network.cut_one_way(&old_side, &Side::Others);
        let committed = propose(&voters[leader(&voters).await], 3).await;
        assert!(start.elapsed() < DELAY, "the successor commits before the responses arrive");
        sleep_until(start + DELAY).await;
        assert_eq!(old.group.leadership().borrow().leader, Some(old.id), "it is unaware of its successor");
        (committed, old.group.confirm(within(10_000)).await.expect("the network heals"))
    };
    let ((), (committed, confirmed)) = tokio::join!(biased; delayed_commits, read);
    assert!(confirmed >= committed, "the read at index {confirmed} misses the commit at index {committed}");
}

/// The voters keep the timeouts with which they started, as when a distant datacenter is added.
#[tokio::test(start_paused = true)]
async fn reads_cause_no_election_after_the_round_trip_has_grown() {
    let mut cluster = Cluster::new(three_datacenters().round_trips(20), no_balancing());
    let mut voters = cluster.start_all().await;
    let voter = voters.remove(leader(&voters).await);
    cluster.network.slow_one_way(&Side::Others, &Side::node(&voter.name), Duration::from_millis(130));
    let (term, random) = (voter.group.leadership().borrow().term, Random::new(1));
    let read = async || {
        for _ in 0..1_000 {
            sleep(Duration::from_millis(random.below(1_000))).await;
            voter.group.confirm(within(10_000)).await.expect("there are no faults");
        }
    };
    tokio::join!(biased; read(), read());
    assert_eq!(voter.group.leadership().borrow().term, term);
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_heartbeats_without_waiting_for_earlier_ones() {
    let mut cluster = Cluster::new(three_datacenters().round_trips(150), no_balancing());
    let voters = cluster.start_all().await;
    let voter = &voters[leader(&voters).await];
    propose(voter, 0).await;
    let before = cluster.network.deliveries();
    let reads = (0..1_000).map(|number| async move {
        sleep(Duration::from_millis(number)).await;
        let start = Instant::now();
        voter.group.confirm(within(10_000)).await.expect("there are no faults");
        start.elapsed()
    });
    let slowest = join_all(reads).await.into_iter().max();
    assert!(slowest < Some(Duration::from_millis(170)), "{slowest:?}");
    // A heartbeat per read would take 4,000 messages.
    let messages = cluster.network.deliveries() - before;
    assert!(messages < 500, "{messages} messages");
}
