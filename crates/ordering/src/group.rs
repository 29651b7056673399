//! The Raft state machine of an ordering group, and the leader's logic that turns reports from stores into
//! proposals.
//!
//! Stores report which records are durable. The leader proposes an assignment for the records that are
//! durable in two datacenters. Applying it gives them message IDs and produces order events, which voters
//! stream to the stores.
//!
//! - [`entry`]: the Raft entries and their encoding.
//! - [`state`]: the state that results from applying entries. Its tables are [`topics`], [`logs`] and
//!   [`producers`].
//! - [`event`] and [`history`]: order events, retained until they are durable in two datacenters.
//! - [`retention`] and [`trims`]: when messages expire, and how they are removed.
//! - [`snapshot`]: the encoding of the whole state.
//! - [`leader`]: decides what to propose. Its inputs are the state, [`sessions`], [`runs`] and [`replicas`].
//! - [`commit_time`]: commit time, which dates messages, and retention time, which expires them.
//! - [`mod@digest`]: the checksum of a report session.
//!
//! **Invariant** (I3): entries carry no IDs, and each is validated against the state when it is applied.
//! Late, repeated and reordered proposals from any leader are therefore harmless.
//!
//! **Invariant** (I10): a store counts as having a record only if it has reported so in a live session.

pub mod commit_time;
pub mod digest;
pub mod entry;
pub mod event;
pub mod history;
pub mod leader;
pub mod logs;
pub mod producers;
pub mod replicas;
pub mod retention;
pub mod runs;
pub mod sessions;
pub mod snapshot;
pub mod state;
pub mod topics;
pub mod trims;

pub use commit_time::{CommitClock, EntryTime, VoterClocks, agreed_clock};
pub use digest::digest;
pub use entry::{
    Entry, InvalidEntry, LogPart, LogReference, PartRun, Predecessor, ProducerReference, RunKind, Trim,
    TrimPart,
};
pub use event::{EntryEvents, OrderEvent, OrderedRun};
pub use history::HistoryRead;
pub use leader::{
    Leader, LogReport, Proposal, ProposalId, Report, ReportOutcome, ReportSource, StoreProgress,
    TopicProgress,
};
pub use logs::{LogDependency, OpenLog};
pub use producers::{LastPush, Producer, ProducerTable};
pub use replicas::{Replica, Replicas};
pub use retention::Retention;
pub use runs::Run;
pub use state::{ApplyResult, GroupLayout, GroupState};
pub use topics::{Topic, TopicStatus};
