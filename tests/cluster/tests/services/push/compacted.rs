//! Tests of pushes to compacted topics.

use trunkline_types::NodeId;

use super::streaming::{end, error, open, results};
use super::*;

const TOPIC: &str = "prices";

async fn compacted(default_level: AckLevel) -> Cluster {
    let cluster = Cluster::start().await;
    cluster.topics.set_options(
        TOPIC,
        TopicOptions {
            cleanup_policy: CleanupPolicy::Compact.into(),
            default_ack_level: default_level.into(),
            ..TopicOptions::default()
        },
    );
    cluster
}

fn keyed(key: &str) -> Message {
    Message { key: key.to_owned(), ..Message::default() }
}

fn request(messages: Vec<Message>) -> PushStreamRequest {
    PushStreamRequest { topic: TOPIC.to_owned(), messages, ..PushStreamRequest::default() }
}

async fn push(cluster: &Cluster, key: &str) -> Result<PushResponse, Status> {
    cluster.push_all(TOPIC, vec![keyed(key)], AckLevel::Unspecified, TIMEOUT).await
}

/// Makes the local primary lose every conflict to a store in another datacenter. Returns both.
fn lose_conflicts(cluster: &Cluster) -> [&TestNode; 2] {
    let is_remote =
        |store: &&TestNode| store.ctx.identity.datacenter != cluster.server.ctx.identity.datacenter;
    let (local, remote) =
        (cluster.ranked(TOPIC)[0], cluster.replicas_of(TOPIC).into_iter().find(is_remote).unwrap());
    local.set_behavior(AppendBehavior::Conflict(remote.ctx.identity.node));
    [local, remote]
}

async fn keys(cluster: &Cluster) -> Vec<String> {
    cluster.topics.bodies(TOPIC).await.into_iter().map(|message| message.content.key).collect()
}

#[tokio::test(start_paused = true)]
async fn rejections_name_the_field() {
    let cluster = compacted(AckLevel::Unspecified).await;
    let delayed = Message { delay: Some(prost_types::Duration { seconds: 1, nanos: 0 }), ..keyed("a") };
    for (message, level, expected) in [
        (keyed(""), AckLevel::Ordered, "messages[1].key must be set, because the topic is compacted"),
        (delayed.clone(), AckLevel::Ordered, "messages[1].delay must not be set"),
        (keyed("a"), AckLevel::Local, "ack_level is LOCAL"),
    ] {
        let error = cluster.push_all(TOPIC, vec![keyed("a"), message], level, TIMEOUT).await.unwrap_err();
        assert!(error.message().starts_with(expected) && is_not_stored(&error), "{error:?}");
    }
    let records = RecordBatch::encode(&[keyed("a"), keyed("")][..], 5).into_bytes();
    let batch = Some(EncodedBatch { records, ..EncodedBatch::default() });
    let large = Some(LargeMessage { message: Some(keyed("a")), payload_bytes: 2 << 20 });
    for (request, expected) in [
        (request(vec![keyed("")]), "messages[0].key"),
        (request(vec![delayed]), "messages[0].delay"),
        (PushStreamRequest { batch, ..request(Vec::new()) }, "batch.records[1].key"),
        (PushStreamRequest { large, ..request(Vec::new()) }, "large.payload_bytes"),
        (PushStreamRequest { ack_level: AckLevel::Local.into(), ..request(vec![keyed("a")]) }, "ack_level"),
    ] {
        let mut stream = open(&cluster).await;
        stream.0.send(&request).await.unwrap();
        let error = error(&results(&mut stream, 1).await[0]).unwrap();
        assert!(error.message().starts_with(expected) && error.message().contains("compacted"), "{error:?}");
    }
    assert!(keys(&cluster).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn pushes_are_conditional_unless_the_topic_chooses_local() {
    for (default_level, expected) in
        [(AckLevel::Unspecified, (true, AckLevel::Ordered)), (AckLevel::Local, (false, AckLevel::Local))]
    {
        let cluster = compacted(default_level).await;
        push(&cluster, "a").await.unwrap();
        let append = cluster.ranked(TOPIC)[0].appends().remove(0);
        assert_eq!((append.conditional, append.level()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn pushes_follow_the_writer_until_it_rejects_one() {
    let cluster = compacted(AckLevel::Unspecified).await;
    let [local, remote] = lose_conflicts(&cluster);
    for key in ["a", "b"] {
        assert_eq!(code(&push(&cluster, key).await.unwrap()), None);
    }
    assert_eq!((local.received_count(), remote.received_count()), (1, 2));
    local.set_behavior(AppendBehavior::Normal);
    remote.set_behavior(AppendBehavior::Reject(disk_full("full")));
    assert_eq!(code(&push(&cluster, "c").await.unwrap()), None);
    assert_eq!(keys(&cluster).await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn only_producer_returns_to_its_datacenter() {
    let cluster = compacted(AckLevel::Unspecified).await;
    let [local, remote] = lose_conflicts(&cluster);
    for _ in 0..9 {
        assert_eq!(code(&push(&cluster, "a").await.unwrap()), None);
        local.set_behavior(AppendBehavior::Normal);
        sleep(Duration::from_secs(8)).await;
    }
    assert!(local.received_count() > 1 && remote.received_count() > 2);
}

#[tokio::test(start_paused = true)]
async fn stream_is_resent_in_order_with_new_receipts() {
    let cluster = compacted(AckLevel::Unspecified).await;
    let ([_, remote], mut stream) = (lose_conflicts(&cluster), open(&cluster).await);
    let pushed = Vec::from_iter((0..20).map(|number| number.to_string()));
    for key in &pushed {
        stream.0.send(&request(vec![keyed(key)])).await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    for result in results(&mut stream, pushed.len()).await {
        let receipt = Receipt::from_text(&result.result.unwrap().receipt).unwrap();
        assert_eq!(receipt.log.node, remote.ctx.identity.node);
    }
    assert_eq!(keys(&cluster).await, pushed);
}

#[tokio::test(start_paused = true)]
async fn old_push_is_not_resent() {
    let cluster = compacted(AckLevel::Unspecified).await;
    let [local, remote] = lose_conflicts(&cluster);
    cluster.topics.create(TOPIC);
    let mut stream = open(&cluster).await;
    cluster.network.set_latency(&"nyc".into(), &"nyc".into(), Duration::from_millis(1));
    // Each attempt ends at once, without a writer to follow.
    local.set_behavior(AppendBehavior::Conflict(NodeId(0)));
    stream.0.send(&request(vec![keyed("a")])).await.unwrap();
    let started = Instant::now();
    let unary = push(&cluster, "b").await.unwrap_err();
    let (streamed, ended) = end(&mut stream).await;
    assert!(started.elapsed() < Duration::from_secs(4));
    for error in [unary, error(&streamed[0]).unwrap()] {
        assert_eq!(
            (reason_of(&error).as_deref(), is_not_stored(&error)),
            (Some(reason::WRITE_CONFLICT), true)
        );
    }
    assert_eq!(streamed[0].result.as_ref().unwrap().receipt, "");
    assert_eq!(reason_of(&ended.unwrap_err()).as_deref(), Some(reason::ORDER_NOT_KEPT));
    assert_eq!(remote.received_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn push_does_not_wait_long_for_a_silent_writer() {
    let cluster = compacted(AckLevel::Unspecified).await;
    let [local, remote] = lose_conflicts(&cluster);
    remote.process.pause();
    let recovering = async {
        until("the store has received the push", || local.received_count() > 0).await;
        local.set_behavior(AppendBehavior::Normal);
    };
    let (response, ()) = tokio::join!(push(&cluster, "a"), recovering);
    assert_eq!((code(&response.unwrap()), local.received_count()), (None, 2));
}

#[tokio::test(start_paused = true)]
async fn push_that_can_still_be_discarded_is_not_reported_as_stored() {
    let cluster = compacted(AckLevel::Unspecified).await;
    cluster.ranked(TOPIC)[0].set_behavior(AppendBehavior::Reach(AckLevel::Local));
    let result = push(&cluster, "a").await.unwrap().results.remove(0);
    assert_eq!((result.reached(), result.receipt.as_str()), (AckLevel::Unspecified, ""));
    assert!(result.error.unwrap().message.ends_with("may have been stored"));
}
