//! Kills and restarts the processes of a multi-process cluster under load.

use trunkline_integration::TestCluster;
use trunkline_integration::connect::load;

/// Starts the stopped processes `names`, and waits until all started processes are healthy.
async fn restart(cluster: &mut TestCluster, names: &[impl AsRef<str>]) {
    cluster.start(names).await.expect("the processes start");
    let started: Vec<String> = cluster.pids().into_iter().map(|(name, _)| name).collect();
    cluster.wait_until_healthy(&started).await.expect("the cluster recovers");
}

#[tokio::test]
async fn acked_messages_survive_process_kills() {
    let mut cluster = TestCluster::processes().await;
    let load = load("kills", cluster.clients()).await;
    load.wait_for_acks(100).await;
    let victims = [
        "nyc-store-1",
        "mci-store-2",
        "nyc-message-id",
        "mci-subscription-position",
        "sea-push",
        "nyc-pop",
        "sea-message-id",
        "nyc-subscription-position",
    ];
    for victim in victims {
        eprintln!("kill -9 {victim}");
        cluster.kill(&[victim]);
        load.wait_for_acks(100).await;
        load.wait_for_pops(100).await;
        restart(&mut cluster, &[victim]).await;
        load.wait_for_acks(50).await;
    }
    load.stop_and_verify().await;
    cluster.stop().await;
}

#[tokio::test]
async fn acked_messages_survive_killing_all_processes() {
    let mut cluster = TestCluster::processes().await;
    let load = load("power", cluster.clients()).await;
    for _ in 0..2 {
        load.wait_for_acks(300).await;
        let all = cluster.names();
        cluster.kill(&all);
        restart(&mut cluster, &all).await;
    }
    load.wait_for_acks(100).await;
    load.stop_and_verify().await;
    cluster.stop().await;
}
