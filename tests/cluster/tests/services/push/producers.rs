//! Tests of messages that have a producer ID and a sequence number.

use trunkline_api::status::producer_limit;
use trunkline_api::v1::ReceiptState;

use super::*;

fn with_sequences(sequences: &[u64]) -> Vec<Message> {
    let message = |&producer_sequence| Message {
        payload: "hello".into(),
        producer_id: vec![7; 16].into(),
        producer_sequence,
        ..Message::default()
    };
    sequences.iter().map(message).collect()
}

/// Crashes the store with the given rank once it has received a record.
async fn crash_after_first_record(cluster: &Cluster, rank: usize) {
    let store = cluster.ranked("orders")[rank];
    until("the store has received the push", || store.received_count() > 0).await;
    store.process.crash();
}

#[tokio::test(start_paused = true)]
async fn deduplicated_records_retry_on_sibling() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Silent);
    let pushing = cluster.push_all("orders", with_sequences(&[3, 1, 4]), AckLevel::Local, TIMEOUT);
    let (response, ()) = futures::join!(pushing, crash_after_first_record(&cluster, 0));
    let results = response.expect("pushed").results;
    assert!(results.iter().all(|result| result.error.is_none() && result.reached() == AckLevel::Local));
    assert_eq!((first.producer_sequences(), second.producer_sequences()), (vec![3, 1, 4], vec![3, 1, 4]));
    let receipt = Receipt::from_text(&results[1].receipt).expect("a receipt");
    assert_eq!(receipt.log.node, second.ctx.identity.node);
}

#[tokio::test(start_paused = true)]
async fn duplicate_reports_original_id_and_level() {
    let cluster = Cluster::start().await;
    cluster.topics.push("orders", 4).await;
    cluster.machines.cut_off("sea");
    cluster.move_leaders("nyc");
    let push = |level| cluster.push_all("orders", with_sequences(&[1]), level, TIMEOUT);
    push(AckLevel::Ordered).await.expect("the original");
    let local = push(AckLevel::Local).await.expect("pushed");
    assert_eq!((single_result(&local).0.message_id, single_result(&local).0.reached()), (0, AckLevel::Local));
    let ordered = push(AckLevel::Ordered).await.expect("pushed");
    let result = single_result(&ordered).0;
    assert_eq!((result.duplicate, result.message_id, result.reached()), (true, 5, AckLevel::Ordered));
    let late = push(AckLevel::Everywhere).await.expect("answered");
    let (result, error) = single_result(&late);
    assert_eq!(reason_of(&error.expect("late")).as_deref(), Some(reason::LEVEL_NOT_REACHED));
    assert!(result.duplicate && !result.receipt.is_empty());
    cluster.network.heal_all();
    let everywhere = push(AckLevel::Everywhere).await.expect("pushed");
    let result = single_result(&everywhere).0;
    assert_eq!((result.duplicate, result.message_id, result.datacenters.len()), (true, 5, 3));
    let request = GetReceiptRequest { receipt: result.receipt.clone(), ..Default::default() };
    let response = cluster.call(push_service::GET_RECEIPT, &request).await.expect("resolved");
    assert_eq!(
        (response.state(), response.message_id, response.datacenters.len()),
        (ReceiptState::Duplicate, 5, 3)
    );
}

#[tokio::test(start_paused = true)]
async fn excess_or_invalid_producer_is_rejected() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Reject(producer_limit("too many")));
    let error = cluster
        .push_all("orders", with_sequences(&[1]), AckLevel::Local, TIMEOUT)
        .await
        .expect_err("refused");
    assert_reason(&error, Code::ResourceExhausted, reason::PRODUCER_LIMIT);
    assert!(is_not_stored(&error) && second.received_count() == 0);
    let invalid = cluster
        .push_all("orders", with_sequences(&[0]), AckLevel::Local, TIMEOUT)
        .await
        .expect_err("refused");
    assert_eq!(invalid.code(), Code::InvalidArgument);
    assert_eq!(invalid.message(), "messages[0].producer_sequence is 0, 1 to 9223372036854775807 are allowed");
}

#[tokio::test(start_paused = true)]
async fn message_without_producer_prevents_retry() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Silent);
    let messages = [with_sequences(&[1]), vec![Message::default()]].concat();
    let pushing = cluster.push_all("orders", messages, AckLevel::Local, TIMEOUT);
    let (response, ()) = futures::join!(pushing, crash_after_first_record(&cluster, 0));
    for result in response.expect("answered").results {
        assert!(!is_not_stored(&from_message(&result.error.expect("lost"))));
    }
    assert_eq!(second.received_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn sibling_rejection_keeps_outcome_uncertain() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Silent);
    second.set_behavior(AppendBehavior::Reject(Status::resource_exhausted("full")));
    let pushing = cluster.push_all("orders", with_sequences(&[1]), AckLevel::Local, TIMEOUT);
    let (response, ()) = futures::join!(pushing, crash_after_first_record(&cluster, 0));
    let error = single_result(&response.expect("it may have been stored")).1.expect("rejected");
    assert!(!is_not_stored(&error), "{error:?}");
}
