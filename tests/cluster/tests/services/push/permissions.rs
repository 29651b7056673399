//! Tests of permissions, and of the isolation of principals.

use tokio::time::timeout;
use trunkline_api::v1::GetTopicRequest;
use trunkline_testkit::wait::eventually;
use trunkline_types::access::Permission::{self, Consume, Manage, Push};

use super::streaming::{end, error, request, results};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

async fn cluster(grants: &[(&str, Permission, &str)], topics: &[&str]) -> Cluster {
    let cluster = Cluster::start().await;
    cluster.set_policy(&policy(grants));
    for topic in topics {
        cluster.topics.create(topic);
    }
    cluster
}

/// Asserts that a stream has ended with `PERMISSION_DENIED` after it accepted `accepted` messages.
fn assert_stopped(ended: Result<(), Status>, accepted: u64) {
    let status = ended.expect_err("denied");
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    assert_eq!(metadata_of(&status, "accepted"), Some(accepted.to_string()));
    assert_eq!(is_not_stored(&status), accepted == 0);
}

#[tokio::test(start_paused = true)]
async fn denial_precedes_the_lookup() {
    let cluster = cluster(&[], &[]).await;
    let denied = cluster.login("alice").push("missing", &[1]).await.expect_err("denied");
    assert!(denied.message().starts_with("alice does not have the push permission on topic missing"));
    assert_eq!((cluster.topics.lookups(), cluster.topics.created()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn automatic_creation_needs_manage() {
    let cluster = cluster(&[("alice", Push, ""), ("bob", Push, ""), ("bob", Manage, "")], &[]).await;
    let (alice, bob) = (cluster.login("alice"), cluster.login("bob"));
    let denied = alice.push("new", &[1]).await.expect_err("denied");
    assert_eq!((denied.code(), is_not_stored(&denied)), (Code::PermissionDenied, true));
    assert!(
        denied.message().starts_with("topic new does not exist, and creating it needs the manage permission")
    );
    let mut stream = alice.open().await;
    stream.0.send(&request("new", AckLevel::Local, &[1])).await.expect("sent");
    assert_stopped(end(&mut stream).await.1, 0);
    assert_eq!(cluster.topics.created(), 0);
    // Alice's lookup is in flight when Bob's push arrives.
    let (_, pushed) = futures::join!(alice.push("new", &[1]), bob.push("new", &[1]));
    pushed.expect("Bob may create the topic");
    alice.push("new", &[1]).await.expect("the topic exists");
}

#[tokio::test(start_paused = true)]
async fn stream_ends_at_a_forbidden_topic() {
    let cluster = cluster(&[("alice", Push, "a")], &["a", "b"]).await;
    let mut stream = cluster.login("alice").open().await;
    for topic in ["a", "b", "a"] {
        stream.0.send(&request(topic, AckLevel::Ordered, &[1, 2])).await.expect("sent");
    }
    let (results, ended) = end(&mut stream).await;
    assert_eq!(results.iter().map(|result| error(result).is_none()).collect::<Vec<_>>(), [true; 2]);
    assert_stopped(ended, 2);
    assert_eq!((cluster.topics.bodies("a").await.len(), cluster.topics.bodies("b").await.len()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn revoking_an_earlier_topic_ends_an_idle_stream() {
    let cluster = cluster(&[("alice", Push, "a"), ("alice", Push, "b")], &["a", "b"]).await;
    let mut stream = cluster.login("alice").open().await;
    for topic in ["a", "b"] {
        stream.0.send(&request(topic, AckLevel::Local, &[1])).await.expect("sent");
    }
    results(&mut stream, 2).await;
    cluster.set_policy(&policy(&[("alice", Push, "b")]));
    assert_stopped(timeout(SECOND, end(&mut stream)).await.expect("ended in time").1, 2);
}

#[tokio::test(start_paused = true)]
async fn revocation_abandons_an_upload() {
    let cluster = cluster(&[("alice", Push, "a")], &["a"]).await;
    let (mut stream, store) = (cluster.login("alice").open().await, cluster.ranked("a")[0]);
    let large = Some(LargeMessage { message: Some(Message::default()), payload_bytes: 2 << 20 });
    stream.0.send(&PushStreamRequest { large, ..request("a", AckLevel::Local, &[]) }).await.expect("sent");
    eventually(SECOND, "the upload to open", async || (store.uploads_open() == 1).then_some(())).await;
    cluster.set_policy(&policy(&[]));
    assert_stopped(timeout(SECOND, end(&mut stream)).await.expect("ended in time").1, 0);
    eventually(SECOND, "the upload to close", async || (store.uploads_open() == 0).then_some(())).await;
    assert_eq!(store.received_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn revocation_interrupts_a_lookup() {
    let cluster = cluster(&[("alice", Push, ""), ("alice", Manage, "")], &[]).await;
    cluster.groups.set_paused(true);
    let mut stream = cluster.login("alice").open().await;
    stream.0.send(&request("new", AckLevel::Local, &[1])).await.expect("sent");
    eventually(SECOND, "the lookup", async || (cluster.topics.lookups() > 0).then_some(())).await;
    cluster.set_policy(&policy(&[]));
    assert_stopped(timeout(SECOND, end(&mut stream)).await.expect("ended in time").1, 0);
}

#[tokio::test(start_paused = true)]
async fn accepted_message_gets_its_result_after_revocation() {
    let cluster = cluster(&[("alice", Push, "a")], &["a"]).await;
    let (mut stream, store) = (cluster.login("alice").open().await, cluster.ranked("a")[0]);
    store.set_behavior(AppendBehavior::Reach(AckLevel::Local));
    stream.0.send(&request("a", AckLevel::Ordered, &[1])).await.expect("sent");
    eventually(SECOND, "the append", async || (store.received_count() == 1).then_some(())).await;
    cluster.set_policy(&policy(&[]));
    let (results, ended) = end(&mut stream).await;
    assert!(!is_not_stored(&error(&results[0]).expect("the level was not reached")));
    assert_stopped(ended, 1);
}

async fn receipt_error(session: &Session, receipt: &Receipt) -> Option<(Code, String)> {
    let response = session
        .call(
            push_service::GET_RECEIPT,
            GetReceiptRequest { receipt: receipt.to_text(), ..Default::default() },
        )
        .await;
    response.err().map(|error| (error.code(), error.message().to_owned()))
}

async fn push_for_receipt(session: &Session, topic: &str) -> Receipt {
    let response = session.push(topic, &[1]).await.expect("pushed");
    Receipt::from_text(&single_result(&response).0.receipt).expect("a receipt")
}

#[tokio::test(start_paused = true)]
async fn foreign_receipt_looks_like_a_forged_one() {
    let cluster =
        cluster(&[("alice", Push, "secret"), ("bob", Push, "b"), ("bob", Consume, "")], &["secret"]).await;
    let (alice, bob) = (cluster.login("alice"), cluster.login("bob"));
    let receipt = push_for_receipt(&alice, "secret").await;
    assert_eq!(receipt_error(&alice, &receipt).await, None);
    let (code, message) = receipt_error(&bob, &receipt).await.expect("denied");
    assert!(code == Code::PermissionDenied && !message.contains("secret"), "{message}");
    let forged = Receipt { topic: TopicId::new(99, receipt.topic.bucket()), ..receipt };
    assert_eq!(receipt_error(&bob, &forged).await, Some((code, message)));
    let ping = cluster.login("nobody").call(push_service::GET_RECEIPT, GetReceiptRequest::default()).await;
    assert_eq!(ping.expect_err("no receipt").code(), Code::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn receipt_is_authorized_without_voters() {
    let cluster = cluster(&[("alice", Push, "a")], &["a"]).await;
    let alice = cluster.login("alice");
    let receipt = push_for_receipt(&alice, "a").await;
    cluster.network.cut(&Side::datacenter("nyc"), &Side::Others);
    cluster.voters().for_each(|voter| voter.process.crash());
    assert_eq!(receipt_error(&alice, &receipt).await, None);
}

/// Returns the names on all pages from `page_token` on.
async fn list(session: &Session, prefix: &str, page_size: u32, page_token: &str) -> Vec<String> {
    let (mut names, mut page_token) = (Vec::new(), page_token.to_owned());
    loop {
        let request =
            ListTopicsRequest { prefix: prefix.to_owned(), page_size, page_token, ..Default::default() };
        let page = session.call(topic_service::LIST_TOPICS, request).await.expect("a page");
        assert!(page.topics.len() <= page_size as usize);
        names.extend(page.topics.into_iter().map(|topic| topic.name));
        if page.next_page_token.is_empty() {
            return names;
        }
        assert_eq!(page.next_page_token, format!("1{}", names.last().expect("a topic")));
        page_token = page.next_page_token;
    }
}

#[tokio::test(start_paused = true)]
async fn listing_shows_only_visible_topics() {
    let grants =
        [("alice", Push, "b."), ("alice", Manage, "b.1"), ("alice", Push, "c-"), ("alice", Consume, "d.")];
    let cluster = cluster(&grants, &["a.1", "b.1", "b.2", "b.3", "c.1", "d.1", "d.2", "e.1"]).await;
    let alice = cluster.login("alice");
    for page_size in 1..=6 {
        assert_eq!(list(&alice, "", page_size, "").await, ["b.1", "b.2", "b.3", "d.1", "d.2"], "{page_size}");
    }
    assert_eq!(list(&alice, "d", 1, "").await, ["d.1", "d.2"]);
    assert_eq!(list(&alice, "b.2", 1, "").await, ["b.2"]);
    assert_eq!(list(&alice, "", 1, "1c").await, ["d.1", "d.2"]);
    assert!(list(&alice, "c.", 1, "").await.is_empty() && list(&alice, "", 1, "1e").await.is_empty());
    let denied = cluster.login("nobody").call(topic_service::LIST_TOPICS, ListTopicsRequest::default()).await;
    assert_eq!(denied.expect_err("no grant").code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn listing_shows_no_longer_name_than_an_exact_grant() {
    let grants = ["=a", "a.", "=b", "=c", "=c1"].map(|name| ("alice", Push, name));
    let cluster = cluster(&grants, &["a", "a-1", "a.1", "a1", "b1", "c", "c1", "c11"]).await;
    let alice = cluster.login("alice");
    for page_size in 1..=5 {
        assert_eq!(list(&alice, "", page_size, "").await, ["a", "a.1", "c", "c1"], "{page_size}");
    }
    assert_eq!(list(&alice, "c", 5, "").await, ["c", "c1"]);
    assert!(list(&alice, "b1", 5, "").await.is_empty());
    let denied = alice.call(topic_service::GET_TOPIC, GetTopicRequest { topic: "a1".to_owned() }).await;
    assert_eq!(denied.expect_err("no grant").code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn producer_ids_belong_to_their_principal() {
    let cluster = cluster(&[("alice", Push, ""), ("bob", Push, "")], &["a"]).await;
    let messages =
        vec![Message { producer_id: vec![7; 16].into(), producer_sequence: 1, ..Message::default() }];
    let push = PushRequest {
        topic: "a".to_owned(),
        messages: messages.clone(),
        ack_level: AckLevel::Ordered.into(),
        ..Default::default()
    };
    let (alice, bob) = (cluster.login("alice"), cluster.login("bob"));
    for session in [&alice, &bob] {
        session.call(push_service::PUSH, push.clone()).await.expect("pushed");
    }
    let mut stream = alice.open().await;
    stream
        .0
        .send(&PushStreamRequest { messages, ..request("a", AckLevel::Ordered, &[]) })
        .await
        .expect("sent");
    results(&mut stream, 1).await;
    let messages = cluster.ranked("a")[0].messages();
    let ids: Vec<_> = messages.iter().map(|message| message.producer_seq.expect("a key").producer).collect();
    assert!(ids[0] != ids[1] && ids[0] == ids[2], "{ids:?}");
}
