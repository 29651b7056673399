//! Applies seeks, updates and deletions. Each entry names the state that its proposer saw, so that a delayed
//! entry has no effect.

use super::{ApplyResult, Delete, Positions, Seek, SubscriptionKey, Update};

impl Positions {
    pub(super) fn seek(&mut self, seek: Seek) -> ApplyResult {
        let Some(subscription) = self.subscriptions.get_mut(&(seek.topic_id, seek.consumer)) else {
            return ApplyResult::NotFound;
        };
        let is_same = subscription.instance == seek.instance;
        if is_same && seek.seek_id != 0 && subscription.last_seek == seek.seek_id {
            return ApplyResult::SeekApplied {
                subscription: Box::new(subscription.clone()),
                previous_dispatcher: None,
            };
        }
        // A delayed seek must not undo a newer one.
        if !is_same || subscription.generation != seek.generation_seen {
            return ApplyResult::Conflict(Box::new(subscription.clone()));
        }
        let previous_dispatcher = subscription.start_generation(seek.start_id, seek.seek_id);
        ApplyResult::SeekApplied { subscription: Box::new(subscription.clone()), previous_dispatcher }
    }

    pub(super) fn update(&mut self, update: Update) -> ApplyResult {
        let Some(subscription) = self.subscriptions.get_mut(&(update.topic_id, update.consumer)) else {
            return ApplyResult::NotFound;
        };
        let mut options = update.options;
        options.start = subscription.options.start;
        let is_same = subscription.instance == update.instance;
        if is_same && subscription.options == options {
            return ApplyResult::Updated(Box::new(subscription.clone()));
        }
        if !is_same || subscription.options != update.options_seen {
            return ApplyResult::Conflict(Box::new(subscription.clone()));
        }
        subscription.options = options;
        subscription.revision = subscription.revision.saturating_add(1);
        ApplyResult::Updated(Box::new(subscription.clone()))
    }

    pub(super) fn delete(&mut self, delete: Delete) -> ApplyResult {
        let key: SubscriptionKey = (delete.topic_id, delete.consumer);
        if self.subscriptions.get(&key).is_none_or(|current| current.instance != delete.instance) {
            return ApplyResult::NotFound;
        }
        let Some(removed) = self.subscriptions.remove(&key) else { return ApplyResult::NotFound };
        self.by_name.remove(&(removed.topic, removed.consumer, removed.topic_id));
        ApplyResult::Deleted { previous_dispatcher: removed.dispatcher }
    }
}
