//! Order events in the form in which a store receives them.

use thiserror::Error;
use trunkline_types::{LogId, MessageId, Sequence, TopicId};

use crate::group::{self, OrderEvent};

/// The events of one Raft entry, owned by the store that has received them.
pub type EntryEvents = group::EntryEvents<Vec<OrderEvent>>;

/// The error for a result of a Raft entry (an [order event](crate#events)) that does not follow from those that the
/// store has applied, for example because it leaves a gap in a topic's IDs. The event was not applied, but the events
/// before it were.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InconsistentEvent {
    /// The event refers to a log number that no `LogOpened` event has defined.
    #[error("an order event refers to log number {0}, which was not opened")]
    UnknownNumber(u32),
    /// The event's records do not start at the log's first unordered sequence.
    #[error("an order event orders log {log} from {from}, but this store has it ordered up to {ordered}")]
    LogGap {
        /// The log's ID.
        log: LogId,
        /// The event's first sequence.
        from: Sequence,
        /// The first unordered sequence in this store.
        ordered: Sequence,
    },
    /// The event's IDs do not start at the topic's next ID.
    #[error("an order event assigns ID {first} in topic {topic}, but this store expects {next}")]
    TopicGap {
        /// The topic's ID.
        topic: TopicId,
        /// The event's first message ID.
        first: MessageId,
        /// The topic's next message ID in this store.
        next: MessageId,
    },
}
