//! Trunkline through a stock tonic client: one topic, a `PushStream` per publisher, a `Consume` stream per subscriber.

use std::collections::HashMap;
use std::mem;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use self::api::pop_service_client::PopServiceClient;
use self::api::push_service_client::PushServiceClient;
use self::api::topic_service_client::TopicServiceClient;
use self::generated::trunkline::v1 as api;
use super::{ACK_EVERY, Broker, PUBLISHERS, Payloads};

#[allow(dead_code, clippy::all, reason = "generated code")]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/api.rs"));
}

/// Up to this many messages that are ready at the same moment share a request. The NATS client combines them into
/// one write in the same way.
const PUSH_BATCH: usize = 64;
/// The initial credit of a `Consume` stream.
const CREDIT_MESSAGES: u32 = 2_000;
const CREDIT_BYTES: u64 = 256 << 20;

type Reply = oneshot::Sender<api::PushResult>;
type Publisher = mpsc::UnboundedSender<(Bytes, Reply)>;

pub struct Trunkline {
    servers: Vec<String>,
    topic: String,
    publishers: Vec<Publisher>,
}

impl Trunkline {
    /// Connects the publishers and creates `topic`.
    pub async fn connect(servers: &[String], topic: &str) -> Result<Self> {
        let topic = topic.to_owned();
        let mut publishers = Vec::new();
        for server in servers.iter().cycle().take(PUBLISHERS) {
            let channel = open(server).await?;
            let create = api::CreateTopicRequest { topic: topic.clone(), ..Default::default() };
            TopicServiceClient::new(channel.clone()).create_topic(create).await?;
            publishers.push(start_publisher(channel, topic.clone()));
        }
        Ok(Self { servers: servers.to_vec(), topic, publishers })
    }
}

impl Broker for Trunkline {
    async fn publish(&self, sequence: usize, payload: Bytes) -> Result<()> {
        let (reply, result) = oneshot::channel();
        self.publishers[sequence % PUBLISHERS]
            .send((payload, reply))
            .ok()
            .context("the push stream has ended")?;
        match result.await.context("the push stream has ended")?.error {
            Some(status) => bail!("status {}: {}", status.code, status.message),
            None => Ok(()),
        }
    }

    async fn subscribe(&self, subscriber: usize) -> Result<Payloads> {
        let server = &self.servers[subscriber % self.servers.len()];
        let (requests, responses) = consume(server, &self.topic, format!("sub{subscriber}")).await?;
        let (mut acks, mut bytes) = (Vec::new(), 0);
        let payloads = responses.flat_map(move |response| {
            let deliveries = match response {
                Ok(response) => response.deliveries,
                Err(status) => return stream::iter(vec![Err(status.into())]),
            };
            let payloads = deliveries.into_iter().map(|delivery| {
                let payload = delivery.message.unwrap_or_default().message.unwrap_or_default().payload;
                bytes += payload.len() as u64;
                acks.push(delivery.token);
                if acks.len() == ACK_EVERY {
                    // If the stream has ended, the responses report the reason.
                    let _ = requests.send(api::ConsumeRequest {
                        acks: mem::take(&mut acks),
                        credit_messages: ACK_EVERY as u32,
                        credit_bytes: mem::take(&mut bytes),
                        ..Default::default()
                    });
                }
                Ok(payload)
            });
            stream::iter(payloads.collect::<Vec<_>>())
        });
        Ok(payloads.boxed())
    }

    async fn delete(&self) -> Result<()> {
        let request = api::DeleteTopicRequest { topic: self.topic.clone() };
        TopicServiceClient::new(open(&self.servers[0]).await?).delete_topic(request).await?;
        Ok(())
    }
}

/// Creates a subscription at the oldest message unless it exists, and opens a `Consume` stream on a new connection.
async fn consume(
    server: &str,
    topic: &str,
    consumer: String,
) -> Result<(mpsc::UnboundedSender<api::ConsumeRequest>, Streaming<api::ConsumeResponse>)> {
    let mut client = PopServiceClient::new(open(server).await?).max_decoding_message_size(64 << 20);
    let options = api::SubscriptionOptions {
        start: Some(api::StartPosition { at: Some(api::start_position::At::Earliest(api::Earliest {})) }),
        ack_deadline: Some(prost_types::Duration { seconds: 120, nanos: 0 }),
        ack_mode: api::AckMode::Explicit.into(),
        ..Default::default()
    };
    let request = api::SubscribeRequest {
        topic: topic.into(),
        consumer: consumer.clone(),
        options: Some(options),
        ..Default::default()
    };
    client.subscribe(request).await?;
    let (requests, receiver) = mpsc::unbounded_channel();
    requests.send(api::ConsumeRequest {
        start: Some(api::ConsumeStart {
            topic: topic.into(),
            consumer,
            client_id: "compare".into(),
            ..Default::default()
        }),
        credit_messages: CREDIT_MESSAGES,
        credit_bytes: CREDIT_BYTES,
        ..Default::default()
    })?;
    Ok((requests, client.consume(UnboundedReceiverStream::new(receiver)).await?.into_inner()))
}

/// Opens a `PushStream` at the ack level LOCAL. The stream ends when the returned sender is dropped.
fn start_publisher(channel: Channel, topic: String) -> Publisher {
    let (publisher, messages) = mpsc::unbounded_channel::<(Bytes, Reply)>();
    let in_flight = Arc::new(Mutex::new(HashMap::<u64, Reply>::new()));
    let (replies, mut index) = (in_flight.clone(), 0);
    let requests = UnboundedReceiverStream::new(messages).ready_chunks(PUSH_BATCH).map(move |batch| {
        let mut replies = replies.lock().unwrap();
        let messages = batch.into_iter().map(|(payload, reply)| {
            replies.insert(index, reply);
            index += 1;
            api::Message { payload, ..Default::default() }
        });
        api::PushStreamRequest {
            topic: topic.clone(),
            messages: messages.collect(),
            ack_level: api::AckLevel::Local.into(),
            ..Default::default()
        }
    });
    tokio::spawn(async move {
        let forward_results = async {
            let mut responses = PushServiceClient::new(channel).push_stream(requests).await?.into_inner();
            while let Some(response) = responses.message().await? {
                let mut in_flight = in_flight.lock().unwrap();
                for api::PushStreamResult { index, result } in response.results {
                    in_flight.remove(&index).map(|reply| reply.send(result.unwrap_or_default()));
                }
            }
            anyhow::Ok(())
        };
        let result = forward_results.await;
        let unanswered = mem::take(&mut *in_flight.lock().unwrap()).len();
        if let (Err(error), 1..) = (result, unanswered) {
            eprintln!("a push stream ended with {unanswered} messages in flight: {error:#}");
        }
    });
    publisher
}

async fn open(server: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{server}"))?
        .tcp_nodelay(true)
        .initial_stream_window_size(16 << 20)
        .initial_connection_window_size(64 << 20)
        .max_frame_size(1 << 20);
    Ok(endpoint.connect().await?)
}
