//! The measurement of stored bytes for the quotas of topic prefixes.

use trunkline_frontend::append::Upload;
use trunkline_frontend::storage_quotas::measure;
use trunkline_placement::replicas_in;
use trunkline_types::access::{AccessPolicy, PrefixQuota};

use super::full_disk::fill_disk;
use super::*;

/// Starts a cluster with a quota on the prefix `a.`. Returns it with the topic `a.1` and that topic's primary in nyc.
async fn start() -> (Cluster, TopicId, String) {
    let cluster = Cluster::new(MapBuilder::three_datacenters()).await;
    set_quota(&cluster);
    let topic = cluster.groups.create_topic("a.1");
    let primary = replicas_in(&cluster.map, topic.bucket(), &"nyc".into())[0].name.clone();
    sleep(Duration::from_secs(2)).await;
    (cluster, topic, primary)
}

/// Gives the quota to the running nodes.
pub(crate) fn set_quota(cluster: &Cluster) {
    let quota = PrefixQuota { stored_bytes: Some(1 << 20), ..PrefixQuota::default() };
    let prefix_quotas = [("a.".parse().unwrap(), quota)].into();
    cluster.set_policy(&AccessPolicy { prefix_quotas, ..AccessPolicy::default() });
}

/// Waits until the stores of nyc report `expected` bytes for the prefix.
pub(crate) async fn wait_for_bytes(cluster: &Cluster, expected: u64) {
    let (ctx, _) = cluster.client_context("nyc-message-store-1");
    let is_reported = async || {
        let measured = measure(&ctx.network, &cluster.map, &ctx.identity.datacenter).await?;
        (measured.prefixes.get("a.").copied().unwrap_or(0) == expected).then_some(())
    };
    eventually(LONG, &format!("{expected} stored bytes"), is_reported).await;
}

#[tokio::test(start_paused = true)]
async fn record_counts_once_from_its_append_until_it_expires() {
    let (cluster, topic, primary) = start().await;
    let other = cluster.groups.create_topic_beside("b", topic);
    let (mut pusher, bodies) = (cluster.pusher(&primary).await, vec!["x".repeat(100); 200]);
    cluster.groups.set_paused(true);
    pusher.push(topic, &bodies).await;
    pusher.push(other, &bodies).await;
    wait_for_bytes(&cluster, 200 * stored_size(100)).await;
    cluster.groups.set_paused(false);
    cluster.read_all(&primary, topic, 200).await;
    wait_for_bytes(&cluster, 200 * stored_size(100)).await;
    cluster.groups.trim(topic, 201);
    wait_for_bytes(&cluster, 0).await;
}

#[tokio::test(start_paused = true)]
async fn large_message_counts_although_no_sample_would_find_it() {
    let (mut cluster, topic, primary) = start().await;
    let (mut pusher, small) = (cluster.pusher(&primary).await, vec!["x".repeat(10); 200]);
    pusher.push(topic, &small).await;
    pusher.push(topic, &["x".repeat(500_000)]).await;
    for _ in 0..10 {
        pusher.push(topic, &small).await;
    }
    cluster.read_all(&primary, topic, 2_201).await;
    // A lookup by time returns when the whole index is on disk.
    cluster.find_time(&primary, topic, 1, 0).await;
    // The sizes are not saved yet, so the store measures the topic from its disk, as after a copy.
    cluster.restart(&[&primary]).await;
    sleep(Duration::from_secs(5)).await;
    set_quota(&cluster);
    wait_for_bytes(&cluster, stored_size(500_000) + 2_200 * stored_size(10)).await;
}

#[tokio::test(start_paused = true)]
async fn sibling_counts_the_records_of_a_cut_off_datacenter() {
    let (mut cluster, topic, primary) = start().await;
    cluster.machines.cut_off("nyc");
    cluster.pusher(&primary).await.push(topic, &vec!["x".repeat(100); 30]).await;
    cluster.crash(&primary);
    wait_for_bytes(&cluster, 30 * stored_size(100)).await;
}

#[tokio::test(start_paused = true)]
async fn sibling_counts_the_records_that_a_full_store_lacks() {
    let (cluster, topic, primary) = start().await;
    fill_disk(&cluster, &primary).await;
    let sibling = replicas_in(&cluster.map, topic.bucket(), &"nyc".into())[1].name.clone();
    cluster.pusher(&sibling).await.push(topic, &vec!["x".repeat(100); 30]).await;
    wait_for_bytes(&cluster, 30 * stored_size(100)).await;
}

#[tokio::test(start_paused = true)]
async fn upload_counts_until_it_is_abandoned() {
    let (cluster, topic, primary) = start().await;
    let (ctx, address) = cluster.client_context(&primary);
    let upload = Upload::open(&ctx, &address, topic, None, 1_000, 100).await.unwrap();
    wait_for_bytes(&cluster, 1_000).await;
    drop(upload);
    wait_for_bytes(&cluster, 0).await;
}
