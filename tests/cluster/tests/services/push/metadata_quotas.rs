//! Tests of the rate quota on calls that read or change topics.

use prost_types::FieldMask;
use trunkline_api::v1::{DeleteTopicRequest, UpdateTopicRequest};

use super::streaming::{error, request, results};
use super::*;

/// Starts a cluster with the topic `a`, in which these rates apply to Alice and to Bob. 0 means no limit.
async fn cluster(bytes: u64, messages: u64) -> Cluster {
    let cluster = Cluster::start().await;
    let grants = policy(&[
        ("alice", Permission::Manage, ""),
        ("alice", Permission::Push, ""),
        ("bob", Permission::Manage, ""),
        ("bob", Permission::Push, ""),
    ]);
    let default_quota = PrincipalQuota {
        bytes_per_second: NonZeroU64::new(bytes),
        messages_per_second: NonZeroU64::new(messages),
        ..PrincipalQuota::default()
    };
    cluster.set_policy(&AccessPolicy { default_quota, ..grants });
    cluster.topics.create("a");
    cluster
}

async fn set_large_label(session: &Session) -> Result<(), Status> {
    let labels = [("note".to_owned(), "x".repeat(16_000))].into();
    let request = UpdateTopicRequest {
        topic: "a".to_owned(),
        options: Some(TopicOptions { labels, ..TopicOptions::default() }),
        update_mask: Some(FieldMask { paths: vec!["labels".to_owned()] }),
        confirm_moved_keys: false,
    };
    session.call(topic_service::UPDATE_TOPIC, request).await.map(drop)
}

fn quota_delay(error: &Status) -> Duration {
    assert_eq!(
        (reason_of(error).as_deref(), is_not_stored(error)),
        (Some(reason::QUOTA_EXCEEDED), true),
        "{error:?}"
    );
    retry_after(error).expect("a retry delay")
}

#[tokio::test(start_paused = true)]
async fn changes_and_lookups_each_have_the_byte_rate() {
    let cluster = cluster(1_024, 0).await;
    let alice = cluster.login("alice");
    set_large_label(&alice).await.expect("the first change is served in full");
    let delay = quota_delay(&set_large_label(&alice).await.expect_err("over the quota"));
    assert!((12..16).contains(&delay.as_secs()), "{delay:?}");
    set_large_label(&cluster.login("bob")).await.expect("Bob has his own quota");

    let list = async || alice.call(topic_service::LIST_TOPICS, ListTopicsRequest::default()).await;
    list().await.expect("changes do not block lookups");
    quota_delay(&list().await.expect_err("the response had the label"));
    alice.push("a", &[1]).await.expect("neither blocks messages");
    let ping = alice.call(push_service::GET_RECEIPT, GetReceiptRequest::default()).await;
    assert_eq!(ping.expect_err("no receipt").code(), Code::InvalidArgument);
    assert_eq!(cluster.quota_rejections(), 2);

    sleep(delay).await;
    set_large_label(&alice).await.expect("the excess is paid off");
}

#[tokio::test(start_paused = true)]
async fn small_changes_wait_for_the_message_rate() {
    let cluster = cluster(0, 1).await;
    let (alice, started) = (cluster.login("alice"), Instant::now());
    for _ in 0..10 {
        let request = DeleteTopicRequest { topic: "a".to_owned(), if_drained: false };
        alice.call(topic_service::DELETE_TOPIC, request).await.expect("slowed down");
    }
    assert!(started.elapsed() >= Duration::from_secs(8), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn stream_creates_topics_at_the_message_rate() {
    let cluster = cluster(0, 1).await;
    let (mut stream, started) = (cluster.login("alice").open().await, Instant::now());
    for number in 0..10 {
        stream.0.send(&request(&format!("new-{number}"), AckLevel::Local, &[])).await.expect("sent");
    }
    stream.0.send(&request("a", AckLevel::Local, &[1])).await.expect("sent");
    assert!(error(&results(&mut stream, 1).await[0]).is_none());
    assert!(cluster.topics.created() >= 10, "{}", cluster.topics.created());
    assert!(started.elapsed() >= Duration::from_secs(8), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn throttled_creation_does_not_fail_another_principal() {
    let cluster = cluster(0, 1).await;
    let (alice, bob) = (cluster.login("alice"), cluster.login("bob"));
    let stream = alice.open().await;
    for number in 0..10 {
        stream.0.send(&request(&format!("new-{number}"), AckLevel::Local, &[])).await.expect("sent");
    }
    sleep(Duration::from_millis(500)).await;
    let (_, pushed) = futures::join!(alice.push("shared", &[1]), bob.push("shared", &[1]));
    pushed.expect("Bob has his own rate");
}
