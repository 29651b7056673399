//! Replacing a store: the new node copies the existing data, including closed logs, and then replicates
//! normally.

use super::*;

const SIBLING: &str = "nyc-message-store-2";

/// Returns a cluster with closed logs from earlier incarnations, open logs from the current ones, and no
/// retained events.
async fn cluster_with_history(builder: MapBuilder) -> (Cluster, TopicId) {
    let (mut cluster, topic) = Cluster::with_topic(builder).await;
    for (round, store) in (0..).zip([NYC, MCI, SEA]) {
        cluster.pusher(store).await.push(topic, &bodies("a", round * 10..round * 10 + 10)).await;
        cluster.read_all(SEA, topic, (round + 1) * 10).await;
    }
    for store in [NYC, MCI, SEA] {
        cluster.restart(&[store]).await;
    }
    let closed = async || (cluster.groups.counts().logs_closed >= 3).then_some(());
    eventually(LONG, "the logs of the first incarnations to be closed", closed).await;
    cluster.pusher(MCI).await.push(topic, &bodies("a", 30..40)).await;
    for store in cluster.stores() {
        cluster.read_all(&store, topic, 40).await;
    }
    cluster.groups.drop_events();
    (cluster, topic)
}

async fn wait_until_copied(cluster: &Cluster, store: &str) {
    let done = async || {
        let status = cluster.store_status(store)?;
        (status.logs_incomplete == 0 && status.indexes_copying == 0).then_some(())
    };
    eventually(LONG, "the new store to lack nothing", done).await;
}

#[tokio::test(start_paused = true)]
async fn replacement_without_sibling_copies_remotely() {
    let builder = MapBuilder::three_datacenters().nodes(Role::MessageStore, 1);
    let (mut cluster, topic) = cluster_with_history(builder).await;
    cluster.crash(NYC);
    cluster.replace(NYC).await;
    assert_eq!(cluster.read_all(NYC, topic, 40).await, bodies("a", 0..40));
    wait_until_copied(&cluster, NYC).await;
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn copy_resumes_after_crash() {
    let (mut cluster, topic) = cluster_with_history(MapBuilder::three_datacenters()).await;
    cluster.crash(NYC);
    cluster.machines.cut_off("nyc");
    cluster.crash(SIBLING);
    cluster.replace(NYC).await;
    sleep(Duration::from_secs(5)).await;
    cluster.crash(NYC);
    cluster.network.heal_all();
    cluster.start(NYC).await;
    sleep(Duration::from_millis(400)).await;
    cluster.restart(&[NYC]).await;
    assert_eq!(cluster.read_all(NYC, topic, 40).await, bodies("a", 0..40));
    wait_until_copied(&cluster, NYC).await;
}

#[tokio::test(start_paused = true)]
async fn replaced_store_exits_with_reason() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    cluster.pusher(NYC).await.push(topic, &bodies("a", 0..5)).await;
    let old = cluster.id(NYC);
    cluster.replace(NYC).await;
    let reason = cluster.wait_for_replaced_exit().await;
    assert!(reason.contains(&format!("node {old} was replaced by")), "{reason}");
    assert_eq!(cluster.read_all(NYC, topic, 5).await, bodies("a", 0..5));
}

#[tokio::test(start_paused = true)]
async fn pending_pushes_complete_after_replacement() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    cluster.pusher(MCI).await.push(topic, &bodies("a", 0..5)).await;
    cluster.read_all(NYC, topic, 5).await;
    cluster.groups.set_paused(true);
    let mut pusher = cluster.pusher(MCI).await;
    pusher.send(topic, &bodies("b", 0..5), AckLevel::Everywhere).await;
    sleep(Duration::from_secs(1)).await;
    cluster.crash(NYC);
    cluster.replace(NYC).await;
    cluster.groups.set_paused(false);
    // The replaced store may have had these records. Its replacement must get them too.
    let all = [bodies("a", 0..5), bodies("b", 0..5)].concat();
    for store in cluster.stores() {
        assert_eq!(cluster.read_all(&store, topic, 10).await, all, "{store}");
    }
    pusher.results(15).await;
}
