//! Seek, update and delete in the position group. Each is conditional on the state that the caller last saw.

use tokio::time::Instant;
use trunkline_wire::internal::position_service::{
    DELETE_SUBSCRIPTION, SEEK_SUBSCRIPTION, UPDATE_SUBSCRIPTION,
};
use trunkline_wire::internal::{
    DeleteSubscriptionRequest, Dispatcher, SeekSubscriptionRequest, StoredSubscription,
    UpdateSubscriptionRequest,
};
use trunkline_wire::{Code, Status, v1};

use super::{Key, Positions, malformed};

/// The outcome of a conditional change.
#[derive(Debug)]
pub(crate) enum Attempt<D> {
    Done(D),
    /// The subscription has changed since the caller saw it. Holds its current state.
    Changed(Box<StoredSubscription>),
    NotFound,
}

impl Positions {
    /// Starts a new generation at `start_id`. On success, returns the new state and the previous dispatcher.
    pub(crate) async fn seek(
        &self,
        key: &Key,
        seen: &StoredSubscription,
        number: u64,
        start_id: u64,
        deadline: Instant,
    ) -> Result<Attempt<(StoredSubscription, Option<Dispatcher>)>, Status> {
        let request = SeekSubscriptionRequest {
            envelope: Some(self.nearest.host().envelope()),
            topic_id: key.topic.0,
            consumer: key.consumer.as_str().to_owned(),
            instance: seen.instance,
            generation_seen: seen.generation,
            number,
            start_id,
        };
        match self.nearest.ask(&self.voters(key), SEEK_SUBSCRIPTION, &request, deadline).await {
            Ok(answer) => {
                let present = answer.subscription.ok_or_else(malformed)?;
                self.await_visible(key, answer.index, deadline).await?;
                let done = answer.sought;
                Ok(if done {
                    Attempt::Done((present, answer.deposed))
                } else {
                    Attempt::Changed(Box::new(present))
                })
            }
            Err(error) if error.code() == Code::NotFound => Ok(Attempt::NotFound),
            Err(error) => Err(error),
        }
    }

    /// Replaces the options, if they still equal those in `seen`.
    pub(crate) async fn update(
        &self,
        key: &Key,
        seen: &StoredSubscription,
        options: v1::SubscriptionOptions,
        deadline: Instant,
    ) -> Result<Attempt<StoredSubscription>, Status> {
        let request = UpdateSubscriptionRequest {
            envelope: Some(self.nearest.host().envelope()),
            topic_id: key.topic.0,
            consumer: key.consumer.as_str().to_owned(),
            instance: seen.instance,
            seen: seen.options.clone(),
            options: Some(options),
        };
        match self.nearest.ask(&self.voters(key), UPDATE_SUBSCRIPTION, &request, deadline).await {
            Ok(answer) => {
                let present = answer.subscription.ok_or_else(malformed)?;
                self.await_visible(key, answer.index, deadline).await?;
                Ok(if answer.updated { Attempt::Done(present) } else { Attempt::Changed(Box::new(present)) })
            }
            Err(error) if error.code() == Code::NotFound => Ok(Attempt::NotFound),
            Err(error) => Err(error),
        }
    }

    /// Deletes a subscription instance. On success, returns its dispatcher.
    pub(crate) async fn delete(
        &self,
        key: &Key,
        instance: u64,
        deadline: Instant,
    ) -> Result<Attempt<Option<Dispatcher>>, Status> {
        let request = DeleteSubscriptionRequest {
            envelope: Some(self.nearest.host().envelope()),
            topic_id: key.topic.0,
            consumer: key.consumer.as_str().to_owned(),
            instance,
        };
        match self.nearest.ask(&self.voters(key), DELETE_SUBSCRIPTION, &request, deadline).await {
            Ok(answer) => {
                self.await_visible(key, answer.index, deadline).await?;
                Ok(Attempt::Done(answer.deposed))
            }
            Err(error) if error.code() == Code::NotFound => Ok(Attempt::NotFound),
            Err(error) => Err(error),
        }
    }
}
