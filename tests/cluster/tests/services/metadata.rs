//! The visibility of metadata changes while the nearest voter changes.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use trunkline_cluster::metadata::{Invalidated, Watcher};
use trunkline_placement::voters_by_distance;
use trunkline_testkit::network::Side;
use trunkline_testkit::{MapBuilder, SimulatedNode, fixture};
use trunkline_types::{GroupId, Role};

use crate::harness::{Harness, LONG};

/// Starts a watcher on `node`. The receiver has the index of the last change that it has seen.
fn watch_changes(node: &SimulatedNode, group: GroupId) -> (Watcher, watch::Receiver<u64>) {
    let (sender, seen) = watch::channel(0);
    let watcher = Watcher::start(&node.ctx, [group].into_iter(), move |stale| {
        if let Invalidated::One(change) = stale {
            sender.send_replace(change.index);
        }
    });
    (watcher, seen)
}

#[tokio::test(start_paused = true)]
async fn change_waits_for_a_server_that_still_polls_the_previous_voter() {
    let map = MapBuilder::three_datacenters()
        .nodes(Role::MessageId, 3)
        .nodes(Role::SubscriptionPosition, 3)
        .voters(3)
        .groups(1, 1)
        .build();
    let mut cluster = Harness::new(Role::Push, map.clone(), Default::default()).await;
    cluster.start_roles(&[Role::MessageId]).await;
    let (group, nyc) = (GroupId::ordering(0), "nyc".into());
    let node = SimulatedNode::start(&cluster.network, &map, &fixture::node(Role::Push, &nyc, 3), 1);
    let ((writer, mut committed), (_reader, seen)) =
        (watch_changes(&node, group), watch_changes(&cluster.peer, group));
    sleep(Duration::from_secs(1)).await;

    // Only the writer learns that the nearest voter has left, and the reader's polls are delayed.
    let (previous, mut next) = (voters_by_distance(&map, group, &nyc)[0], map.clone());
    next.version += 1;
    next.nodes.retain(|node| node.id != previous.id);
    node.set_map(&next);
    cluster.network.cut(&Side::node(cluster.peer.process.name()), &Side::node(&previous.name));
    cluster.groups.delete_topic(cluster.groups.create_topic("t"));
    let index = *timeout(LONG, committed.wait_for(|index| *index > 0)).await.unwrap().unwrap();
    writer.await_visible(group, index, Instant::now() + LONG).await.unwrap();
    assert_eq!(*seen.borrow(), index);
}
