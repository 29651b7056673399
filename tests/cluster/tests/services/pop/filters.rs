//! Subscriptions with a filter.

use super::modes::{ack, options};
use super::redrive::drain;
use super::*;

const FILTER: &str = r#"attributes.region = "eu""#;

fn with_filter(filter: &str) -> v1::SubscriptionOptions {
    v1::SubscriptionOptions { filter: filter.to_owned(), ..options(v1::AckMode::Explicit) }
}

/// Pushes messages up to ID `last`. Only those in `matching` match [`FILTER`].
async fn push(cluster: &TestCluster, last: u64, matching: &[u64]) {
    let message = |id: u64| {
        let region = if matching.contains(&id) { "eu" } else { "us" };
        let attributes = [("region".to_owned(), region.to_owned())].into();
        stored(v1::Message { payload: id.to_string().into(), attributes, ..Default::default() })
    };
    cluster.topics.push_all("t", (1..=last).map(message)).await;
}

#[tokio::test(start_paused = true)]
async fn filter_applies_across_seeks_and_dispatchers() {
    let cluster = TestCluster::subscribed_with(with_filter(FILTER)).await;
    push(&cluster, 3_000, &[2, 2_500]).await;
    cluster.topics.push_large("t", &[0; 25]).await;
    for at in ["nyc", "sea"] {
        let mut deliveries = cluster.pop(at, "a", Vec::new(), 1, 0).await.unwrap();
        deliveries.extend(cluster.pop(at, "a", Vec::new(), 9, 0).await.unwrap());
        assert_eq!(ids(&deliveries), [2, 2_500]);
        ack(&cluster, at, &tokens(&deliveries)).await.unwrap();
        let (subscription, status) = cluster.describe(at).await.unwrap();
        assert_eq!((subscription.position, status.filtered, status.lag_messages), (3_001, 2_999, 0));
        assert_eq!(cluster.metric(at, "pop_filtered_total"), 2_999);
        assert_eq!(cluster.metric(at, "subscription_filtered_total"), 2_999);
        cluster.seek("sea", EARLIEST, at).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_record_is_read_again_before_it_is_filtered() {
    let cluster = TestCluster::subscribed_with(with_filter(FILTER)).await;
    push(&cluster, 3, &[3]).await;
    cluster.stores("nyc", "t")[0].corrupt(2);
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [3]);
    assert!(cluster.metric("nyc", "pop_corrupt_records_total") > 0);
}

#[tokio::test(start_paused = true)]
async fn filter_is_validated() {
    let cluster = TestCluster::new().await;
    let error = cluster.subscribe_with("nyc", "t", "c", with_filter("attributes.a = b")).await.unwrap_err();
    let expected = "options.filter has a syntax error at column 16: expected a string in double quotes";
    assert_eq!((error.code(), error.message()), (Code::InvalidArgument, expected));

    cluster.subscribe_with("nyc", "t", "c", with_filter(FILTER)).await.unwrap();
    let error = cluster.subscribe_with("nyc", "t", "c", with_filter("attributes:b")).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains(&format!("filter is {FILTER:?}")), "{error}");
}

/// Changes the filter from the message `from` on, or by default from the end of the topic.
pub(super) async fn change(
    cluster: &TestCluster,
    filter: &str,
    from: Option<u64>,
) -> Result<v1::Subscription, Status> {
    let request = v1::UpdateSubscriptionRequest {
        options: Some(v1::SubscriptionOptions { filter: filter.to_owned(), ..Default::default() }),
        filter_from: from.map(|id| v1::StartPosition { at: Some(At::MessageId(id)) }),
        ..update_request("filter")
    };
    let response =
        cluster.call("sea", pop_service::UPDATE_SUBSCRIPTION, &request, Duration::from_secs(10)).await?;
    Ok(response.subscription.unwrap())
}

#[tokio::test(start_paused = true)]
async fn new_filter_applies_from_its_id_across_seeks_and_dispatchers() {
    let cluster = TestCluster::subscribed_with(with_filter(FILTER)).await;
    push(&cluster, 6, &[2, 4]).await;
    assert_eq!(drain(&cluster, "nyc").await, [2, 4]);
    assert_eq!(change(&cluster, "", Some(8)).await.unwrap_err().code(), Code::OutOfRange);

    let changed = change(&cluster, "", Some(3)).await.unwrap();
    assert_eq!((changed.filter_from, changed.position, changed.generation), (3, 2, 0));
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap();
    assert_eq!(ids(&first), [3]);
    ack(&cluster, "nyc", &tokens(&first)).await.unwrap();
    cluster.pops["nyc"].process.crash();
    assert_eq!(drain(&cluster, "sea").await, [5, 6], "message 4 has been acknowledged");
    cluster.seek("sea", EARLIEST, "").await.unwrap();
    assert_eq!(drain(&cluster, "sea").await, [2, 3, 4, 5, 6]);
}

#[tokio::test(start_paused = true)]
async fn new_filter_spares_the_backlog_by_default() {
    let cluster = TestCluster::subscribed_with(with_filter("")).await;
    push(&cluster, 2, &[]).await;
    assert_eq!(change(&cluster, FILTER, None).await.unwrap().filter_from, 3);
    cluster.topics.push("t", 1).await;
    assert_eq!(change(&cluster, FILTER, None).await.unwrap().filter_from, 3, "a retry changes nothing");
    assert_eq!(drain(&cluster, "nyc").await, [1, 2]);
}
