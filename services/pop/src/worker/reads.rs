//! Executes a dispatcher's reads at the stores.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use trunkline_delivery::dispatcher::StoreRead;
use trunkline_delivery::filter::Filter;
use trunkline_ports::{Process, trace};
use trunkline_types::{MessageId, TopicId};

use super::in_flight::{InFlight, RetryDelay, finished};
use crate::stores::{ReadBatch, ReadError, ReadRange};
use crate::worker::context::WorkerContext;

/// How long one long poll waits at a store.
const LONG_POLL_WAIT: Duration = Duration::from_secs(10);
/// The size limit of a read while the server's memory budget is exceeded. A read still returns at least one
/// message.
const READ_BYTES_WHEN_FULL: u64 = 64 << 10;

pub(super) type ReadResult = Result<ReadBatch, ReadError>;

/// The reads that one dispatcher has in flight.
pub(super) struct Reads {
    /// The read of existing messages.
    immediate: Option<InFlight<ReadResult>>,
    /// The long poll for new messages.
    long_poll: Option<InFlight<ReadResult>>,
    retry: RetryDelay,
    /// The subscription's filter, which never changes.
    filter: Option<Arc<Filter>>,
}

impl Reads {
    pub(super) fn new(filter: Option<Filter>) -> Self {
        Self { immediate: None, long_poll: None, retry: RetryDelay::new(), filter: filter.map(Arc::new) }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.immediate.is_none() && self.long_poll.is_none()
    }

    /// Starts a read, and cancels the previous one of the same kind. `further` has the ranges to read after `request`.
    pub(super) fn start(
        &mut self,
        context: &WorkerContext,
        topic: TopicId,
        request: StoreRead,
        further: Vec<Range<MessageId>>,
    ) {
        let (stores, filter) = (context.stores.clone(), self.filter.clone());
        let bytes_max = if context.memory.is_full() { READ_BYTES_WHEN_FULL } else { u64::MAX };
        let range = ReadRange {
            topic,
            from: request.from,
            messages_max: request.messages_max,
            bytes_max: request.bytes_max.min(bytes_max),
            wait: if request.wait { LONG_POLL_WAIT } else { Duration::ZERO },
            filter: None,
        };
        let reading = trace::scope(trace::current(), async move {
            stores.read_ranges(ReadRange { filter: filter.as_deref(), ..range }, &further).await
        });
        let read = InFlight::new(request.number, reading);
        *(if request.wait { &mut self.long_poll } else { &mut self.immediate }) = Some(read);
    }

    /// Resolves with the number and the result of a read. Pending while none is in flight. Cancel safe.
    pub(super) async fn next(&mut self) -> (u64, ReadResult) {
        let (read, result) = tokio::select! {
            biased;
            done = finished(&mut self.immediate) => done,
            done = finished(&mut self.long_poll) => done,
        };
        if result.is_ok() {
            self.retry.reset();
        }
        (read.number, result)
    }

    /// Returns the delay after a failed read. It grows until a read succeeds.
    pub(super) fn retry_ms(&mut self, process: &Process) -> u64 {
        self.retry.next_ms(process)
    }
}
