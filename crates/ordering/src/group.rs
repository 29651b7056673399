//! The part of ordering that runs in a message-id node: the Raft state machine of an [ordering group](crate#ordering),
//! and the logic of its leader.
//!
//! ```text
//! stores --Report--> Leader --Entry--> Raft --> GroupState --OrderEvent--> stores
//! ```
//!
//! - [`GroupState`] is the replicated state machine. It applies an [`Entry`], most often an [`Assignment`], which gives
//!   stored messages their IDs. Its tables are [`TopicTable`], [`LogTable`], [`ProducerTable`], [`TransactionTable`] and
//!   [`EventHistory`].
//! - [`Leader`] decides which entries to propose. Its inputs are the state, the group's [`Replicas`], and each store's
//!   [`Report`]s and [`StoreProgress`].
//! - [`OrderEvent`] is a result of an applied entry. Stores build their index from these events.
//! - [`CommitClock`] computes the timestamps in the entries.
//!
//! **Invariant** (I3): entries carry no IDs, and each is validated against the state when it is applied. Late, repeated
//! and reordered proposals from any leader are therefore harmless.
//!
//! **Invariant** (I10): a store counts as having a record only if it has reported so in a live session.

mod archive;
mod assignment;
mod commit_time;
mod compaction;
mod encoding;
mod entry;
mod event;
mod expiry;
mod history;
mod leader;
mod logs;
mod producers;
mod recovery;
mod replicas;
mod report;
mod retention;
pub(crate) mod run_window;
mod snapshot;
mod state;
mod topics;
mod transactions;

pub use assignment::{Assignment, LogPart, LogReference, PartRun, ProducerReference, RunKind};
pub use commit_time::{CommitClock, EntryTime, VoterClocks};
pub use entry::{
    ApplyResult, CompactEntry, CompactionBounds, CompactionOutcome, CompactionStep, Cutover, DrainedStore,
    Entry, Trim, TrimPart, Upload, WrittenCopies,
};
pub use event::{EntryEvents, OrderEvent, OrderedRun};
pub use expiry::{Expiry, Generation};
pub use history::{EventHistory, HistoryRead};
pub use leader::{Leader, Proposal, ProposalId, ReportOutcome};
pub use logs::{LogDependency, LogTable, OpenLog};
pub use producers::{LastPush, Producer, ProducerTable};
pub use replicas::{GroupLayout, Replica, Replicas};
pub use report::{
    Dependency, LogReport, Predecessor, Report, ReportSource, Run, StoreProgress, TopicProgress, digest,
};
pub use retention::{CompactionPolicy, Retention};
pub use snapshot::InvalidSnapshot;
pub use state::GroupState;
pub use topics::{Topic, TopicStatus, TopicTable};
pub use transactions::{OpenRecords, TransactionTable};
