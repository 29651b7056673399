//! The `send` spans of the messages of one call.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;

use trunkline_api::v1::{Message, PushResult};
use trunkline_api::{Status, status, trace};
use trunkline_rpc::spans::{MESSAGE_ID, Operation, PendingSpan};
use trunkline_rpc::{Caller, Traces};
use trunkline_types::{MessageId, MutexExt as _, Partition, PartitionedId, TopicName};

use crate::request::batch::Members;

/// The spans of the sampled messages that have no result yet. Messages are identified by their index in the call.
pub(crate) struct SendSpans<'a> {
    traces: &'a Traces,
    caller: &'a Caller,
    pending: Mutex<BTreeMap<u64, PendingSpan>>,
}

impl<'a> SendSpans<'a> {
    pub(crate) fn new(traces: &'a Traces, caller: &'a Caller) -> Self {
        Self { traces, caller, pending: Mutex::default() }
    }

    /// Starts the spans of `messages`, of which the first has the index `first`. A sampled message without a trace context
    /// gets that of its span. Call this before the quotas, because they must count the added attributes.
    pub(crate) fn start(&self, topic: &TopicName, first: u64, messages: &mut [Message]) {
        let (call, principal) = (&self.caller.trace, self.caller.principal_tag());
        let Some(tracer) = self.traces.messages(call, principal, topic.as_str(), "") else { return };
        trace::add_contexts(messages, |offset, message| {
            let span = tracer.start(Operation::Send, None, Some(message))?;
            let context = span.context().clone();
            self.pending.locked().insert(first + offset as u64, span);
            Some(context)
        });
    }

    /// Returns the `traceparent` of the last of `members` that has a span. They all lie in `indexes`.
    pub(crate) fn last_traceparent(&self, indexes: Range<u64>, members: &[Members]) -> Option<String> {
        let is_member = |index: u64| members.iter().any(|members| members.contains(index));
        self.pending
            .locked()
            .range(indexes)
            .rfind(|(index, _)| is_member(**index))
            .map(|(_, span)| span.traceparent())
    }

    /// Ends the spans of the messages that have these results. A failed message also fails the span of the call.
    pub(crate) fn finish<'r>(&self, results: impl Iterator<Item = (u64, &'r PushResult)>) {
        let mut pending = self.pending.locked();
        if pending.is_empty() && self.caller.trace.span().is_none() {
            return;
        }
        for (index, result) in results {
            let error = result.error.as_ref().map(status::from_message);
            if let Some(error) = &error {
                self.caller.trace.fail_item(error);
            }
            let Some(span) = pending.remove(&index) else { continue };
            if result.message_id > 0 {
                let partition = Partition::new(result.partition).unwrap_or_default();
                span.attribute(
                    MESSAGE_ID,
                    PartitionedId { partition, id: MessageId(result.message_id) }.to_string(),
                );
            }
            if result.duplicate {
                span.event("duplicate");
            }
            span.set_outcome(error.as_ref().map_or(Ok(()), Err));
        }
    }

    /// Ends all remaining spans with the error of the call.
    pub(crate) fn fail_remaining(&self, error: &Status) {
        for span in std::mem::take(&mut *self.pending.locked()).into_values() {
            span.set_outcome(Err(error));
        }
    }
}
