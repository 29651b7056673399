//! Removes the subscriptions and offsets of deleted topics in the background.
//!
//! Pop servers detect a topic's deletion on their own, so this only frees state. Subscriptions are removed
//! once a voter of the topic's ordering group reports the deletion, which is final.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_delivery::position::Entry;
use trunkline_placement::voters_by_distance;
use trunkline_ports::NodeContext;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::{Bucket, GroupId, TopicId, TopicName};
use trunkline_wire::internal::order_service::FIND_TOPIC;
use trunkline_wire::internal::{OrderFindTopicRequest, OrderFindTopicResponse};

use crate::groups::{GroupMember, PositionGroups};

/// How often a group's leader checks a batch of its topics.
const INTERVAL: Duration = Duration::from_secs(30);
/// The number of topics that are checked per group and interval, round-robin. A pass over 5,000 topics takes 20
/// minutes.
const TOPICS_PER_ROUND: usize = 128;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the topics of the groups that this node leads. Never returns.
pub(crate) async fn run(ctx: NodeContext, groups: Arc<PositionGroups>) {
    let mut cursors: BTreeMap<GroupId, TopicId> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        for member in groups.iter().filter(|member| member.group.leadership().borrow().is_leader) {
            let last = cursors.entry(member.group.id()).or_default();
            let topics: Vec<TopicId> = member.state.read().topics(*last).take(TOPICS_PER_ROUND).collect();
            *last = topics.last().copied().filter(|_| topics.len() == TOPICS_PER_ROUND).unwrap_or_default();
            for topic in topics {
                if find_topic(&ctx, topic, false).await.is_some_and(|found| found.deleted) {
                    remove_subscriptions(&groups, member, topic).await;
                }
            }
        }
    }
}

/// Looks up a topic at the nearest responding voter, with a linearizable read if `confirmed` is set. Returns `None` if
/// no voter responds.
pub(crate) async fn find_topic(
    ctx: &NodeContext,
    topic: TopicId,
    confirmed: bool,
) -> Option<OrderFindTopicResponse> {
    let request = OrderFindTopicRequest { topic_id: topic.0, confirmed, ..OrderFindTopicRequest::default() };
    find(ctx, topic.bucket(), request).await
}

/// Like [`find_topic`], by name and with a linearizable read.
pub(crate) async fn find_named_topic(ctx: &NodeContext, topic: &TopicName) -> Option<OrderFindTopicResponse> {
    let (name, bucket) = (topic.as_str().to_owned(), topic.bucket(ctx.map().buckets));
    find(ctx, bucket, OrderFindTopicRequest { name, confirmed: true, ..OrderFindTopicRequest::default() })
        .await
}

async fn find(
    ctx: &NodeContext,
    bucket: Bucket,
    request: OrderFindTopicRequest,
) -> Option<OrderFindTopicResponse> {
    let map = ctx.map();
    let group = map.ordering_group(bucket);
    let request = OrderFindTopicRequest { envelope: Some(ctx.envelope()), ..request };
    for voter in voters_by_distance(&map, group, &ctx.identity.datacenter) {
        let peer = Peer::new(voter.address.as_str(), TrafficClass::Calls);
        let until = CallOptions::until(Instant::now() + LOOKUP_TIMEOUT);
        if let Ok(response) = ctx.network.call(&peer, FIND_TOPIC, &request, until).await {
            return Some(response);
        }
    }
    None
}

async fn remove_subscriptions(groups: &PositionGroups, member: &GroupMember, topic: TopicId) {
    let until = Instant::now() + PROPOSAL_TIMEOUT;
    // If the proposal fails, a later round checks the topic again.
    if groups.propose(member, "topic_deleted", &Entry::TopicDeleted(topic), until).await.is_ok() {
        tracing::debug!(%topic, "removed the subscriptions of a deleted topic");
    }
}
