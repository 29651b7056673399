//! Subscriptions with a filter.

use trunkline_wire::internal::{RecordBody, StoredSubscription};

use super::modes::{ack, options};
use super::*;

const FILTER: &str = r#"attributes.region = "eu""#;

fn with_filter(filter: &str) -> v1::SubscriptionOptions {
    v1::SubscriptionOptions { filter: filter.to_owned(), ..options(v1::AckMode::Explicit) }
}

/// Pushes messages up to ID `last`. Only those in `matching` match [`FILTER`].
fn push(cluster: &TestCluster, last: u64, matching: &[u64]) {
    for id in 1..=last {
        let region = if matching.contains(&id) { "eu" } else { "us" };
        let attributes = [("region".to_owned(), region.to_owned())].into();
        let body = RecordBody { payload: id.to_string().into(), attributes, ..RecordBody::default() };
        cluster.topics.push_bodies("t", &body, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn filter_applies_across_seeks_and_dispatchers() {
    let cluster = TestCluster::new().await;
    cluster.subscribe_with("nyc", "t", "c", with_filter(FILTER)).await.unwrap();
    push(&cluster, 3_000, &[2, 2_500]);
    cluster.topics.push_large("t", &[0; 25]);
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
    let cluster = TestCluster::new().await;
    cluster.subscribe_with("nyc", "t", "c", with_filter(FILTER)).await.unwrap();
    push(&cluster, 3, &[3]);
    cluster.store(&cluster.stores("nyc", "t")[0]).corrupt(2);
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [3]);
    assert!(cluster.metric("nyc", "pop_corrupt_records_total") > 0);
}

#[tokio::test(start_paused = true)]
async fn filter_is_validated_and_immutable() {
    let cluster = TestCluster::new().await;
    let error = cluster.subscribe_with("nyc", "t", "c", with_filter("attributes.a = b")).await.unwrap_err();
    let expected = "options.filter has a syntax error at column 16: expected a string in double quotes";
    assert_eq!((error.code(), error.message()), (Code::InvalidArgument, expected));

    cluster.subscribe_with("nyc", "t", "c", with_filter(FILTER)).await.unwrap();
    let error = cluster.subscribe_with("nyc", "t", "c", with_filter("")).await.unwrap_err();
    assert!(error.code() == Code::FailedPrecondition && error.message().contains(FILTER), "{error}");

    for (filter, paths, is_accepted) in [
        (FILTER, &[][..], true),
        (FILTER, &["filter"], true),
        ("", &[], true),
        ("attributes:a", &["ack_mode"], true),
        ("attributes:a", &[], false),
        ("", &["filter"], false),
    ] {
        let request = v1::UpdateSubscriptionRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            options: Some(v1::SubscriptionOptions { start: None, ..with_filter(filter) }),
            update_mask: Some(prost_types::FieldMask {
                paths: paths.iter().map(|&path| path.to_owned()).collect(),
            }),
        };
        let result =
            cluster.call("nyc", pop_service::UPDATE_SUBSCRIPTION, &request, Duration::from_secs(10)).await;
        let result = result.map(|response| response.subscription.unwrap().options.unwrap().filter);
        let expected = if is_accepted { Ok(FILTER.to_owned()) } else { Err(Code::InvalidArgument) };
        assert_eq!(result.map_err(|error| error.code()), expected, "{filter} {paths:?}");
    }
}

#[test]
fn stored_filter_that_cannot_be_parsed_is_an_error() {
    let stored = StoredSubscription { options: Some(with_filter("size > 3").into()), ..Default::default() };
    assert_eq!(crate::positions::ownership::filter(&stored).unwrap_err().code(), Code::Internal);
}
