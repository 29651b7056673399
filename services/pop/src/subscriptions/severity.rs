//! Selects the subscriptions for a listing by severity.
//!
//! The committed state does not show whether a subscription with an old backlog is abandoned or stuck. Only its
//! dispatcher knows that, so the dispatchers of all such subscriptions are queried, in batches.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::v1::{Stall, StallReason, SubscriptionStatus};
use trunkline_delivery::dispatcher::STALL_AFTER_MS;
use trunkline_wire::internal::StallQuery;

use crate::subscriptions::lag_scan::{MetricsHistory, SubscriptionLag};
use crate::subscriptions::routing::{DispatchRouter, STALL_QUERIES_MAX};

const FIND_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of subscriptions without a consumer that rank above the healthy ones.
const WITHOUT_CONSUMER_MAX: usize = 10;

/// Returns the stall reason of each of `lags`, which is `Unspecified` if there is no stall.
pub(super) async fn find_stalls(dispatch: &DispatchRouter, lags: &[SubscriptionLag]) -> Vec<StallReason> {
    let mut reasons = vec![StallReason::Unspecified; lags.len()];
    let mut by_server: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, lag) in lags.iter().enumerate() {
        if lag.messages == 0 || lag.age.is_some_and(|age| age < Duration::from_millis(STALL_AFTER_MS)) {
            continue;
        }
        reasons[index] = match &lag.dispatcher_address {
            Some(address) => {
                by_server.entry(address.as_str()).or_default().push(index);
                // A response replaces this.
                StallReason::DispatcherUnreachable
            }
            None => StallReason::NoConsumer,
        };
    }
    let until = Instant::now() + FIND_TIMEOUT;
    let (mut batches, mut calls) = (Vec::new(), Vec::new());
    for (address, indexes) in &by_server {
        for batch in indexes.chunks(STALL_QUERIES_MAX) {
            let queries = batch.iter().map(|&index| query(&lags[index])).collect();
            calls.push(dispatch.stalls_at(address, queries, until));
            batches.push(batch);
        }
    }
    let responses = join_all(calls).await;
    for (batch, response) in batches.into_iter().zip(responses) {
        for (&index, reason) in batch.iter().zip(response.unwrap_or_default()) {
            reasons[index] = StallReason::try_from(reason).unwrap_or_default();
        }
    }
    for (reason, lag) in reasons.iter_mut().zip(lags) {
        // A blocked webhook is a stall even without a backlog.
        if *reason == StallReason::NoConsumer || lag.webhook_stall == Some(StallReason::WebhookBlocked) {
            *reason = lag.webhook_stall.unwrap_or(*reason);
        }
    }
    reasons
}

fn query(lag: &SubscriptionLag) -> StallQuery {
    StallQuery { topic_id: lag.topic_id.0, consumer: lag.consumer.clone(), watermark: lag.watermark.pack() }
}

/// Sorts `indexes`, which refer to `lags` and `stalls`, by severity. Equally severe subscriptions keep their order.
pub(super) fn sort(
    indexes: &mut Vec<usize>,
    lags: &[SubscriptionLag],
    stalls: &[StallReason],
    history: &MetricsHistory,
) {
    indexes.sort_by_cached_key(|&index| {
        let (lag, reason) = (&lags[index], stalls[index]);
        let estimate = SubscriptionStatus {
            lag_messages: lag.messages,
            lag_time: lag.age.and_then(|age| age.try_into().ok()),
            lag_growing: history.is_growing(&lag.topic, &lag.consumer, lag.messages, lag.age),
            stall: (reason != StallReason::Unspecified)
                .then(|| Stall { reason: reason.into(), ..Stall::default() }),
            client_count: u32::from(lag.dispatcher_address.is_some()),
            ..SubscriptionStatus::default()
        };
        estimate.rank()
    });
    let mut without_consumer = 0;
    let is_surplus = |index: &mut usize| {
        let is_idle = stalls[*index] == StallReason::NoConsumer;
        without_consumer += usize::from(is_idle);
        is_idle && without_consumer > WITHOUT_CONSUMER_MAX
    };
    let surplus: Vec<usize> = indexes.extract_if(.., is_surplus).collect();
    indexes.extend(surplus);
}
