//! The cases of ListDeadLetters and RedriveDeadLetters that need a fake clock or a large dead letter topic.

use trunkline_types::limits::RETENTION_AGE_DEFAULT;
use trunkline_wire::internal::RecordBody;

use super::dead_letters::{fail_twice, with_dead_letters};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a cluster in which message 1 has become dead letter 1, and the body of that dead letter.
async fn with_one_dead_letter() -> (TestCluster, RecordBody) {
    let cluster = TestCluster::new().await;
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.topics.push("t", 1);
    fail_twice(&cluster, "nyc").await;
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap(), []);
    let body = cluster.topics.bodies("dead").remove(0);
    (cluster, body)
}

async fn list(cluster: &TestCluster, page_token: String) -> v1::ListDeadLettersResponse {
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let request = v1::ListDeadLettersRequest { topic, consumer, page_token, ..Default::default() };
    cluster.call("nyc", pop_service::LIST_DEAD_LETTERS, &request, TIMEOUT).await.unwrap()
}

async fn redrive(cluster: &TestCluster, ids: &[u64], force: bool) -> v1::RedriveDeadLettersResponse {
    let (topic, consumer, ids) = ("t".to_owned(), "c".to_owned(), ids.to_vec());
    let request = v1::RedriveDeadLettersRequest { topic, consumer, ids, force, ..Default::default() };
    cluster.call("nyc", pop_service::REDRIVE_DEAD_LETTERS, &request, TIMEOUT).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn calls_continue_across_a_long_topic() {
    let (cluster, body) = with_one_dead_letter().await;
    cluster.topics.push("dead", 2_045);
    // Their IDs are 2,047 and 2,048, so their redrives have different producer IDs.
    cluster.topics.push_bodies("dead", &body, 2);

    let first = redrive(&cluster, &[2_048, 1, 2, 2_047, 9_000], false).await;
    assert_eq!((first.redriven, first.not_found), (vec![1], vec![2]));
    let second = redrive(&cluster, &first.remaining, false).await;
    assert_eq!(
        (second.redriven, second.not_found, second.remaining),
        (vec![2_047, 2_048], vec![9_000], vec![])
    );
    assert_eq!(cluster.metric("nyc", "pop_redriven_total"), 3);

    let mut page = list(&cluster, String::new()).await;
    cluster.topics.push_bodies("dead", &body, 1);
    let mut pages = Vec::new();
    loop {
        pages.push(page.dead_letters.iter().map(|dead_letter| dead_letter.redriven).collect::<Vec<_>>());
        if page.next_page_token.is_empty() {
            break;
        }
        page = list(&cluster, page.next_page_token).await;
    }
    assert_eq!(pages, [vec![true], vec![], vec![true, true]], "the listing ends before the new dead letter");
}

#[tokio::test(start_paused = true)]
async fn expired_dead_letter_is_not_found() {
    let (cluster, body) = with_one_dead_letter().await;
    cluster.topics.push_bodies("dead", &body, 1);
    cluster.topics.trim("dead", 2);
    let response = redrive(&cluster, &[1, 2], false).await;
    assert_eq!((response.not_found, response.redriven), (vec![1], vec![2]));
}

#[tokio::test(start_paused = true)]
async fn dead_letter_that_outlives_deduplication_needs_force() {
    let (cluster, body) = with_one_dead_letter().await;
    let push_time_ms = body.push_time_ms - u64::try_from(RETENTION_AGE_DEFAULT.as_millis()).unwrap();
    cluster.topics.push_bodies("dead", &RecordBody { push_time_ms, ..body }, 1);
    let response = redrive(&cluster, &[1, 2], false).await;
    assert_eq!((response.redriven, response.unverified), (vec![1], vec![2]));
    assert_eq!(redrive(&cluster, &[2], true).await.redriven, [2]);
    assert_eq!(redrive(&cluster, &[2], false).await.already_redriven, [2]);
}
