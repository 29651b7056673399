//! The calls that the basic load, the workloads, the scripts and the tests share. None of them retries or fails over.

use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::status::from_message;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{
    self, AckLevel, Delivery, SubscriptionOptions, consumer_group_service, pop_service, push_service,
    topic_service,
};
use trunkline_delivery::token::Token;
use trunkline_rpc::{Receiver, Sender};
use trunkline_testkit::{Client, eventually};
use trunkline_types::Partition;

/// The timeout of a call that may meet a fault.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a `Pop` waits for a message.
const POP_WAIT: Duration = Duration::from_secs(2);

/// Changes the options that are set in `options`.
pub async fn update_topic(client: &Client, topic: &str, options: v1::TopicOptions) -> Result<(), Status> {
    let request =
        v1::UpdateTopicRequest { topic: topic.to_owned(), options: Some(options), ..Default::default() };
    client.call(topic_service::UPDATE_TOPIC, &request).await.map(drop)
}

/// Deletes a topic with its messages.
pub async fn delete_topic(client: &Client, topic: &str) -> Result<(), Status> {
    let request = v1::DeleteTopicRequest { topic: topic.to_owned(), if_drained: false };
    client.call_with_timeout(CALL_TIMEOUT, topic_service::DELETE_TOPIC, &request).await.map(drop)
}

/// Makes one `Push` call, and returns the result of each message.
pub(crate) async fn push(
    client: &Client,
    topic: &str,
    level: AckLevel,
    messages: Vec<v1::Message>,
) -> Result<Vec<v1::PushResult>, Status> {
    let request =
        v1::PushRequest { topic: topic.to_owned(), messages, ack_level: level.into(), ..Default::default() };
    Ok(client.call_with_timeout(CALL_TIMEOUT, push_service::PUSH, &request).await?.results)
}

/// Like `push`, but fails with the first error of a message.
pub async fn push_all(
    client: &Client,
    topic: &str,
    level: AckLevel,
    messages: Vec<v1::Message>,
) -> Result<Vec<v1::PushResult>, Status> {
    let results = push(client, topic, level, messages).await?;
    match results.iter().find_map(|result| result.error.as_ref()) {
        Some(error) => Err(from_message(error)),
        None => Ok(results),
    }
}

/// Pushes `count` messages to an empty topic through the first of `clients`, and waits until each can read them.
///
/// # Panics
/// Panics if a push fails.
pub async fn push_backlog(clients: &[Client], topic: &str, count: usize, payload_bytes: usize) {
    const BATCH: usize = 1_000;
    let message = v1::Message { payload: vec![7; payload_bytes].into(), ..Default::default() };
    for pushed in (0..count).step_by(BATCH) {
        let batch = vec![message.clone(); BATCH.min(count - pushed)];
        push_all(&clients[0], topic, AckLevel::Ordered, batch).await.expect("there are no faults");
    }
    for client in clients {
        let has_last = async || client.read(topic, count as u64).await.ok()?.messages.pop();
        eventually(Duration::from_secs(10), "the last message", has_last).await;
    }
}

/// Returns the request that announces a large message, and the requests with the chunks of its `payload`.
pub(crate) fn large_requests(
    topic: String,
    level: AckLevel,
    header: v1::Message,
    payload: &Bytes,
    chunk_bytes: u64,
) -> (v1::PushStreamRequest, Vec<v1::PushStreamRequest>) {
    let large = Some(v1::LargeMessage { message: Some(header), payload_bytes: payload.len() as u64 });
    let first = v1::PushStreamRequest { topic, ack_level: level.into(), large, ..Default::default() };
    let request = |chunk| {
        let chunk = v1::PayloadChunk { data: payload.slice_ref(chunk), ..Default::default() };
        v1::PushStreamRequest { chunk: Some(chunk), ..Default::default() }
    };
    (first, payload.chunks(usize::try_from(chunk_bytes).unwrap_or(usize::MAX)).map(request).collect())
}

/// Pushes a large message at the level `ORDERED`, and waits for the end of its stream.
pub async fn push_large(
    client: &Client,
    topic: &str,
    header: v1::Message,
    payload: &Bytes,
    chunk_bytes: u64,
) -> Result<(), Status> {
    let (first, chunks) = large_requests(topic.to_owned(), AckLevel::Ordered, header, payload, chunk_bytes);
    let (requests, mut responses) = client.push_stream().await?;
    for request in [first].iter().chain(&chunks) {
        // The response stream reports a failed send.
        let _ = requests.send(request).await;
    }
    drop(requests);
    while responses.next().await?.is_some() {}
    Ok(())
}

/// Makes one `Read` call, which waits for the message with the ID `from`.
pub async fn read(
    client: &Client,
    topic: &str,
    partition: Partition,
    from: u64,
) -> Result<Vec<v1::ReceivedMessage>, Status> {
    let (wait, partition) = ((CALL_TIMEOUT / 2).try_into().ok(), Some(partition.get()));
    let request = v1::ReadRequest {
        topic: topic.to_owned(),
        partition,
        from,
        wait,
        include_redriven: true,
        ..Default::default()
    };
    Ok(client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await?.messages)
}

/// The name of a subscription, or of a consumer group in one topic. Each method makes at most one call.
#[derive(Clone, Copy, Debug)]
pub struct Subscription<'a> {
    /// The topic.
    pub topic: &'a str,
    /// The consumer, or the consumer group.
    pub consumer: &'a str,
}

impl Subscription<'_> {
    /// Returns the topic and the consumer, for a request.
    pub fn names(self) -> (String, String) {
        (self.topic.to_owned(), self.consumer.to_owned())
    }

    /// Subscribes. The topic must exist.
    pub async fn create(self, client: &Client, options: SubscriptionOptions) -> Result<(), Status> {
        let (topic, consumer) = self.names();
        let request = v1::SubscribeRequest {
            topic,
            consumer,
            options: Some(options),
            require_topic: true,
            ..Default::default()
        };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::SUBSCRIBE, &request).await.map(drop)
    }

    pub(crate) async fn get(self, client: &Client) -> Result<v1::Subscription, Status> {
        let (topic, consumer) = self.names();
        let request = v1::GetSubscriptionRequest { topic, consumer, without_status: true };
        let response =
            client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_SUBSCRIPTION, &request).await?;
        Ok(response.subscription.unwrap_or_default())
    }

    /// Returns the subscription and its status.
    pub async fn describe(
        self,
        client: &Client,
    ) -> Result<(v1::Subscription, v1::SubscriptionStatus), Status> {
        let (topic, consumer) = self.names();
        let request = v1::GetSubscriptionRequest { topic, consumer, without_status: false };
        let found = client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_SUBSCRIPTION, &request).await?;
        Ok((found.subscription.unwrap_or_default(), found.status.unwrap_or_default()))
    }

    /// Returns the generation, and the position in each partition.
    pub(crate) async fn positions(self, client: &Client) -> Result<(u64, Vec<u64>), Status> {
        let (subscription, status) = self.describe(client).await?;
        Ok((subscription.generation, status.partitions.iter().map(|status| status.position).collect()))
    }

    /// Moves one partition, or all of them. Returns the subscription after the seek.
    pub async fn seek(
        self,
        client: &Client,
        partition: Option<Partition>,
        at: At,
    ) -> Result<v1::Subscription, Status> {
        let ((topic, consumer), to) = (self.names(), Some(v1::StartPosition { at: Some(at) }));
        let partition = partition.map(Partition::get);
        let request = v1::SeekRequest { topic, consumer, to, partition, ..Default::default() };
        let response = client.call_with_timeout(CALL_TIMEOUT, pop_service::SEEK, &request).await?;
        Ok(response.subscription.unwrap_or_default())
    }

    /// Pops up to 1,000 messages.
    pub async fn pop(self, client: &Client) -> Result<Vec<Delivery>, Status> {
        Ok(self.pop_as(client, "", 1_000).await?.deliveries)
    }

    /// Pops up to `max_messages` as the client `client_id`.
    pub async fn pop_as(
        self,
        client: &Client,
        client_id: &str,
        max_messages: u32,
    ) -> Result<v1::PopResponse, Status> {
        let request = self.pop_request(client_id, max_messages, POP_WAIT);
        client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await
    }

    /// Returns a request that acknowledges nothing.
    pub fn pop_request(self, client_id: &str, max_messages: u32, wait: Duration) -> v1::PopRequest {
        let ((topic, consumer), client_id, wait) = (self.names(), client_id.to_owned(), wait.try_into().ok());
        v1::PopRequest { topic, consumer, client_id, max_messages, wait, ..Default::default() }
    }

    /// Returns the first request of a `Consume` stream.
    pub fn consume_request(self, credit_messages: u32, credit_bytes: u64) -> v1::ConsumeRequest {
        let (topic, consumer) = self.names();
        let start = Some(v1::ConsumeStart { topic, consumer, ..Default::default() });
        v1::ConsumeRequest { start, credit_messages, credit_bytes, ..Default::default() }
    }

    /// Commits the consumer group's offset in partition 0, without being a member. Returns the commit epoch.
    pub async fn commit_offset(self, client: &Client, offset: i64, commit_epoch: u64) -> Result<u64, Status> {
        let (topic, consumer_group) = self.names();
        let offsets = vec![v1::CommittedOffset { topic, offset, ..Default::default() }];
        let request = v1::CommitOffsetsRequest { consumer_group, member: None, commit_epoch, offsets };
        let response = client.call(consumer_group_service::COMMIT_OFFSETS, &request).await?;
        let is_committed = response.errors().eq([v1::GroupError::Unspecified]);
        if is_committed { Ok(response.commit_epoch) } else { Err(Status::aborted(format!("{response:?}"))) }
    }

    /// Acknowledges `deliveries`, and waits for the commit.
    pub async fn ack(self, client: &Client, deliveries: &[Delivery]) -> Result<(), Status> {
        self.ack_tokens(client, tokens(deliveries)).await
    }

    pub(crate) async fn ack_tokens(self, client: &Client, tokens: Vec<Bytes>) -> Result<(), Status> {
        if tokens.is_empty() {
            return Ok(());
        }
        let (topic, consumer) = self.names();
        let request = v1::AckRequest { topic, consumer, tokens, commit_later: false };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &request).await.map(drop)
    }

    /// Nacks `deliveries`.
    pub async fn nack(
        self,
        client: &Client,
        deliveries: &[Delivery],
        delay: Option<Duration>,
    ) -> Result<(), Status> {
        if deliveries.is_empty() {
            return Ok(());
        }
        let ((topic, consumer), delay) = (self.names(), delay.and_then(|delay| delay.try_into().ok()));
        let request = v1::NackRequest {
            topic,
            consumer,
            tokens: tokens(deliveries),
            delay,
            error: String::new(),
            reject: false,
        };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::NACK, &request).await.map(drop)
    }
}

/// Opens a `Consume` stream, and sends its `first` request.
pub async fn consume(
    client: &Client,
    first: &v1::ConsumeRequest,
) -> Result<(Sender<v1::ConsumeRequest>, Receiver<v1::ConsumeResponse>), Status> {
    let (sender, receiver) = client.open(pop_service::CONSUME).await?;
    // If the stream is closed, the receiver has the reason.
    let _ = sender.send(first).await;
    Ok((sender, receiver))
}

/// Returns the message ID of a delivery.
pub fn id_of(delivery: &Delivery) -> u64 {
    delivery.message.as_ref().map_or(0, |message| message.message_id)
}

/// Returns the ack tokens of `deliveries`.
pub fn tokens(deliveries: &[Delivery]) -> Vec<Bytes> {
    deliveries.iter().map(|delivery| delivery.token.clone()).collect()
}

/// Returns the fencing token of the dispatcher that made a delivery.
pub(crate) fn dispatcher_of(delivery: &Delivery) -> u64 {
    let Ok(Token::Delivery(token)) = Token::decode(&delivery.token) else {
        panic!("{delivery:?} has no valid token")
    };
    token.fencing_token.0
}

/// Returns the payload of a message as text.
pub fn text(received: &v1::ReceivedMessage) -> String {
    String::from_utf8_lossy(received.message.as_ref().map_or(&[][..], |message| &message.payload))
        .into_owned()
}
