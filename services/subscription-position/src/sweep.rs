//! Removes the subscriptions of deleted topics in the background.
//!
//! Pop servers detect a topic's deletion on their own, so this only frees state. Subscriptions are removed
//! once a voter of the topic's ordering group reports the deletion, which is final.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_delivery::position::Entry;
use trunkline_placement::voters_by_nearness;
use trunkline_ports::{CallOptions, Class, Host, Peer};
use trunkline_types::{GroupId, TopicId};
use trunkline_wire::internal::OrderFindTopicRequest;
use trunkline_wire::internal::order_service::FIND_TOPIC;

use crate::groups::{Groups, Member};

/// How often a group's leader checks a batch of its topics.
const INTERVAL: Duration = Duration::from_secs(30);
/// The number of topics that are checked per group and interval, round-robin.
const TOPICS_AT_ONCE: usize = 16;
const ANSWER_MAX: Duration = Duration::from_secs(2);
const PROPOSAL_MAX: Duration = Duration::from_secs(5);

/// Checks the topics of the groups that this node leads. Never returns.
pub(crate) async fn run(host: Host, groups: Arc<Groups>) {
    let mut after: BTreeMap<GroupId, TopicId> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        for member in groups.iter().filter(|member| member.group.leadership().borrow().is_here) {
            let last = after.entry(member.group.id()).or_default();
            let topics: Vec<TopicId> = member.state.read().topics(*last).take(TOPICS_AT_ONCE).collect();
            *last = topics.last().copied().filter(|_| topics.len() == TOPICS_AT_ONCE).unwrap_or_default();
            for topic in topics {
                if is_deleted(&host, topic).await {
                    end(&groups, member, topic).await;
                }
            }
        }
    }
}

/// Returns whether the nearest responding voter reports the topic as deleted. Returns `false` if none
/// responds.
async fn is_deleted(host: &Host, topic: TopicId) -> bool {
    let map = host.map();
    let group = map.ordering_group(topic.bucket());
    let request = OrderFindTopicRequest {
        envelope: Some(host.envelope()),
        topic_id: topic.0,
        ..OrderFindTopicRequest::default()
    };
    for voter in voters_by_nearness(&map, group, &host.identity.datacenter) {
        let peer = Peer::new(voter.address.as_str(), Class::Calls);
        let until = CallOptions::until(Instant::now() + ANSWER_MAX);
        if let Ok(answer) = host.network.call(&peer, FIND_TOPIC, &request, until).await {
            return answer.deleted;
        }
    }
    false
}

async fn end(groups: &Groups, member: &Member, topic: TopicId) {
    let until = Instant::now() + PROPOSAL_MAX;
    // If the proposal fails, a later round checks the topic again.
    if groups.propose(member, "end", &Entry::TopicDeleted(topic), until).await.is_ok() {
        tracing::debug!(%topic, "removed the subscriptions of a deleted topic");
    }
}
