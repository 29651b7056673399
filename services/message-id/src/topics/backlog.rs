//! Determines whether deleting a topic would drop messages that a consumer has yet to acknowledge.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_placement::replicas;
use trunkline_ports::NodeContext;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::limits::{POSITION_QUERIES_MAX, TOPIC_QUERIES_MAX};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::store_service::DESCRIBE_TOPICS;
use trunkline_wire::internal::{DescribeTopicsRequest, TopicQuery};

use crate::member::Member;
use crate::positions::acknowledged;

/// The first unacknowledged ID of a partition without a subscription or a committed offset.
const NO_CONSUMER: MessageId = MessageId(u64::MAX);
/// Timeout of a call to a store, in addition to the round trip.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether `topic` has a backlog, or `None` if too few nodes respond. Every push that was acknowledged at LOCAL or
/// above before the call counts.
pub(super) async fn exists(
    ctx: &NodeContext,
    member: &Member,
    topic: TopicId,
    deadline: Instant,
) -> Option<bool> {
    let partitions: Vec<_> =
        member.read(|state| state.topics().partitions(topic).map(|one| (one.id, NO_CONSUMER)).collect());
    let mut unread = BTreeMap::<TopicId, MessageId>::new();
    for some in partitions.chunks(POSITION_QUERIES_MAX) {
        unread.extend(timeout_at(deadline, acknowledged(ctx.clone(), some.to_vec())).await.ok()?);
    }
    let consumed = Vec::from_iter(unread.keys().copied().filter(|id| unread[id] != NO_CONSUMER));
    // The stores come first, so that a message that gets its ID meanwhile is found in one of the two places.
    let has_unordered = has_unordered(ctx, &consumed, deadline).await;
    member.confirm(deadline).await.ok()?;
    member.read(|state| {
        for partition in state.topics().partitions(topic) {
            let first = *unread.get(&partition.id)?;
            let awaits_delayed = first != NO_CONSUMER && state.topics().delayed_messages(partition.id) > 0;
            if awaits_delayed || first.max(partition.first_readable_id()) < partition.next_id {
                return Some(true);
            }
        }
        has_unordered
    })
}

/// Returns whether a store has messages of `partitions` that have no ID yet. An acknowledged message is on two stores (I1), so
/// one replica of each partition need not respond.
async fn has_unordered(ctx: &NodeContext, partitions: &[TopicId], deadline: Instant) -> Option<bool> {
    let map = ctx.map();
    let (mut by_store, mut needed) =
        (BTreeMap::<&str, Vec<TopicQuery>>::new(), BTreeMap::<u64, usize>::new());
    for id in partitions {
        let mut stores = replicas(&map, id.bucket());
        stores.retain(|store| map.datacenter(&store.datacenter).is_some_and(|datacenter| !datacenter.lost));
        needed.insert(id.0, stores.len().max(2) - 1);
        for store in stores {
            by_store
                .entry(store.address.as_str())
                .or_default()
                .push(TopicQuery { topic_id: id.0, message_id: 0 });
        }
    }
    let (until, mut calls) =
        (deadline.min(Instant::now() + STORE_TIMEOUT + map.round_trip_worst()), Vec::new());
    for (address, queries) in by_store {
        for some in queries.chunks(TOPIC_QUERIES_MAX) {
            let peer = Peer::new(address, TrafficClass::Calls);
            let request = DescribeTopicsRequest {
                envelope: Some(ctx.envelope()),
                queries: some.to_vec(),
                with_unordered: true,
            };
            calls.push(async move {
                let response =
                    ctx.network.call(&peer, DESCRIBE_TOPICS, &request, CallOptions::until(until)).await;
                request.queries.into_iter().zip(response.unwrap_or_default().topics)
            });
        }
    }
    for (query, found) in join_all(calls).await.into_iter().flatten() {
        if found.has_unordered {
            return Some(true);
        }
        needed
            .entry(query.topic_id)
            .and_modify(|count| *count = count.saturating_sub(usize::from(!found.unavailable)));
    }
    needed.values().all(|count| *count == 0).then_some(false)
}
