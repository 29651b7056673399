//! Executes a dispatcher's reads at the stores.
//!
//! A read also shows which messages have expired, and that the topic still exists. While there are no reads, `expiry`
//! and `deletion_check` request these facts.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::{Event, StoreRead};
use trunkline_delivery::position::Filters;
use trunkline_rpc::trace;
use trunkline_types::MessageId;
use trunkline_types::limits::POP_MESSAGES_MAX;

use super::context::Dispatched;
use super::deletion_check::DeletionCheck;
use super::expiry::ExpiryCheck;
use super::in_flight::{InFlight, RetryDelay};
use crate::stores::memory::CachedMessage;
use crate::stores::{ReadBatch, ReadError, ReadRange};

/// How long one long poll waits at a store.
const LONG_POLL_WAIT: Duration = Duration::from_secs(10);
/// The size limit of a read while the memory for cached messages is full. A read still returns at least one message.
const READ_BYTES_WHEN_FULL: u64 = 64 << 10;

/// The number of a read, and its result.
type ReadResult = (u64, Result<ReadBatch, ReadError>);

/// The error of a worker whose topic is deleted.
pub(super) struct TopicDeleted;

/// The requests that one dispatcher has in flight about its topic.
pub(super) struct Reads {
    /// The read of existing messages.
    immediate: InFlight<ReadResult>,
    /// The long poll for new messages.
    long_poll: InFlight<ReadResult>,
    retry: RetryDelay,
    /// The subscription's filters, unless they select all messages. A change needs a new dispatcher.
    filter: Option<Arc<Filters>>,
    expiry: ExpiryCheck,
    deletion: DeletionCheck,
}

impl Reads {
    pub(super) fn new(filters: &Filters) -> Self {
        Self {
            immediate: InFlight::idle(),
            long_poll: InFlight::idle(),
            retry: RetryDelay::new(),
            filter: (!filters.is_empty()).then(|| Arc::new(filters.clone())),
            expiry: ExpiryCheck::new(),
            deletion: DeletionCheck::new(),
        }
    }

    /// Starts a read, and cancels the previous one of the same kind. `further` has the ranges to read after `request`.
    pub(super) fn start(
        &mut self,
        of: &Dispatched,
        request: StoreRead,
        further: Vec<Range<MessageId>>,
        is_memory_full: bool,
    ) {
        let (stores, filter) = (of.context.stores.clone(), self.filter.clone());
        let bytes_max = if is_memory_full { READ_BYTES_WHEN_FULL } else { u64::MAX };
        let range = ReadRange {
            topic: of.key.topic,
            principal: of.principal,
            from: request.from,
            messages_max: request.messages_max,
            // A Pop can receive a batch of this size whole.
            overrun_max: POP_MESSAGES_MAX as u64,
            bytes_max: request.bytes_max.min(bytes_max),
            wait: if request.wait { LONG_POLL_WAIT } else { Duration::ZERO },
            filter: None,
        };
        let slot = if request.wait { &mut self.long_poll } else { &mut self.immediate };
        slot.start(trace::scope(trace::current(), async move {
            (
                request.number,
                stores.read_ranges(ReadRange { filter: filter.as_deref(), ..range }, &further).await,
            )
        }));
    }

    /// Returns when the next request for the topic's earliest ID may start, or `None` while one is in flight.
    pub(super) fn expiry_due(&self) -> Option<Instant> {
        self.expiry.due()
    }

    /// Requests the topic's earliest ID if that is due.
    pub(super) fn check_expiry(&mut self, of: &Dispatched) {
        self.expiry.start_if_due(&of.context.stores, of.key.topic);
    }

    /// See [`ExpiryCheck::refresh`].
    pub(super) async fn refresh_expiry(&mut self, of: &Dispatched) -> Option<MessageId> {
        self.expiry.refresh(&of.context.stores, of.key.topic).await
    }

    /// Checks whether the topic is deleted, if that is due and no read is in flight.
    pub(super) fn check_deletion(&mut self, of: &Dispatched, last_call: Instant) {
        if self.immediate.is_idle() && self.long_poll.is_idle() {
            self.deletion.start_if_due(&of.context.topics, of.key.topic, last_call);
        }
    }

    /// Waits until a request completes, and returns the event that reports its result, if it needs one. Cancel safe.
    pub(super) async fn next(
        &mut self,
        of: &Dispatched,
    ) -> Result<Option<Event<CachedMessage>>, TopicDeleted> {
        let (number, result) = tokio::select! {
            biased;
            done = self.immediate.finished() => done,
            done = self.long_poll.finished() => done,
            earliest = self.expiry.earliest() => return Ok(Some(Event::Trimmed { earliest })),
            is_deleted = self.deletion.is_deleted() => return if is_deleted { Err(TopicDeleted) } else { Ok(None) },
        };
        match result {
            Ok(batch) => {
                self.retry.reset();
                self.expiry.postpone();
                self.deletion.postpone();
                Ok(Some(to_event(number, batch)))
            }
            Err(ReadError::Deleted) => Err(TopicDeleted),
            Err(error) => {
                debug!(topic = %of.key.topic, %error, "read failed, retrying");
                let corrupt_id = if let ReadError::Corrupt(id) = error { Some(id) } else { None };
                let retry_ms = self.retry.next_ms(&of.context.ctx.process);
                Ok(Some(Event::ReadFailed { number, retry_ms, corrupt_id }))
            }
        }
    }
}

fn to_event(number: u64, mut batch: ReadBatch) -> Event<CachedMessage> {
    let (further, first_id, earliest) = (std::mem::take(&mut batch.further), batch.first_id, batch.earliest);
    if !further.is_empty() {
        let with_ids = |ReadBatch { first_id, messages, filtered, .. }| {
            first_id.up_to(MessageId::MAX).zip(CachedMessage::of_read(first_id, messages, filtered))
        };
        let messages = std::iter::once(batch).chain(further).flat_map(with_ids).collect();
        return Event::ReadRanges { number, messages, earliest };
    }
    if batch.lost {
        return Event::Lost { number, id: first_id };
    }
    let messages = CachedMessage::of_read(first_id, batch.messages, batch.filtered);
    let has_more = first_id + (messages.len() as u64) <= batch.watermark;
    Event::Read { number, first_id, messages, has_more, earliest }
}
