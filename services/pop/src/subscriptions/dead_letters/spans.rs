//! The spans of dead letters and redrives. A copy keeps the trace context of its message, so both join that trace.

use std::borrow::Borrow;

use trunkline_api::v1;
use trunkline_rpc::spans::{MESSAGE_ID, MessageTracer, Operation, PendingSpan};
use trunkline_types::{MessageId, Partition, PartitionedId, TopicName};

use crate::error::PopError;
use crate::shared::stores::append::PushOutcome;

/// The spans of the sampled messages of one push, each with the ID by which the [`PushOutcome`] identifies its message.
pub(super) struct CopySpans(Vec<(MessageId, PendingSpan)>);

impl CopySpans {
    /// Starts the spans of `messages`, which are in the topic `source`. `tracer` names the topic of the copies.
    pub(super) fn start(
        tracer: Option<MessageTracer<'_>>,
        operation: Operation,
        source: &TopicName,
        messages: impl Iterator<Item = (MessageId, impl Borrow<v1::ReceivedMessage>)>,
    ) -> Self {
        let Some(tracer) = tracer else { return Self(Vec::new()) };
        let spans = messages.filter_map(|(id, received)| {
            let received: &v1::ReceivedMessage = received.borrow();
            let span = tracer.start(operation, None, received.message.as_ref())?;
            span.attribute("messaging.trunkline.source.name", source.to_string());
            span.attribute("messaging.trunkline.source.message.id", received.partitioned_id().to_string());
            Some((id, span))
        });
        Self(spans.collect())
    }

    /// Ends the spans of a push to `partition`. Those of the messages that have not moved fail with `error`.
    pub(super) fn finish(self, partition: Partition, outcome: &PushOutcome, error: &PopError) {
        for (id, span) in self.0 {
            if let Some(copy) = outcome.copies.get(&id) {
                span.attribute(MESSAGE_ID, PartitionedId { partition, id: *copy }.to_string());
            }
            let error = outcome.failed.contains(&id).then(|| error.to_status());
            span.set_outcome(error.as_ref().map_or(Ok(()), Err));
        }
    }
}
