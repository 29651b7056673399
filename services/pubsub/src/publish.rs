//! The `Publish` call.

use std::mem;
use std::sync::Arc;

use trunkline_api::v1::{self, AckLevel, push_service};
use trunkline_api::{Status, check, pubsub, status};
use trunkline_ports::{CallContext, Sender, StreamClosed};
use trunkline_types::limits::{
    BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, PAYLOAD_CHUNK_BYTES, PAYLOAD_INLINE_BYTES_MAX,
};

use crate::native::translate;
use crate::topics::Topics;

/// Serves `Publish`.
#[derive(Debug)]
pub(crate) struct Publisher {
    topics: Arc<Topics>,
}

impl Publisher {
    pub(crate) fn new(topics: Arc<Topics>) -> Self {
        Self { topics }
    }

    /// Pushes the messages in order. If one is invalid, none is stored. After other errors, some may be stored.
    pub(crate) async fn publish(
        &self,
        context: CallContext,
        request: pubsub::PublishRequest,
    ) -> Result<pubsub::PublishResponse, Status> {
        let topic = self.topics.names.topic("topic", &request.topic)?;
        let settings = self.topics.publish_settings(&context, &topic).await;
        let to_native = |message: pubsub::PubsubMessage| v1::Message {
            payload: message.data,
            key: message.ordering_key,
            attributes: message.attributes,
            ..v1::Message::default()
        };
        let mut messages: Vec<_> = request.messages.into_iter().map(to_native).collect();
        let results = if messages.iter().any(is_large) || check::batch(&messages).is_err() {
            validate(&mut messages, settings.data_bytes_max).map_err(translate)?;
            self.push_stream(&context, topic, settings.ack_level, messages).await?
        } else {
            let request = v1::PushRequest {
                topic,
                messages,
                ack_level: settings.ack_level.into(),
                require_topic: true,
            };
            self.topics.native.call(&context, push_service::PUSH, request).await?.results
        };
        let errors = || results.iter().map(|result| result.error.as_ref().map(status::from_message));
        if let Some(error) = errors().flatten().next().map(translate) {
            let is_nothing_stored = errors().all(|error| error.as_ref().is_some_and(status::is_not_stored));
            return Err(if is_nothing_stored { error } else { status::maybe_stored(&error) });
        }
        // Below ORDERED, a message has no ID yet.
        let id = |result: v1::PushResult| {
            if result.message_id > 0 { result.message_id.to_string() } else { result.receipt }
        };
        Ok(pubsub::PublishResponse { message_ids: results.into_iter().map(id).collect() })
    }

    /// Pushes messages that do not fit into one `Push`, and returns their results in order.
    async fn push_stream(
        &self,
        context: &CallContext,
        topic: String,
        ack_level: AckLevel,
        messages: Vec<v1::Message>,
    ) -> Result<Vec<v1::PushResult>, Status> {
        let (sender, mut receiver) = self.topics.native.open(context, push_service::PUSH_STREAM);
        let (count, ack_level) = (messages.len(), ack_level.into());
        let empty = v1::PushStreamRequest { topic, ack_level, require_topic: true, ..Default::default() };
        let receive = async {
            let mut results = Vec::with_capacity(count);
            while let Some(response) = receiver.next().await? {
                results.extend(response.results);
            }
            Ok(results)
        };
        // If the stream closes early, the receiver has the reason.
        let (_, results) = futures::join!(send_all(sender, empty, messages), receive);
        let mut results = results.map_err(|error| status::maybe_stored(&error))?;
        if results.len() != count {
            return Err(Status::unavailable("the push has ended before all messages had a result"));
        }
        results.sort_unstable_by_key(|result| result.index);
        Ok(results.into_iter().map(|result| result.result.unwrap_or_default()).collect())
    }
}

fn is_large(message: &v1::Message) -> bool {
    message.payload.len() > PAYLOAD_INLINE_BYTES_MAX
}

/// Checks all messages before the first is pushed, because a stream would reject only the invalid ones.
fn validate(messages: &mut [v1::Message], data_bytes_max: u64) -> Result<(), Status> {
    for (index, message) in messages.iter_mut().enumerate() {
        check::payload(index, message, data_bytes_max, "are allowed in this topic")?;
        let payload = mem::take(&mut message.payload);
        check::message(index, message)?;
        message.payload = payload;
    }
    Ok(())
}

/// Sends `messages` in full batches and in chunks, and closes the stream. `empty` has the fields that all batches share.
async fn send_all(
    sender: Sender<v1::PushStreamRequest>,
    empty: v1::PushStreamRequest,
    messages: Vec<v1::Message>,
) -> Result<(), StreamClosed> {
    let (mut batch, mut bytes) = (empty.clone(), 0);
    for mut message in messages {
        if is_large(&message) {
            let payload = mem::take(&mut message.payload);
            batch.large =
                Some(v1::LargeMessage { message: Some(message), payload_bytes: payload.len() as u64 });
            sender.send(&mem::replace(&mut batch, empty.clone())).await?;
            bytes = 0;
            for data in payload.chunks(PAYLOAD_CHUNK_BYTES as usize) {
                let chunk = Some(v1::PayloadChunk { data: payload.slice_ref(data), ..Default::default() });
                sender.send(&v1::PushStreamRequest { chunk, ..Default::default() }).await?;
            }
            continue;
        }
        if batch.messages.len() == BATCH_MESSAGES_MAX || bytes + check::size(&message) > BATCH_BYTES_MAX {
            sender.send(&mem::replace(&mut batch, empty.clone())).await?;
            bytes = 0;
        }
        bytes += check::size(&message);
        batch.messages.push(message);
    }
    if batch.messages.is_empty() { Ok(()) } else { sender.send(&batch).await }
}
