//! Fake message-id nodes, which look up and create topics.

use trunkline_ports::{NodeContext, Router};
use trunkline_types::{ClusterMap, GroupId, TopicId, TopicName};
use trunkline_wire::internal::{OrderCreateTopicResponse, OrderFindTopicResponse, order_service};
use trunkline_wire::v1;

use super::FakeBackend;

impl FakeBackend {
    /// Creates the topic unless it exists. Returns its ID and whether it is new.
    pub(super) fn create(&self, map: &ClusterMap, name: &str) -> (TopicId, bool) {
        self.with(|data| {
            let counter = data.records.len() as u64 + 1;
            let bucket = TopicName::new(name).unwrap().bucket(map.buckets);
            let is_new = !data.ids.contains_key(name);
            let id = *data.ids.entry(name.to_owned()).or_insert_with(|| TopicId::new(counter, bucket));
            data.records.entry(id).or_default();
            (id, is_new)
        })
    }

    /// Returns the router of one fake voter.
    pub(super) fn voter(&self, ctx: &NodeContext) -> Router {
        let (finds, creates, map) = (self.clone(), self.clone(), ctx.map());
        for group in (0..map.ordering_groups).map(GroupId::ordering) {
            self.feed.attach_fake(group, self.changed.subscribe());
        }
        self.feed
            .router(ctx)
            .unary(order_service::FIND_TOPIC, move |_, request| {
                let (found, deleted, commit_time_ms) = finds.with(|data| {
                    data.finds += u64::from(!request.name.is_empty());
                    let deleted = data.deleted.contains(&TopicId(request.topic_id));
                    (data.ids.get(&request.name).copied(), deleted, data.commit_time_ms)
                });
                let topic = found.map(|id| v1::Topic { name: request.name, topic_id: id.0, options: None });
                let response = OrderFindTopicResponse {
                    found: found.is_some(),
                    topic,
                    deleted,
                    index: *finds.changed.borrow(),
                    commit_time_ms,
                    ..OrderFindTopicResponse::default()
                };
                async move { Ok(response) }
            })
            .unary(order_service::CREATE_TOPIC, move |_, request| {
                let (id, created) = creates.create(&map, &request.name);
                let topic = Some(v1::Topic { name: request.name, topic_id: id.0, options: None });
                async move { Ok(OrderCreateTopicResponse { topic, created, group: 0, index: 0 }) }
            })
    }
}
