//! Tests of `TopicService` and the topic cache.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_api::status::{is_not_stored, reason, reason_of};
use trunkline_api::v1::{
    AckLevel, CreateTopicRequest, DeleteTopicRequest, GetTopicRequest, ListTopicsRequest, TopicOptions,
    TopicRestore, topic_service,
};
use trunkline_rpc::CallOptions;
use trunkline_testkit::network::Side;
use trunkline_types::{Receipt, TopicId};
use trunkline_wire::internal::MetadataChange;

use super::{Cluster, single_result};

fn call_options() -> CallOptions {
    CallOptions::until(Instant::now() + Duration::from_secs(10))
}

#[tokio::test(start_paused = true)]
async fn listing_pages_through_all_groups() {
    let cluster = Cluster::start().await;
    for n in 0..25 {
        let request = CreateTopicRequest { topic: format!("t{n:02}"), options: None };
        let created =
            cluster.client.call(&cluster.peer(), topic_service::CREATE_TOPIC, &request, call_options()).await;
        assert_eq!(created.expect("created").topic.expect("a topic").name, format!("t{n:02}"));
    }
    let mut request = ListTopicsRequest { prefix: "t".to_owned(), page_size: 7, ..Default::default() };
    let mut names = Vec::new();
    loop {
        let page =
            cluster.client.call(&cluster.peer(), topic_service::LIST_TOPICS, &request, call_options()).await;
        let page = page.expect("a page");
        assert!(page.topics.len() <= 7);
        names.extend(page.topics.into_iter().map(|topic| topic.name));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!(names, (0..25).map(|n| format!("t{n:02}")).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn get_returns_watermark_until_deletion() {
    let cluster = Cluster::start().await;
    cluster.topics.push("orders", 41);
    let get = GetTopicRequest { topic: "orders".to_owned() };
    let response = cluster.client.call(&cluster.peer(), topic_service::GET_TOPIC, &get, call_options()).await;
    assert_eq!(response.expect("found").watermark, 41);
    for existed in [true, false] {
        let delete = DeleteTopicRequest { topic: "orders".to_owned() };
        let deleted =
            cluster.client.call(&cluster.peer(), topic_service::DELETE_TOPIC, &delete, call_options()).await;
        assert_eq!(deleted.expect("deleting is idempotent").deleted, existed);
    }
    let response = cluster.client.call(&cluster.peer(), topic_service::GET_TOPIC, &get, call_options()).await;
    assert_eq!(response.expect_err("gone").code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn partitioned_creation_fails_before_deadline() {
    let cluster = Cluster::start().await;
    cluster.topics.lose_quorum();
    cluster.network.cut(&Side::datacenter("nyc"), &Side::Others);
    let create = async |within: Duration| {
        let request = CreateTopicRequest { topic: "new".to_owned(), options: None };
        let started = Instant::now();
        let options = CallOptions::until(started + within);
        let response =
            cluster.client.call(&cluster.peer(), topic_service::CREATE_TOPIC, &request, options).await;
        assert!(started.elapsed() < within, "{:?}", started.elapsed());
        let error = response.expect_err("no quorum, no topic");
        assert_eq!(error.code(), Code::Unavailable);
        (reason_of(&error).expect("a reason"), error.message().to_owned())
    };
    let expected = (reason::NO_QUORUM.to_owned(), "there is no quorum".to_owned());
    for within in [Duration::from_secs(10), Duration::from_secs(1)] {
        assert_eq!(create(within).await, expected, "within {within:?}");
    }
    // The only reachable voter hangs too. The error must not name individual voters.
    cluster.voters.iter().for_each(|voter| voter.process.pause());
    let (reason_code, message) = create(Duration::from_secs(10)).await;
    assert_eq!(reason_code, reason::UNREACHABLE);
    assert!(message.starts_with("no voter of ") && message.ends_with(" answers"), "{message}");
    let push = cluster.push("new", AckLevel::Local, Duration::from_secs(10)).await.expect_err("no topic");
    assert!(push.code() == Code::Unavailable && is_not_stored(&push), "{push:?}");
}

#[tokio::test(start_paused = true)]
async fn cache_is_refreshed_only_after_missed_changes() {
    let cluster = Cluster::start().await;
    let lookups = async || {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let before = cluster.topics.lookups();
        for n in 0..50 {
            cluster.push(&format!("t{n}"), AckLevel::Local, Duration::from_secs(1)).await.expect("pushed");
        }
        cluster.topics.lookups() - before
    };
    assert_eq!([lookups().await, lookups().await], [50, 0]);
    cluster.topics.install_snapshot(200);
    assert_eq!([lookups().await, lookups().await], [50, 0]);
}

#[tokio::test(start_paused = true)]
async fn push_follows_reported_changes() {
    let cluster = Cluster::start().await;
    let push = async || {
        let response =
            cluster.push("orders", AckLevel::Unspecified, Duration::from_secs(5)).await.expect("pushed");
        let result = single_result(&response).0;
        (Receipt::from_text(&result.receipt).expect("a receipt").topic, result.reached())
    };
    let report = async |topic: TopicId, change: MetadataChange| {
        cluster.topics.report(topic, change);
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let (old, level) = push().await;
    assert_eq!(level, AckLevel::Local);
    let default_ack_level = AckLevel::Ordered.into();
    report(old, MetadataChange { index: 1, default_ack_level, ..Default::default() }).await;
    assert_eq!(push().await, (old, AckLevel::Ordered));
    // The stores have not applied the deletion: they still resolve the name and accept records.
    cluster.ranked("orders").into_iter().for_each(|store| store.add_topic("orders", old));
    cluster.topics.delete_unreported("orders");
    report(old, MetadataChange { index: 2, topic_deleted: true, ..Default::default() }).await;
    let pushed = push().await;
    assert_ne!(pushed.0, old);
    assert_eq!(pushed, (cluster.topics.create("orders"), AckLevel::Local));
}

#[tokio::test(start_paused = true)]
async fn missed_deletion_is_not_served_from_the_cache() {
    let cluster = Cluster::with(crate::Options { auto_create_topics: false, ..Default::default() }).await;
    let push = async || cluster.push("orders", AckLevel::Local, Duration::from_secs(5)).await;
    let topic = cluster.topics.create("orders");
    push().await.expect("pushed");
    // The deletion reaches the voter in a snapshot, so the change feed does not name it. The stores are behind.
    cluster.ranked("orders").into_iter().for_each(|store| store.add_topic("orders", topic));
    cluster.topics.delete_unreported("orders");
    cluster.topics.install_snapshot(200);
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(push().await.expect_err("the topic is deleted").code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn slow_voter_does_not_revive_a_deleted_topic() {
    let cluster = Cluster::with(crate::Options { auto_create_topics: false, ..Default::default() }).await;
    let topic = cluster.topics.create("orders");
    cluster.ranked("orders").into_iter().for_each(|store| store.add_topic("orders", topic));
    cluster.topics.delete_unreported("orders");
    cluster.topics.install_snapshot(200);
    tokio::time::sleep(Duration::from_millis(5)).await;
    // The stores, which are behind, respond before the voter.
    cluster.voters.iter().for_each(|voter| voter.process.pause());
    let resume = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.voters.iter().for_each(|voter| voter.process.resume());
    };
    let (pushed, ()) = tokio::join!(cluster.push("orders", AckLevel::Local, Duration::from_secs(5)), resume);
    assert_eq!(pushed.expect_err("the topic is deleted").code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn paused_voter_does_not_block_a_known_topic() {
    let cluster = Cluster::start().await;
    let topic = cluster.topics.create("orders");
    cluster.ranked("orders").into_iter().for_each(|store| store.add_topic("orders", topic));
    cluster.topics.install_snapshot(200);
    tokio::time::sleep(Duration::from_millis(5)).await;
    cluster.voters.iter().for_each(|voter| voter.process.pause());
    let pushed = cluster.push("orders", AckLevel::Local, Duration::from_millis(450)).await;
    assert_eq!(single_result(&pushed.expect("pushed")).0.reached(), AckLevel::Local);
}

#[tokio::test(start_paused = true)]
async fn incomplete_topic_rejects_pushes() {
    let restored = |complete| {
        let restore = TopicRestore { first_id: 1, complete, ..TopicRestore::default() };
        TopicOptions { restore: Some(restore), ..TopicOptions::default() }
    };
    for auto_create_topics in [true, false] {
        let cluster = Cluster::with(crate::Options { auto_create_topics, ..Default::default() }).await;
        cluster.topics.create("orders");
        cluster.topics.set_options(restored(false));
        let create = CreateTopicRequest { topic: "orders".to_owned(), options: None };
        let created =
            cluster.client.call(&cluster.peer(), topic_service::CREATE_TOPIC, &create, call_options()).await;
        let pushed = cluster.push("orders", AckLevel::Local, Duration::from_secs(5)).await;
        for error in [created.expect_err("hidden"), pushed.expect_err("hidden")] {
            assert_eq!(reason_of(&error).as_deref(), Some(reason::TOPIC_RESTORING));
            assert!(error.code() == Code::Unavailable && is_not_stored(&error), "{error:?}");
        }
        let get = GetTopicRequest { topic: "orders".to_owned() };
        let found =
            cluster.client.call(&cluster.peer(), topic_service::GET_TOPIC, &get, call_options()).await;
        assert!(found.expect("found").topic.expect("a topic").is_restoring());
        cluster.topics.set_options(restored(true));
        let pushed = cluster.push("orders", AckLevel::Local, Duration::from_secs(5)).await;
        assert_eq!(pushed.expect("the restore is complete").results[0].error, None);
    }
}
