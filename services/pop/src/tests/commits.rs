//! Batching and backoff of acknowledgement commits.

use trunkline_wire::internal::position_service::{COMMIT, COMMIT_ALL};

use super::*;

const CONSUMERS: usize = 40;

/// Creates [`CONSUMERS`] subscriptions and pops two messages from each. Returns each consumer's name and
/// tokens.
async fn popped(world: &World) -> Vec<(String, Vec<bytes::Bytes>)> {
    world.push("t", 3);
    let mut popped = Vec::new();
    for number in 0..CONSUMERS {
        let consumer = format!("c{number}");
        world.subscribe("nyc", "t", &consumer, EARLIEST).await.unwrap();
        let two = world.pop_as(&consumer, "nyc", "a", Vec::new(), 2, 0).await.unwrap();
        popped.push((consumer, tokens(&two)));
    }
    popped
}

async fn acknowledge(world: &World, popped: Vec<(String, Vec<bytes::Bytes>)>) {
    for (consumer, tokens) in popped {
        world.pop_as(&consumer, "nyc", "a", tokens, 1, 0).await.unwrap();
    }
}

/// Waits until the groups have committed one entry per consumer beyond the first `entries`.
async fn are_committed(world: &World, entries: u64) {
    while world.committed() < entries + CONSUMERS as u64 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn those_of_many_subscriptions_share_calls() {
    let world = World::new().await;
    let popped = popped(&world).await;
    let (before, entries) = (world.asked(COMMIT_ALL.path()), world.committed());
    acknowledge(&world, popped).await;
    are_committed(&world, entries).await;
    let calls = world.asked(COMMIT_ALL.path()) - before;
    let most = 2 * u64::from(world.map.position_groups);
    assert!(
        (1..=most).contains(&calls),
        "{calls} calls for {CONSUMERS} subscriptions, expected up to {most}"
    );
    assert_eq!(world.asked(COMMIT.path()), 0);
}

#[tokio::test(start_paused = true)]
async fn voters_of_version_0_1_take_them_one_by_one() {
    let world = World::new().await;
    world.forget(COMMIT_ALL.path());
    let popped = popped(&world).await;
    let (before, entries) = (world.asked(COMMIT.path()), world.committed());
    acknowledge(&world, popped).await;
    are_committed(&world, entries).await;
    assert!(world.asked(COMMIT.path()) - before >= CONSUMERS as u64);
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_quorum_is_asked_seldom_however_many_have_something_to_commit() {
    let world = World::new().await;
    let popped = popped(&world).await;
    let entries = world.committed();
    world.set_quorum(false);
    acknowledge(&world, popped).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let before = world.asked(COMMIT_ALL.path());
    tokio::time::sleep(Duration::from_secs(10)).await;
    let calls = world.asked(COMMIT_ALL.path()) - before;
    // At most twice a second, at each of three voters.
    let most = 10 * 2 * 3 * u64::from(world.map.position_groups);
    assert!((1..=most).contains(&calls), "{calls} calls in 10 s, expected up to {most}");
    world.set_quorum(true);
    are_committed(&world, entries).await;
}
