//! Notifies this server's dispatchers of the metadata changes that voters report.

use std::sync::Arc;

use trunkline_cluster::metadata::{Invalidated, Watcher};
use trunkline_ports::NodeContext;
use trunkline_types::{ConsumerName, GroupId, TopicId};

use super::commands::{WorkerHandle, WorkerRegistry};
use crate::shared::ownership::registry::Slot;
use crate::shared::positions::SubscriptionKey;

/// Starts the watchers of the ordering groups (topics) and of the position groups (subscriptions), in that order.
pub(crate) fn watch_changes(ctx: &NodeContext, workers: &Arc<WorkerRegistry>) -> (Watcher, Watcher) {
    let (map, dispatched) = (ctx.map(), workers.clone());
    let topics = Watcher::start(ctx, (0..map.ordering_groups).map(GroupId::ordering), move |stale| {
        // A missed change needs no notification: new calls look the name up again, workers poll for deletions, and each Pop
        // checks for added partitions.
        if let Invalidated::One(change) = stale
            && (change.topic_deleted || change.partitions > 1)
        {
            dispatched
                .handles(|key| key.topic.0 == change.topic_id)
                .iter()
                .for_each(WorkerHandle::invalidate);
        }
    });
    let (groups, dispatched) = ((0..map.position_groups).map(GroupId::position), workers.clone());
    let subscriptions = Watcher::start(ctx, groups, move |stale| match stale {
        Invalidated::One(change) => {
            if let Ok(consumer) = ConsumerName::new(change.consumer.clone())
                && let Some(Slot::Owned(handle)) =
                    dispatched.find(&SubscriptionKey { topic: TopicId(change.topic_id), consumer })
            {
                handle.invalidate();
            }
        }
        Invalidated::Group(group) => {
            dispatched
                .handles(|key| map.position_group(key.topic, key.consumer.as_str()) == group)
                .iter()
                .for_each(WorkerHandle::invalidate);
        }
    });
    (topics, subscriptions)
}
