//! Client calls to the pop servers. `at` is the datacenter. The default topic is "t" and the default consumer
//! is "c".

use std::time::Duration;

use trunkline_api::v1::pop_service;
use trunkline_api::{Status, v1};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_testkit::fixture::node;
use trunkline_types::Role;

use super::{ConsumeClient, TestCluster};

impl TestCluster {
    pub(in crate::tests) async fn subscribe(
        &self,
        at: &str,
        topic: &str,
        consumer: &str,
        start: v1::start_position::At,
    ) -> Result<v1::Subscription, Status> {
        let start = Some(v1::StartPosition { at: Some(start) });
        let options = v1::SubscriptionOptions { start, ..v1::SubscriptionOptions::default() };
        self.subscribe_with(at, topic, consumer, options).await
    }

    pub(in crate::tests) async fn subscribe_with(
        &self,
        at: &str,
        topic: &str,
        consumer: &str,
        options: v1::SubscriptionOptions,
    ) -> Result<v1::Subscription, Status> {
        let request = v1::SubscribeRequest {
            topic: topic.to_owned(),
            consumer: consumer.to_owned(),
            options: Some(options),
            ..Default::default()
        };
        let response = self.call(at, pop_service::SUBSCRIBE, &request, Duration::from_secs(10)).await?;
        Ok(response.subscription.unwrap())
    }

    /// Pops as consumer "c" with client ID `client`. The call's deadline is 10 s, which also limits
    /// `wait_ms`.
    pub(in crate::tests) async fn pop(
        &self,
        at: &str,
        client: &str,
        ack_tokens: Vec<bytes::Bytes>,
        max_messages: u32,
        wait_ms: u64,
    ) -> Result<Vec<v1::Delivery>, Status> {
        self.pop_as("c", at, client, ack_tokens, max_messages, wait_ms).await
    }

    /// Like [`Self::pop`], for the given consumer.
    pub(in crate::tests) async fn pop_as(
        &self,
        consumer: &str,
        at: &str,
        client: &str,
        ack_tokens: Vec<bytes::Bytes>,
        max_messages: u32,
        wait_ms: u64,
    ) -> Result<Vec<v1::Delivery>, Status> {
        let request = v1::PopRequest {
            topic: "t".to_owned(),
            consumer: consumer.to_owned(),
            client_id: client.to_owned(),
            ack_tokens,
            max_messages,
            max_bytes: 0,
            wait: prost_types::Duration::try_from(Duration::from_millis(wait_ms)).ok(),
            key_shard: None,
            ..Default::default()
        };
        let response = self.call(at, pop_service::POP, &request, Duration::from_secs(10)).await?;
        assert!(response.expired.is_empty());
        Ok(response.deliveries)
    }

    pub(in crate::tests) async fn describe(
        &self,
        at: &str,
    ) -> Result<(v1::Subscription, v1::SubscriptionStatus), Status> {
        let request = v1::GetSubscriptionRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            ..Default::default()
        };
        let response =
            self.call(at, pop_service::GET_SUBSCRIPTION, &request, Duration::from_secs(10)).await?;
        Ok((response.subscription.unwrap(), response.status.unwrap()))
    }

    /// Opens a Consume stream with a credit of `credit_messages` messages and 1 MiB.
    pub(in crate::tests) async fn consume(
        &self,
        at: &str,
        start: v1::ConsumeStart,
        credit_messages: u32,
    ) -> ConsumeClient {
        let server = node(Role::Pop, &at.into(), 1);
        let to = Peer::new(server.address.as_str(), TrafficClass::Calls);
        let opened = self.caller.open(&to, pop_service::CONSUME, CallOptions::default()).await;
        let (sender, receiver) = opened.unwrap();
        let start = Some(start);
        let first =
            v1::ConsumeRequest { start, credit_messages, credit_bytes: 1 << 20, ..Default::default() };
        sender.send(&first).await.unwrap();
        ConsumeClient { sender, receiver }
    }

    pub(in crate::tests) async fn seek(
        &self,
        at: &str,
        to: v1::start_position::At,
        seek_id: &str,
    ) -> Result<v1::Subscription, Status> {
        let request = v1::SeekRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            to: Some(v1::StartPosition { at: Some(to) }),
            seek_id: seek_id.to_owned(),
            partition: None,
        };
        let response = self.call(at, pop_service::SEEK, &request, Duration::from_secs(10)).await?;
        Ok(response.subscription.unwrap())
    }

    /// Updates the ack deadline.
    pub(in crate::tests) async fn update(
        &self,
        at: &str,
        ack_deadline_s: i64,
    ) -> Result<v1::Subscription, Status> {
        let ack_deadline = Some(prost_types::Duration { seconds: ack_deadline_s, nanos: 0 });
        self.update_to(at, v1::SubscriptionOptions { ack_deadline, ..Default::default() }).await
    }

    /// Updates the options that are set in `options`.
    pub(in crate::tests) async fn update_to(
        &self,
        at: &str,
        options: v1::SubscriptionOptions,
    ) -> Result<v1::Subscription, Status> {
        let request = v1::UpdateSubscriptionRequest {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            options: Some(options),
            ..Default::default()
        };
        let response =
            self.call(at, pop_service::UPDATE_SUBSCRIPTION, &request, Duration::from_secs(10)).await?;
        Ok(response.subscription.unwrap())
    }

    pub(in crate::tests) async fn unsubscribe(&self, at: &str) -> Result<bool, Status> {
        let request = v1::DeleteSubscriptionRequest { topic: "t".to_owned(), consumer: "c".to_owned() };
        self.call(at, pop_service::DELETE_SUBSCRIPTION, &request, Duration::from_secs(10))
            .await
            .map(|response| response.deleted)
    }
}
