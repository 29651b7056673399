//! A minimal client for the public API of one datacenter. It neither retries nor fails over, so tests see
//! every response.

use std::time::Duration;

use prost_types::Duration as WireDuration;
use tokio::time::Instant;
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::v1::{
    AckLevel, CreateTopicRequest, FetchRequest, GetReceiptRequest, GetReceiptResponse, ListTopicsRequest,
    Message, PopRequest, PopResponse, PushRequest, PushResult, PushStreamRequest, PushStreamResponse,
    ReadRequest, ReadResponse, StartPosition, SubscribeRequest, SubscriptionOptions, pop_service,
    push_service, start_position, topic_service,
};
use trunkline_api::{Message as Frame, Status, status};
use trunkline_rpc::{CallOptions, Network, Peer, Receiver, Sender, TrafficClass};

const POP_SERVICES: [&str; 7] = [
    ".PopService/",
    ".BackupService/",
    ".ConsumerGroupService/",
    ".LogService/",
    ".TransactionService/",
    ".GroupMemberService/",
    ".ProducerService/",
];
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// A test client for one datacenter. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    name: String,
    peer: Peer,
    pop_peer: Peer,
    network: Network,
}

impl Client {
    /// Creates a client. `push` is the address of PushService and TopicService, and `pop` is the address of
    /// PopService. The two may be equal.
    pub fn new(name: &str, network: Network, push: &str, pop: &str) -> Self {
        let (peer, pop_peer) = (Peer::new(push, TrafficClass::Calls), Peer::new(pop, TrafficClass::Calls));
        Self { name: name.to_owned(), peer, pop_peer, network }
    }

    /// Returns the client's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the address of PushService and TopicService.
    pub fn address(&self) -> &str {
        &self.peer.address
    }

    /// Returns the address of PopService.
    pub fn pop_address(&self) -> &str {
        &self.pop_peer.address
    }

    /// Makes a unary call with a timeout of 20 s.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn call<Q: Frame, A: Frame + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        self.call_with_timeout(CALL_TIMEOUT, method, request).await
    }

    /// Like [`Client::call`], but with the given timeout.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn call_with_timeout<Q: Frame, A: Frame + Default>(
        &self,
        timeout: Duration,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        let peer = self.peer_of(method.path());
        self.network.call(peer, method, request, CallOptions::until(Instant::now() + timeout)).await
    }

    /// Returns the server that has the method at `path`.
    fn peer_of(&self, path: &str) -> &Peer {
        if POP_SERVICES.iter().any(|name| path.contains(name)) { &self.pop_peer } else { &self.peer }
    }

    /// Opens a stream.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn open<Q: Frame, A: Frame + Default + 'static>(
        &self,
        method: Streaming<Q, A>,
    ) -> Result<(Sender<Q>, Receiver<A>), Status> {
        self.network.open(self.peer_of(method.path()), method, CallOptions::default()).await
    }

    /// Pushes one message.
    ///
    /// # Errors
    /// Returns the error of the call, or the error in the message's result.
    pub async fn push(
        &self,
        topic: &str,
        payload: &str,
        level: AckLevel,
        timeout: Duration,
    ) -> Result<PushResult, Status> {
        let message = Message { payload: payload.to_owned().into(), ..Message::default() };
        let request = PushRequest {
            topic: topic.to_owned(),
            messages: vec![message],
            ack_level: level.into(),
            ..Default::default()
        };
        let mut response = self.call_with_timeout(timeout, push_service::PUSH, &request).await?;
        let result = response.results.pop().ok_or_else(|| Status::internal("a push without a result"))?;
        match &result.error {
            Some(error) => Err(status::from_message(error)),
            None => Ok(result),
        }
    }

    /// Opens a `PushStream`.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn push_stream(
        &self,
    ) -> Result<(Sender<PushStreamRequest>, Receiver<PushStreamResponse>), Status> {
        self.network.open(&self.peer, push_service::PUSH_STREAM, CallOptions::default()).await
    }

    /// Looks up the state of a pushed message by its receipt.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn receipt(&self, receipt: &str) -> Result<GetReceiptResponse, Status> {
        self.call(
            push_service::GET_RECEIPT,
            &GetReceiptRequest { receipt: receipt.to_owned(), ..Default::default() },
        )
        .await
    }

    /// Creates a topic with default options.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn create_topic(&self, topic: &str) -> Result<(), Status> {
        let request = CreateTopicRequest { topic: topic.to_owned(), options: None };
        self.call(topic_service::CREATE_TOPIC, &request).await.map(drop)
    }

    /// Returns the topic names from a single `ListTopics` call.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn list_topics(&self) -> Result<Vec<String>, Status> {
        let response = self.call(topic_service::LIST_TOPICS, &ListTopicsRequest::default()).await?;
        Ok(response.topics.into_iter().map(|topic| topic.name).collect())
    }

    /// Creates a subscription that starts at the earliest message.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn subscribe(&self, topic: &str, consumer: &str) -> Result<(), Status> {
        let earliest =
            StartPosition { at: Some(start_position::At::Earliest(trunkline_api::v1::Earliest {})) };
        let options = SubscriptionOptions { start: Some(earliest), ..SubscriptionOptions::default() };
        let (topic, consumer) = (topic.to_owned(), consumer.to_owned());
        let request = SubscribeRequest { topic, consumer, options: Some(options), ..Default::default() };
        self.call(pop_service::SUBSCRIBE, &request).await.map(drop)
    }

    /// Acknowledges the tokens in `ack_tokens` and pops up to 1,000 messages. Waits up to 1 s for the first
    /// one.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn pop(
        &self,
        topic: &str,
        consumer: &str,
        ack_tokens: Vec<bytes::Bytes>,
    ) -> Result<PopResponse, Status> {
        let request = PopRequest {
            topic: topic.to_owned(),
            consumer: consumer.to_owned(),
            client_id: format!("{consumer}-1"),
            ack_tokens,
            max_messages: 1_000,
            max_bytes: 0,
            wait: Some(WireDuration { seconds: 1, nanos: 0 }),
            key_shard: None,
            ..Default::default()
        };
        self.call(pop_service::POP, &request).await
    }

    /// Downloads the payload of a large message.
    ///
    /// # Errors
    /// Returns the server's or the transport's error, `UNKNOWN` if the stream ends early, or
    /// `DEADLINE_EXCEEDED` after 20 s.
    pub async fn fetch(&self, topic: &str, message_id: u64) -> Result<Vec<u8>, Status> {
        let fetching = async {
            let opening = self.network.open(&self.pop_peer, pop_service::FETCH, CallOptions::default());
            let (sender, mut receiver) = opening.await?;
            let request = FetchRequest { topic: topic.to_owned(), message_id, ..FetchRequest::default() };
            sender.send(&request).await.map_err(|_| Status::unknown("the stream has ended"))?;
            let (mut bytes, mut expected) = (Vec::new(), None);
            while let Some(response) = receiver.next().await? {
                bytes.extend_from_slice(&response.data);
                expected = expected.or(response.payload.map(|payload| payload.bytes));
                if Some(bytes.len() as u64) == expected {
                    return Ok(bytes);
                }
            }
            Err(Status::unknown("the payload has ended early"))
        };
        let fetched = tokio::time::timeout(CALL_TIMEOUT, fetching).await;
        fetched.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out fetching the payload")))
    }

    /// Reads messages of `topic`, starting at ID `from`.
    ///
    /// # Errors
    /// Returns the server's or the transport's error.
    pub async fn read(&self, topic: &str, from: u64) -> Result<ReadResponse, Status> {
        let request = ReadRequest { topic: topic.to_owned(), from, ..ReadRequest::default() };
        self.call(pop_service::READ, &request).await
    }
}
