use super::store::{ScriptedStore, log_report};
use super::*;

/// Three origin logs grow concurrently. The test sums the bytes of all entries that batching produces for
/// them.
#[tokio::test(start_paused = true)]
async fn ordering_costs_four_bytes_per_message() {
    const SECOND_MS: u64 = 1_000;
    let cluster = Cluster::new().await;
    for voter in cluster.voters() {
        voter.ctx.batching.set_dense_from(0);
        voter.ctx.batching.set_round_trip(Duration::from_millis(33));
    }
    let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let mut stores = Vec::new();
    for datacenter in DATACENTERS {
        let mut store = ScriptedStore::open(&cluster, datacenter, datacenter, 0).await;
        store.report(true, vec![]).await;
        stores.push(store);
    }
    let origins: Vec<_> = stores.iter().map(|store| store.log(&cluster)).collect();
    let leader = cluster.leader();
    let bytes = || cluster.metric(&leader, "message_id_entry_bytes_total");
    let before = bytes();
    for sequence in 1..=SECOND_MS {
        for store in &mut stores {
            let logs = origins.iter().map(|&origin| log_report(origin, sequence, &[(topic, 1)])).collect();
            store.report(false, logs).await;
        }
        sleep(Duration::from_millis(1)).await;
    }
    let messages = 3 * SECOND_MS;
    stores[0].ordered(messages).await;
    let per_message = (bytes() - before) / messages as f64;
    assert!(per_message <= 4.0, "{per_message}");
}
