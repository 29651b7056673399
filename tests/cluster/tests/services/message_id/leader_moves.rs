//! Tests that the leader commits a preferred datacenter, and that every voter passes it to the consensus layer.

use trunkline_types::DatacenterName;

use super::store::{ScriptedStore, log_report};
use super::*;

#[tokio::test(start_paused = true)]
async fn one_writer_moves_the_leader_until_moves_are_disabled() {
    let mut cluster =
        Cluster::with(Options { leader_window: Duration::from_secs(1), ..Options::default() }).await;
    let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let group = cluster.group();
    let ranked: Vec<DatacenterName> = trunkline_placement::voters(&cluster.map, group)
        .iter()
        .map(|voter| voter.datacenter.clone())
        .collect();
    let preferences = |cluster: &Cluster| {
        DATACENTERS.map(|datacenter| cluster.consensus.preferred_datacenter(group, cluster.id(datacenter)))
    };
    let mut stores = Vec::new();
    for DatacenterName(datacenter) in &ranked {
        stores.push(ScriptedStore::open(&cluster, datacenter, datacenter, 0).await);
    }
    let origin = stores[0].log(&cluster);
    for sequence in 1..=250 {
        for store in &mut stores {
            store.report(sequence == 1, vec![log_report(origin, sequence, &[(topic, 1)])]).await;
        }
        for store in &mut stores {
            // Receives the events that have arrived, and paces the pushes.
            let _ = tokio::time::timeout(Duration::from_millis(7), store.next()).await;
        }
    }
    assert_eq!(preferences(&cluster), [(); 3].map(|()| Some(ranked[1].clone())));
    assert_eq!(cluster.metric(&cluster.leader(), "message_id_leader_moves_total"), 1.0);

    cluster.harness.machines.options.message_id.leader_window = Duration::ZERO;
    cluster.voters().for_each(|voter| voter.process.crash());
    for datacenter in DATACENTERS {
        cluster.start(datacenter).await;
    }
    until("the restarted voters have the preference", || preferences(&cluster).iter().all(Option::is_some))
        .await;
    until("the preference is cleared", || preferences(&cluster).iter().all(Option::is_none)).await;
}
