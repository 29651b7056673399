use std::collections::BTreeMap;

use trunkline_api::status::is_not_stored;
use trunkline_api::{Message as _, v1};
use trunkline_types::limits::PAGE_BYTES_MAX;
use trunkline_types::{Bucket, Partition};
use trunkline_wire::internal::{
    AwaitVisibleRequest, MetadataChange, OrderDeleteTopicRequest, OrderDeleteTopicResponse,
    OrderFindTopicRequest, OrderFindTopicResponse, OrderListTopicsRequest, WatchChangesRequest, WatchCursor,
    metadata_service,
};

use super::*;

fn labeled(label: &str) -> TopicOptions {
    TopicOptions { labels: BTreeMap::from([("team".to_owned(), label.to_owned())]), ..Default::default() }
}

async fn create(
    cluster: &Cluster,
    options: Option<TopicOptions>,
    automatic: bool,
) -> Result<(u64, bool, TopicOptions), Status> {
    let envelope = cluster.envelope();
    let request = OrderCreateTopicRequest { envelope, name: "orders".to_owned(), options, automatic };
    let response = cluster.call("sea", order_service::CREATE_TOPIC, request).await?;
    let topic = response.topic.unwrap();
    Ok((topic.topic_id, response.created, topic.options.unwrap()))
}

async fn find(
    cluster: &Cluster,
    datacenter: &str,
    name: &str,
    id: u64,
) -> Result<OrderFindTopicResponse, Status> {
    let envelope = cluster.envelope();
    let request = OrderFindTopicRequest {
        envelope,
        name: name.to_owned(),
        topic_id: id,
        confirmed: true,
        ..Default::default()
    };
    cluster.call(datacenter, order_service::FIND_TOPIC, request).await
}

async fn delete(cluster: &Cluster, datacenter: &str, name: &str) -> Result<OrderDeleteTopicResponse, Status> {
    let request = OrderDeleteTopicRequest {
        envelope: cluster.envelope(),
        name: name.to_owned(),
        index_seen: None,
        if_drained: false,
    };
    cluster.call(datacenter, order_service::DELETE_TOPIC, request).await
}

#[tokio::test(start_paused = true)]
async fn trim_ends_at_the_next_id() {
    let cluster = Cluster::new().await;
    let (topic_id, ..) = create(&cluster, None, false).await.unwrap();
    for (below, expected) in [(0, Ok(1)), (1, Ok(1)), (2, Err(Code::OutOfRange))] {
        let envelope = cluster.envelope();
        let request = trunkline_wire::internal::OrderTrimPartitionRequest { envelope, topic_id, below };
        let result = cluster.call("sea", order_service::TRIM_PARTITION, request).await;
        assert_eq!(result.map(|response| response.below).map_err(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_copy_neither_updates_nor_deletes_a_newer_topic() {
    let cluster = Cluster::new().await;
    create(&cluster, None, false).await.unwrap();
    let index_seen = Some(find(&cluster, "sea", "orders", 0).await.unwrap().index);
    let (envelope, name) = (|| cluster.envelope(), || "orders".to_owned());
    let options = Some(labeled("a"));
    let update = OrderUpdateTopicRequest {
        envelope: envelope(),
        name: name(),
        options,
        update_mask: vec!["labels".to_owned()],
        index_seen,
        ..Default::default()
    };
    cluster.call("sea", order_service::UPDATE_TOPIC, update.clone()).await.unwrap();
    let updated = cluster.call("sea", order_service::UPDATE_TOPIC, update).await;
    let delete =
        OrderDeleteTopicRequest { envelope: envelope(), name: name(), index_seen, if_drained: false };
    let deleted = cluster.call("sea", order_service::DELETE_TOPIC, delete).await;
    assert_eq!([updated.unwrap_err().code(), deleted.unwrap_err().code()], [Code::Aborted; 2]);
}

#[tokio::test(start_paused = true)]
async fn topic_is_found_until_deleted() {
    let cluster = Cluster::new().await;
    let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap();
    for datacenter in DATACENTERS {
        let found = find(&cluster, datacenter, "orders", 0).await.unwrap();
        assert_eq!((found.found, found.next_id, found.topic.as_ref()), (true, 1, Some(&topic)));
        assert_eq!(find(&cluster, datacenter, "", topic.topic_id).await.unwrap().topic, Some(topic.clone()));
    }
    assert!(delete(&cluster, "mci", "orders").await.unwrap().deleted);
    assert!(!delete(&cluster, "mci", "orders").await.unwrap().deleted, "deleting a missing topic succeeds");
    assert!(!find(&cluster, "sea", "orders", 0).await.unwrap().found);
    let again = cluster.create("nyc", "orders").await.unwrap();
    assert!(again.created);
    assert_ne!(again.topic.as_ref().unwrap().topic_id, topic.topic_id);
    let deleted = find(&cluster, "sea", "", topic.topic_id).await.unwrap();
    assert_eq!((deleted.found, deleted.deleted), (false, true));
    let live = TopicId(again.topic.unwrap().topic_id);
    let forged =
        find(&cluster, "sea", "", TopicId::new(live.counter(), Bucket(live.bucket().0 ^ 4)).0).await.unwrap();
    assert_eq!((forged.found, forged.deleted), (false, false), "the counter belongs to another bucket");
    let beyond = TopicId::new(TopicId(topic.topic_id).counter() + 2, TopicId(topic.topic_id).bucket());
    let future = find(&cluster, "sea", "", beyond.0).await.unwrap();
    assert_eq!((future.found, future.deleted), (false, false), "a future ID is not reported as deleted");
}

#[tokio::test(start_paused = true)]
async fn feed_reports_updates_and_deletions() {
    let cluster = Cluster::new().await;
    let topic_id = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let envelope = cluster.envelope();
    let request = OrderUpdateTopicRequest {
        envelope,
        name: "orders".to_owned(),
        options: Some(TopicOptions {
            message_bytes_max: 7,
            default_ttl: Some(prost_types::Duration { seconds: 30, nanos: 0 }),
            compression: v1::Compression::Zstd.into(),
            ..Default::default()
        }),
        update_mask: ["message_bytes_max", "default_ttl", "compression"].map(str::to_owned).into(),
        confirm_moved_keys: false,
        index_seen: None,
    };
    let updated = cluster.call("nyc", order_service::UPDATE_TOPIC, request).await.unwrap().index;
    let deleted = delete(&cluster, "mci", "orders").await.unwrap().index;
    let cursors = vec![WatchCursor { group: cluster.group().to_u32(), seen: 0, lease: false }];
    let request = WatchChangesRequest { envelope, cursors, wait: false };
    let response = cluster.call("sea", metadata_service::WATCH_CHANGES, request).await.unwrap();
    let change = |index| MetadataChange { index, topic_id, ..Default::default() };
    let expected = [
        MetadataChange {
            message_bytes_max: 7,
            default_ttl: Some(prost_types::Duration { seconds: 30, nanos: 0 }),
            compression: v1::Compression::Zstd.into(),
            ..change(updated)
        },
        MetadataChange { topic_deleted: true, ..change(deleted) },
    ];
    assert_eq!(response.groups[0].changes, expected);
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_lease_holders() {
    let cluster = Cluster::new().await;
    cluster.create("nyc", "orders").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let (envelope, group) = (cluster.envelope(), cluster.group().to_u32());
    let poll = async |seen| {
        let cursors = vec![WatchCursor { group, seen, lease: true }];
        let request = WatchChangesRequest { envelope, cursors, wait: false };
        cluster.call("nyc", metadata_service::WATCH_CHANGES, request).await.unwrap();
    };
    let index = delete(&cluster, "nyc", "orders").await.unwrap().index;
    // A lease holder that has not acknowledged the deletion delays the write until its lease expires.
    for (seen, expected_ms) in [(index - 1, 900..1_100), (index, 0..10)] {
        poll(seen).await;
        let (started, request) = (Instant::now(), AwaitVisibleRequest { envelope, group, index });
        cluster.call("nyc", metadata_service::AWAIT_VISIBLE, request).await.unwrap();
        assert!(expected_ms.contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn list_page_respects_byte_limit() {
    let cluster = Cluster::new().await;
    let names: Vec<String> = (0..100).map(|number| cluster.topic_in_same_bucket(number)).collect();
    let mut at_least = 0;
    for name in &names {
        let request = OrderCreateTopicRequest {
            envelope: cluster.envelope(),
            name: name.clone(),
            options: Some(labeled(&"x".repeat(16_000))),
            automatic: false,
        };
        at_least = cluster.call("sea", order_service::CREATE_TOPIC, request).await.unwrap().index;
    }
    let mut listed: Vec<String> = Vec::new();
    let mut more = true;
    while more {
        let request = OrderListTopicsRequest {
            envelope: cluster.envelope(),
            group: cluster.group().to_u32(),
            prefix: String::new(),
            after: listed.last().cloned().unwrap_or_default(),
            limit: 0,
            at_least,
            confirmed: false,
        };
        let page = cluster.call("sea", order_service::LIST_TOPICS, request).await.unwrap();
        assert!(page.encoded_len() < PAGE_BYTES_MAX + 1_000 && !page.topics.is_empty());
        listed.extend(page.topics.into_iter().map(|topic| topic.name));
        more = page.more;
    }
    let mut names = names;
    names.sort();
    assert_eq!(listed, names);
}

#[tokio::test(start_paused = true)]
async fn deletion_frees_topic_capacity() {
    let cluster = Cluster::with(Options { topics_per_group_max: 2, ..Options::default() }).await;
    for number in 0..2 {
        cluster.create("nyc", &cluster.topic_in_same_bucket(number)).await.unwrap();
    }
    let error = cluster.create("nyc", &cluster.topic_in_same_bucket(2)).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert_eq!(error.message(), "the maximum number of topics is reached, which counts each partition");
    assert!(
        !cluster.create("nyc", &cluster.topic_in_same_bucket(1)).await.unwrap().created,
        "an existing topic is still returned"
    );
    delete(&cluster, "nyc", &cluster.topic_in_same_bucket(0)).await.unwrap();
    assert!(cluster.create("nyc", &cluster.topic_in_same_bucket(2)).await.unwrap().created);
}

fn partitioned(partitions: u32) -> TopicOptions {
    TopicOptions { partitions, ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn compacted_topic_grows_only_with_confirmation() {
    let cluster = Cluster::new().await;
    let options = TopicOptions { cleanup_policy: v1::CleanupPolicy::Compact.into(), ..Default::default() };
    let (_, _, created) = create(&cluster, Some(options), false).await.unwrap();
    assert!(created.retain_forever && created.has_conditional_pushes());
    let options = TopicOptions { partitions: 2, ..created };
    assert_eq!(update(&cluster, options.clone(), "partitions").await, Err(Code::FailedPrecondition));
    let request = OrderUpdateTopicRequest {
        envelope: cluster.envelope(),
        name: "orders".to_owned(),
        options: Some(options),
        update_mask: vec!["partitions".to_owned()],
        confirm_moved_keys: true,
        index_seen: None,
    };
    cluster.call("nyc", order_service::UPDATE_TOPIC, request).await.unwrap();
}

/// Returns the resulting option `partitions`.
async fn update(cluster: &Cluster, options: TopicOptions, mask: &str) -> Result<u32, Code> {
    let (envelope, options) = (cluster.envelope(), Some(options));
    let update_mask = vec![mask.to_owned()];
    let request = OrderUpdateTopicRequest {
        envelope,
        name: "orders".to_owned(),
        options,
        update_mask,
        confirm_moved_keys: false,
        index_seen: None,
    };
    let response = cluster.call("nyc", order_service::UPDATE_TOPIC, request).await;
    Ok(response.map_err(|error| error.code())?.topic.unwrap().options.unwrap().partitions)
}

#[tokio::test(start_paused = true)]
async fn only_growth_sets_partitions_added() {
    let cluster = Cluster::new().await;
    let forged = TopicOptions { partitions_added: true, ..partitioned(2) };
    assert!(!create(&cluster, Some(forged), false).await.unwrap().2.partitions_added);
    assert_eq!(update(&cluster, partitioned(3), "partitions").await, Ok(3));
    let (_, created, options) = create(&cluster, Some(partitioned(3)), false).await.unwrap();
    assert!(!created && options.partitions_added);
}

#[tokio::test(start_paused = true)]
async fn partitions_are_added_and_deleted_with_their_topic() {
    let cluster = Cluster::new().await;
    let (topic_id, _, options) = create(&cluster, Some(partitioned(1)), false).await.unwrap();
    assert_eq!(create(&cluster, None, false).await.unwrap(), (topic_id, false, options));
    let last = cluster.map.partition_layout().partition_id(TopicId(topic_id), Partition::new(2).unwrap());
    let envelope = cluster.envelope();
    let state = async || {
        let request = OrderFindTopicRequest {
            envelope,
            topic_id: last.0,
            confirmed: true,
            with_partitions: true,
            ..Default::default()
        };
        let found = cluster.call("sea", order_service::FIND_TOPIC, request).await.unwrap();
        (found.partitions.len(), found.deleted)
    };
    assert_eq!(state().await, (0, false), "a future partition is not deleted");
    let lost = || TopicOptions { partitions_lost_below: [(2, 9)].into(), ..Default::default() };
    assert_eq!(update(&cluster, lost(), "partitions_lost_below.2").await, Err(Code::InvalidArgument));

    assert_eq!(update(&cluster, partitioned(3), "partitions").await, Ok(3));
    assert_eq!(update(&cluster, partitioned(2), "partitions").await, Err(Code::InvalidArgument));
    assert_eq!(update(&cluster, lost(), "partitions_lost_below.2").await, Ok(3));
    assert_eq!(state().await, (3, false));
    let row = find(&cluster, "sea", "", last.0).await.unwrap().topic.unwrap();
    assert_eq!((row.name.as_str(), row.options.unwrap().declared_lost_below), ("orders", 9));

    delete(&cluster, "mci", "orders").await.unwrap();
    assert_eq!(state().await, (0, true));
    let cursors = vec![WatchCursor { group: cluster.group().to_u32(), seen: 0, lease: false }];
    let request = WatchChangesRequest { envelope, cursors, wait: false };
    let response = cluster.call("sea", metadata_service::WATCH_CHANGES, request).await.unwrap();
    let changes = response.groups[0].changes.iter().map(|change| (change.topic_id, change.partitions));
    assert_eq!(changes.collect::<Vec<_>>(), [(topic_id, 3), (topic_id, 3), (topic_id, 0)]);
}

#[tokio::test(start_paused = true)]
async fn each_partition_counts_toward_the_limit_of_topics() {
    let cluster = Cluster::with(Options { topics_per_group_max: 3, ..Options::default() }).await;
    let error = create(&cluster, Some(partitioned(4)), false).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(create(&cluster, Some(partitioned(2)), false).await.unwrap().1, "nothing was created before");
    assert_eq!(update(&cluster, partitioned(4), "partitions").await, Err(Code::ResourceExhausted));
    for _retry in 0..2 {
        assert_eq!(update(&cluster, partitioned(3), "partitions").await, Ok(3));
    }
}

#[tokio::test(start_paused = true)]
async fn topic_calls_fail_without_quorum() {
    let cluster = Cluster::new().await;
    cluster.create("nyc", "orders").await.unwrap();
    cluster.consensus.set_leader(cluster.group(), None);
    let error = cluster.create("nyc", &cluster.topic_in_same_bucket(1)).await.unwrap_err();
    assert_eq!((error.code(), is_not_stored(&error)), (Code::Unavailable, true));
    let unconfirmed = cluster.create("nyc", "orders").await.unwrap_err();
    assert_eq!(unconfirmed.code(), Code::Unavailable, "the topic may have been deleted elsewhere");
    assert_eq!(find(&cluster, "nyc", "orders", 0).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(delete(&cluster, "nyc", "orders").await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn invalid_topic_requests_are_rejected() {
    let cluster = Cluster::new().await;
    let error = cluster.create("nyc", "a/b").await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    let large = TopicOptions { message_bytes_max: 100_000_001, ..Default::default() };
    let error = create(&cluster, Some(large), false).await.unwrap_err();
    assert_eq!(error.message(), "options.message_bytes_max is 100000001, at most 100000000 is allowed");
    let mut envelope = cluster.peer.ctx.envelope();
    envelope.cluster += 1;
    let request = OrderDeleteTopicRequest {
        envelope: Some(envelope),
        name: "orders".to_owned(),
        index_seen: None,
        if_drained: false,
    };
    let error = cluster.call("nyc", order_service::DELETE_TOPIC, request).await.unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some(reason::STALE));
}
