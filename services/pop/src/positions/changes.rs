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

use super::{PositionClient, SubscriptionKey, malformed};

/// The outcome of a conditional change.
#[derive(Debug)]
pub(crate) enum ChangeOutcome<D> {
    Done(D),
    /// The subscription has changed since the caller saw it. Holds its current state.
    Conflict(Box<StoredSubscription>),
    NotFound,
}

impl PositionClient {
    /// Starts a new generation at `start_id`. On success, returns the new state and the previous dispatcher.
    pub(crate) async fn seek(
        &self,
        key: &SubscriptionKey,
        seen: &StoredSubscription,
        seek_id: u64,
        start_id: u64,
        deadline: Instant,
    ) -> Result<ChangeOutcome<(StoredSubscription, Option<Dispatcher>)>, Status> {
        let request = SeekSubscriptionRequest {
            envelope: Some(self.peers.ctx().envelope()),
            topic_id: key.topic.0,
            consumer: key.consumer.as_str().to_owned(),
            instance: seen.instance,
            generation_seen: seen.generation,
            seek_id,
            start_id,
        };
        match self.peers.call(&self.voters(key), SEEK_SUBSCRIPTION, &request, deadline).await {
            Ok(response) => {
                let current = response.subscription.ok_or_else(malformed)?;
                self.await_visible(key, response.index, deadline).await?;
                let done = response.applied;
                Ok(if done {
                    ChangeOutcome::Done((current, response.previous_dispatcher))
                } else {
                    ChangeOutcome::Conflict(Box::new(current))
                })
            }
            Err(error) if error.code() == Code::NotFound => Ok(ChangeOutcome::NotFound),
            Err(error) => Err(error),
        }
    }

    /// Replaces the options, if they still equal those in `seen`.
    pub(crate) async fn update(
        &self,
        key: &SubscriptionKey,
        seen: &StoredSubscription,
        options: v1::SubscriptionOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome<StoredSubscription>, Status> {
        let request = UpdateSubscriptionRequest {
            envelope: Some(self.peers.ctx().envelope()),
            topic_id: key.topic.0,
            consumer: key.consumer.as_str().to_owned(),
            instance: seen.instance,
            seen: seen.options.clone(),
            options: Some(options),
        };
        match self.peers.call(&self.voters(key), UPDATE_SUBSCRIPTION, &request, deadline).await {
            Ok(response) => {
                let current = response.subscription.ok_or_else(malformed)?;
                self.await_visible(key, response.index, deadline).await?;
                Ok(if response.updated {
                    ChangeOutcome::Done(current)
                } else {
                    ChangeOutcome::Conflict(Box::new(current))
                })
            }
            Err(error) if error.code() == Code::NotFound => Ok(ChangeOutcome::NotFound),
            Err(error) => Err(error),
        }
    }

    /// Deletes a subscription instance. On success, returns its dispatcher.
    pub(crate) async fn delete(
        &self,
        key: &SubscriptionKey,
        instance: u64,
        deadline: Instant,
    ) -> Result<ChangeOutcome<Option<Dispatcher>>, Status> {
        let request = DeleteSubscriptionRequest {
            envelope: Some(self.peers.ctx().envelope()),
            topic_id: key.topic.0,
            consumer: key.consumer.as_str().to_owned(),
            instance,
        };
        match self.peers.call(&self.voters(key), DELETE_SUBSCRIPTION, &request, deadline).await {
            Ok(response) => {
                self.await_visible(key, response.index, deadline).await?;
                Ok(ChangeOutcome::Done(response.previous_dispatcher))
            }
            Err(error) if error.code() == Code::NotFound => Ok(ChangeOutcome::NotFound),
            Err(error) => Err(error),
        }
    }
}
