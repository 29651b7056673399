use trunkline_api::v1::{RestoredGaps, RestoredPartition, SavedProducer, SequenceRange, Topic, TopicRestore};
use trunkline_types::{BACKUP_STATUS_TOPIC, ProducerId};
use trunkline_wire::internal::{
    OrderBeginRestoreRequest, OrderFindTopicRequest, OrderFinishRestoreRequest, OrderListProducersRequest,
    OrderRestoreProducersRequest,
};

use super::store::{ScriptedStore, log_report};
use super::*;

/// Returns a restore of the IDs 5 to `last_id` of the topic with counter 900.
fn source(last_id: u64) -> TopicRestore {
    TopicRestore {
        restore_id: 1,
        source_topic_id: 900 << 16,
        first_id: 5,
        last_id,
        ..TopicRestore::default()
    }
}

async fn begin(cluster: &Cluster, restore: TopicRestore) -> Result<Topic, Status> {
    begin_with(cluster, TopicOptions { restore: Some(restore), ..TopicOptions::default() }).await
}

async fn begin_with(cluster: &Cluster, options: TopicOptions) -> Result<Topic, Status> {
    let request = OrderBeginRestoreRequest {
        envelope: cluster.envelope(),
        name: "orders".to_owned(),
        options: Some(options),
    };
    Ok(cluster.call("sea", order_service::BEGIN_RESTORE, request).await?.topic.unwrap())
}

async fn finish(cluster: &Cluster, topic_id: u64) -> Result<Topic, Status> {
    let request = OrderFinishRestoreRequest { envelope: cluster.envelope(), topic_id };
    Ok(cluster.call("mci", order_service::FINISH_RESTORE, request).await?.topic.unwrap())
}

async fn create(cluster: &Cluster, name: &str, options: TopicOptions) -> Result<Topic, Status> {
    let (envelope, options) = (cluster.envelope(), Some(options));
    let request = OrderCreateTopicRequest { envelope, name: name.to_owned(), options, automatic: false };
    Ok(cluster.call("nyc", order_service::CREATE_TOPIC, request).await?.topic.unwrap())
}

async fn replace_options(cluster: &Cluster) -> Result<Topic, Status> {
    let envelope = cluster.envelope();
    let request = OrderUpdateTopicRequest { envelope, name: "orders".to_owned(), ..Default::default() };
    Ok(cluster.call("nyc", order_service::UPDATE_TOPIC, request).await?.topic.unwrap())
}

#[tokio::test(start_paused = true)]
async fn restored_counter_exceeds_source() {
    let cluster = Cluster::new().await;
    let restore = TopicRestore { source_cluster_id: cluster.map.cluster.0, ..source(9) };
    let topic = begin(&cluster, restore).await.unwrap();
    assert_eq!(TopicId(topic.topic_id).counter(), 901);
    assert_eq!(begin(&cluster, restore).await.unwrap(), topic, "the restore resumes");
    for (other, code) in [
        (TopicRestore { restore_id: 2, ..restore }, Code::AlreadyExists),
        (TopicRestore { first_id: 0, ..restore }, Code::InvalidArgument),
        (TopicRestore { last_id: 3, ..restore }, Code::InvalidArgument),
        (TopicRestore { last_id: u64::MAX, ..restore }, Code::InvalidArgument),
        (TopicRestore { source_topic_id: u64::MAX, ..restore }, Code::InvalidArgument),
    ] {
        assert_eq!(begin(&cluster, other).await.unwrap_err().code(), code, "{other:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn finish_needs_all_messages() {
    let cluster = Cluster::new().await;
    let topic_id = begin(&cluster, TopicRestore { complete: true, ..source(6) }).await.unwrap().topic_id;
    assert_eq!(finish(&cluster, topic_id).await.unwrap_err().code(), Code::FailedPrecondition);
    let mut nyc = ScriptedStore::open(&cluster, "nyc", "nyc", 0).await;
    let mut sea = ScriptedStore::open(&cluster, "sea", "sea", 0).await;
    let run = Run {
        topic_id,
        count: 2,
        producer_id: ProducerId::RESTORE.0.to_vec().into(),
        producer_sequence: 5,
        ..Run::default()
    };
    let report = LogReport { runs: vec![run], ..log_report(nyc.log(&cluster), 1, &[(topic_id, 2)]) };
    nyc.report(true, vec![report.clone()]).await;
    sea.report(true, vec![report]).await;
    assert_eq!(nyc.ordered(2).await[&topic_id], [5, 6]);
    let finished = finish(&cluster, topic_id).await.unwrap();
    assert_eq!(finished.restore(), Some(&TopicRestore { complete: true, ..source(6) }));
    assert_eq!(finish(&cluster, topic_id).await.unwrap(), finished);
}

/// Returns a restore whose partition 0 is empty, and whose partition 1 has the IDs 8 to `last_id`.
fn partitioned(partitions: u32, last_id: u64) -> TopicOptions {
    let restored_partitions = vec![RestoredPartition { first_id: 8, last_id, gaps: None }];
    TopicOptions { partitions, restore: Some(source(4)), restored_partitions, ..TopicOptions::default() }
}

#[tokio::test(start_paused = true)]
async fn finish_needs_the_messages_of_every_partition() {
    let cluster = Cluster::new().await;
    let topic = begin_with(&cluster, partitioned(2, 9)).await.unwrap();
    assert_eq!(begin_with(&cluster, partitioned(2, 9)).await.unwrap(), topic, "the restore resumes");
    for (other, code) in [
        (partitioned(2, 10), Code::AlreadyExists),
        (partitioned(2, 6), Code::InvalidArgument),
        (partitioned(3, 9), Code::InvalidArgument),
    ] {
        assert_eq!(begin_with(&cluster, other).await.unwrap_err().code(), code);
    }
    let error = finish(&cluster, topic.topic_id).await.unwrap_err();
    assert!(error.message().contains("is 1:8, but the restore ends at ID 1:9"), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn only_a_restore_sets_the_restored_partitions() {
    let cluster = Cluster::new().await;
    let topic_id = begin_with(&cluster, partitioned(2, 7)).await.unwrap().topic_id;
    let finished = finish(&cluster, topic_id).await.unwrap();
    assert_eq!(replace_options(&cluster).await.unwrap(), finished);
    assert_eq!(create(&cluster, "orders", partitioned(2, 99)).await.unwrap(), finished);
    let other = create(&cluster, "other", partitioned(2, 99)).await.unwrap();
    assert!(other.options.unwrap().restored_partitions.is_empty());
}

#[tokio::test(start_paused = true)]
async fn restored_gaps_count_as_removed_tombstones() {
    for partitions_added in [false, true] {
        let cluster = Cluster::new().await;
        let restore = TopicRestore { gaps: Some(RestoredGaps { below: 8, messages: 2 }), ..source(9) };
        let options = TopicOptions { partitions_added, restore: Some(restore), ..partitioned(2, 9) };
        let topic = begin_with(&cluster, options).await.unwrap();
        assert_eq!(topic.options.unwrap().partitions_added, partitions_added);
        let request = OrderFindTopicRequest {
            envelope: cluster.envelope(),
            topic_id: topic.topic_id,
            confirmed: true,
            ..Default::default()
        };
        let found = cluster.call("sea", order_service::FIND_TOPIC, request).await.unwrap();
        assert_eq!(found.compaction.unwrap().tombstones_below, 8);
    }
}

#[tokio::test(start_paused = true)]
async fn create_topic_accepts_restored_topic() {
    let cluster = Cluster::new().await;
    let topic_id = begin(&cluster, source(4)).await.unwrap().topic_id;
    let error = replace_options(&cluster).await.unwrap_err();
    assert_eq!(reason_of(&error).as_deref(), Some(reason::TOPIC_RESTORING));
    let finished = finish(&cluster, topic_id).await.unwrap();
    assert_eq!(create(&cluster, "orders", TopicOptions::default()).await.unwrap(), finished);
    assert_eq!(replace_options(&cluster).await.unwrap(), finished, "an update keeps `restore`");
    let forged = TopicOptions { restore: Some(source(4)), ..TopicOptions::default() };
    assert_eq!(create(&cluster, "other", forged).await.unwrap().restore(), None);
}

#[tokio::test(start_paused = true)]
async fn restored_producers_are_listed() {
    let cluster = Cluster::new().await;
    let (topic_id, envelope) = (begin(&cluster, source(4)).await.unwrap().topic_id, cluster.envelope());
    let saved = |id, from, to| SavedProducer {
        producer_id: vec![id; 16].into(),
        sequences: vec![SequenceRange { from, to }],
    };
    let restore = async |producers| {
        let request = OrderRestoreProducersRequest { envelope, topic_id, producers };
        cluster
            .call("nyc", order_service::RESTORE_PRODUCERS, request)
            .await
            .map(drop)
            .map_err(|error| error.code())
    };
    assert_eq!(restore(vec![saved(1, 1, 4), saved(2, 7, 8), saved(1, 3, 6)]).await, Ok(()));
    assert_eq!(restore(vec![saved(3, 0, 4)]).await, Err(Code::InvalidArgument));
    finish(&cluster, topic_id).await.unwrap();
    assert_eq!(restore(vec![saved(3, 1, 4)]).await, Err(Code::FailedPrecondition));
    for (after_number, expected) in [(0, vec![saved(1, 1, 6), saved(2, 7, 8)]), (1, vec![saved(2, 7, 8)])] {
        let request = OrderListProducersRequest { envelope, topic_id, after_number };
        let page = cluster.call("sea", order_service::LIST_PRODUCERS, request).await.unwrap();
        assert_eq!((page.producers, page.last_number, page.more), (expected, 2, false));
    }
}

#[tokio::test(start_paused = true)]
async fn backup_gauges_follow_status_topic() {
    let cluster = Cluster::new().await;
    let gauges = || {
        ["number", "age_max_seconds", "age_seconds"]
            .map(|name| cluster.metric("nyc", &format!("message_id_backup_{name}")))
    };
    assert!(gauges().iter().all(|value| *value < 1.0));
    let started_ms = cluster.peer.ctx.process.wall_clock_ms() - 90_000;
    let labels = [("number", 7), ("age-max-ms", 60_000), ("started-ms", started_ms)];
    let labels = labels.map(|(name, value)| (name.to_owned(), value.to_string())).into();
    create(&cluster, BACKUP_STATUS_TOPIC, TopicOptions { labels, ..TopicOptions::default() }).await.unwrap();
    until("the gauges to show the backup", || gauges()[..2] == [7.0, 60.0]).await;
    assert!((90.0..100.0).contains(&gauges()[2]), "{:?}", gauges());
}

#[tokio::test(start_paused = true)]
async fn names_of_kafkas_internal_topics_are_refused() {
    let cluster = Cluster::new().await;
    let error = create(&cluster, "__consumer_offsets", TopicOptions::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    create(&cluster, "__debezium-heartbeat.db", TopicOptions::default()).await.unwrap();
}
