//! Tests of the quotas on the number and the retention of the topics with a prefix. They apply without authentication.

use prost_types::FieldMask;
use trunkline_api::v1::{CreateTopicRequest, DeleteTopicRequest, UpdateTopicRequest};

use super::streaming::{end, request};
use super::*;

const MIB: u64 = 1 << 20;

/// Starts a cluster, and returns it with a client that is not authenticated.
async fn start() -> (Cluster, Session) {
    let cluster = Cluster::start().await;
    let session = Session { network: cluster.client.clone(), peer: cluster.peer() };
    (cluster, session)
}

fn set_quotas(cluster: &Cluster, quotas: &[(&str, PrefixQuota)]) {
    let prefix_quotas =
        quotas.iter().map(|(prefix, quota)| (prefix.parse().expect("a prefix"), *quota)).collect();
    cluster.set_policy(&AccessPolicy { prefix_quotas, ..AccessPolicy::default() });
}

fn topics_quota(limit: u64) -> PrefixQuota {
    PrefixQuota { topics: Some(limit), ..PrefixQuota::default() }
}

fn retention_quota(seconds: u64, bytes: u64) -> PrefixQuota {
    PrefixQuota {
        retention_age: Some(Duration::from_secs(seconds)),
        retention_bytes: Some(bytes),
        ..PrefixQuota::default()
    }
}

/// Returns options with this retention. 0 leaves an option unset.
fn retention(seconds: i64, retention_bytes: u64) -> TopicOptions {
    let retention_age = (seconds > 0).then_some(prost_types::Duration { seconds, nanos: 0 });
    TopicOptions { retention_age, retention_bytes, ..TopicOptions::default() }
}

async fn create(session: &Session, topic: &str, options: TopicOptions) -> Result<TopicOptions, Status> {
    let request = CreateTopicRequest { topic: topic.to_owned(), options: Some(options) };
    let response = session.call(topic_service::CREATE_TOPIC, request).await?;
    Ok(response.topic.and_then(|topic| topic.options).expect("options"))
}

async fn update(session: &Session, options: TopicOptions, mask: &[&str]) -> Result<TopicOptions, Status> {
    let update_mask = Some(FieldMask { paths: mask.iter().map(|&path| path.to_owned()).collect() });
    let request = UpdateTopicRequest {
        topic: "a.1".to_owned(),
        options: Some(options),
        update_mask,
        confirm_moved_keys: false,
    };
    let response = session.call(topic_service::UPDATE_TOPIC, request).await?;
    Ok(response.topic.and_then(|topic| topic.options).expect("options"))
}

fn assert_exceeded(error: Option<Status>, expected: &str) {
    let error = error.expect("over the quota");
    assert_eq!(reason_of(&error).as_deref(), Some(reason::QUOTA_EXCEEDED), "{error:?}");
    assert_eq!((retry_after(&error), is_not_stored(&error)), (Some(Duration::from_secs(60)), true));
    assert!(error.message().contains(expected), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn topic_count_limits_every_way_to_create() {
    let (cluster, session) = start().await;
    set_quotas(&cluster, &[("a.", topics_quota(2)), ("a.x", topics_quota(5))]);
    create(&session, "a.1", retention(0, 0)).await.expect("the first");
    session.push("a.2", &[1]).await.expect("the second");
    let expected = "prefix \"a.\" has reached its quota of 2 topics";
    assert_exceeded(create(&session, "a.x", retention(0, 0)).await.err(), expected);
    assert_exceeded(session.push("a.3", &[1]).await.err(), expected);
    let mut stream = session.open().await;
    stream.0.send(&request("a.3", AckLevel::Local, &[1])).await.expect("sent");
    let ended = end(&mut stream).await.1.err();
    assert_eq!(ended.as_ref().and_then(|error| metadata_of(error, "accepted")).as_deref(), Some("0"));
    assert_exceeded(ended, expected);
    assert_eq!((cluster.topics.created(), cluster.quota_rejections()), (2, 3));

    create(&session, "a.1", retention(0, 0)).await.expect("it exists");
    create(&session, "b.1", retention(0, 0)).await.expect("no quota matches");
    session
        .call(topic_service::DELETE_TOPIC, DeleteTopicRequest { topic: "a.1".to_owned(), if_drained: false })
        .await
        .expect("deleted");
    create(&session, "a.3", retention(0, 0)).await.expect("there is room again");
}

#[tokio::test(start_paused = true)]
async fn concurrent_creations_stay_within_the_count() {
    let (cluster, session) = start().await;
    set_quotas(&cluster, &[("a.", topics_quota(3)), ("b.", topics_quota(1))]);
    let names: Vec<_> = (0..20).map(|number| format!("a.{number}")).collect();
    join_all(names.iter().map(|name| create(&session, name, retention(0, 0)))).await;
    assert_eq!(cluster.topics.created(), 3);
    let repeated = join_all((0..3).map(|_| create(&session, "b.1", retention(0, 0)))).await;
    assert!(repeated.iter().all(Result::is_ok), "{repeated:?}");
}

#[tokio::test(start_paused = true)]
async fn retention_quota_rejects_a_topic_that_is_only_compacted() {
    let (cluster, session) = start().await;
    set_quotas(&cluster, &[("a.", retention_quota(60, 8 * MIB))]);
    let with =
        |policy: CleanupPolicy| TopicOptions { cleanup_policy: policy.into(), ..TopicOptions::default() };
    let expected = "options.cleanup_policy is COMPACT";
    assert_exceeded(create(&session, "a.1", with(CleanupPolicy::Compact)).await.err(), expected);
    create(&session, "a.1", with(CleanupPolicy::CompactAndDelete)).await.expect("its messages expire");
    assert_exceeded(
        update(&session, with(CleanupPolicy::Compact), &["cleanup_policy"]).await.err(),
        expected,
    );
}

#[tokio::test(start_paused = true)]
async fn new_topics_get_the_lowest_retention_quota() {
    let (cluster, session) = start().await;
    set_quotas(&cluster, &[("", retention_quota(60, 8 * MIB)), ("a.", retention_quota(90, 2 * MIB))]);
    session.push("a.automatic", &[1]).await.expect("created");
    for topic in ["a.1", "a.1", "a.automatic"] {
        assert_eq!(
            create(&session, topic, retention(0, 0)).await.expect("idempotent"),
            retention(60, 2 * MIB)
        );
    }
    assert_eq!(
        create(&session, "a.1", retention(30, 0)).await.expect_err("other options").code(),
        Code::AlreadyExists
    );
    assert_eq!(create(&session, "a.2", retention(30, MIB)).await.expect("lower"), retention(30, MIB));
    let retain = |seconds| TopicOptions {
        retain_until_acknowledged: retention(seconds, 0).retention_age,
        ..retention(30, 0)
    };
    for (options, expected) in [
        (
            TopicOptions { retain_forever: true, ..TopicOptions::default() },
            "options.retain_forever is set, but the quota of prefix \"\" allows a retention of at most 60 s",
        ),
        (retention(61, 0), "options.retention_age is 61 s, but the quota of prefix \"\" allows at most 60 s"),
        (
            retention(0, 3 * MIB),
            "options.retention_bytes is 3145728, but the quota of prefix \"a.\" allows at most 2097152",
        ),
        (retain(61), "options.retain_until_acknowledged is 61 s"),
        (retain(40), "options.retain_until_acknowledged cannot be set"),
    ] {
        assert_exceeded(create(&session, "a.3", options).await.err(), expected);
    }
    let yielding = |seconds| TopicOptions { retain_within_limits: true, ..retain(seconds) };
    let created = create(&session, "a.3", yielding(600)).await.expect("lowered");
    assert_eq!(created, TopicOptions { retention_bytes: 2 * MIB, ..yielding(60) });
}

#[tokio::test(start_paused = true)]
async fn quota_applies_only_to_changed_options_of_an_older_topic() {
    let (cluster, session) = start().await;
    let old = create(&session, "a.1", retention(600, 0)).await.expect("no quota yet");
    set_quotas(&cluster, &[("a.", retention_quota(60, 2 * MIB))]);
    assert_eq!(create(&session, "a.1", old.clone()).await.expect("idempotent"), old);
    let labeled = TopicOptions { labels: [("team".to_owned(), "a".to_owned())].into(), ..old };
    for mask in [&["labels"][..], &[]] {
        assert_eq!(update(&session, labeled.clone(), mask).await.expect("unrelated"), labeled);
    }
    for mask in [&["retention_age"][..], &[]] {
        assert_exceeded(
            update(&session, retention(601, 0), mask).await.err(),
            "options.retention_age is 601 s",
        );
    }
    let both = ["retention_age", "retention_bytes"];
    assert_eq!(update(&session, labeled.clone(), &both).await.expect("the same values"), labeled);
    update(&session, retention(0, MIB), &[]).await.expect("within the quota");
    let reset = update(&session, retention(0, 0), &both).await.expect("unset");
    assert_eq!(reset, TopicOptions { labels: labeled.labels, ..retention(60, 2 * MIB) });
}

fn partitioned(partitions: u32, retention_bytes: u64) -> TopicOptions {
    TopicOptions { partitions, retention_bytes, ..TopicOptions::default() }
}

#[tokio::test(start_paused = true)]
async fn each_partition_counts_as_a_topic() {
    let (cluster, session) = start().await;
    set_quotas(&cluster, &[("a.", topics_quota(5))]);
    assert_exceeded(create(&session, "a.1", partitioned(6, 0)).await.err(), "cannot have 6 partitions");
    create(&session, "a.1", partitioned(2, 0)).await.expect("2 of 5");
    create(&session, "a.2", partitioned(2, 0)).await.expect("4 of 5");
    for mask in [&["partitions"][..], &[]] {
        assert_exceeded(update(&session, partitioned(4, 0), mask).await.err(), "other topics use 2");
    }
    assert_eq!(update(&session, partitioned(3, 0), &["partitions"]).await.expect("5 of 5").partitions, 3);
    assert_exceeded(session.push("a.3", &[1]).await.err(), "has reached its quota of 5 topics");
    set_quotas(&cluster, &[("a.", topics_quota(1))]);
    update(&session, partitioned(3, 0), &["partitions"]).await.expect("a retry adds nothing");
    let other = create(&session, "a.1", partitioned(1, 0)).await.expect_err("it has 3");
    assert!(other.message().contains("its option partitions differs"), "{other:?}");
}

#[tokio::test(start_paused = true)]
async fn partitions_share_the_retention_bytes() {
    let (cluster, session) = start().await;
    create(&session, "a.1", partitioned(1, 0)).await.expect("no quota yet");
    set_quotas(&cluster, &[("a.", PrefixQuota { retention_bytes: Some(8 * MIB), ..PrefixQuota::default() })]);
    assert_eq!(create(&session, "a.2", partitioned(4, 0)).await.expect("shared"), partitioned(4, 2 * MIB));
    for options in [partitioned(4, 3 * MIB), partitioned(9, 0)] {
        assert_exceeded(create(&session, "a.3", options).await.err(), "allows 8388608 for all of them");
    }
    let grown = |partitions, bytes| TopicOptions { partitions_added: true, ..partitioned(partitions, bytes) };
    let (grow, both) = (&["partitions"][..], &["partitions", "retention_bytes"][..]);
    assert_exceeded(update(&session, partitioned(2, 0), grow).await.err(), "or 4194304 for each");
    assert_eq!(update(&session, partitioned(2, 0), both).await.expect("shared"), grown(2, 4 * MIB));
    assert_exceeded(update(&session, partitioned(3, MIB), grow).await.err(), "each of 3 partitions");
    assert_exceeded(update(&session, partitioned(0, 5 * MIB), &["retention_bytes"]).await.err(), "each of 2");
    assert_eq!(update(&session, partitioned(0, MIB), &[]).await.expect("lower"), grown(2, MIB));
    assert_eq!(update(&session, partitioned(8, 0), grow).await.expect("it fits"), grown(8, MIB));
}

#[tokio::test(start_paused = true)]
async fn topic_that_keeps_everything_gets_no_default_size() {
    let (cluster, session) = start().await;
    set_quotas(&cluster, &[("a.", PrefixQuota { retention_bytes: Some(8 * MIB), ..PrefixQuota::default() })]);
    let forever = |bytes| TopicOptions { retain_forever: true, ..retention(0, bytes) };
    let expected = "options.retain_forever is set without retention_bytes";
    assert_exceeded(create(&session, "a.1", forever(0)).await.err(), expected);
    create(&session, "a.1", forever(MIB)).await.expect("it has a size limit");
    let mask = ["retention_age", "retention_bytes"];
    assert_exceeded(update(&session, forever(0), &mask).await.err(), expected);
}
