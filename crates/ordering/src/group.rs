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

pub mod digest;
pub mod entry;
pub mod fact;
pub mod history;
pub mod leader;
pub mod logs;
pub mod order_time;
pub mod producers;
pub mod replicas;
pub mod retention;
pub mod runs;
pub mod sessions;
pub mod snapshot;
pub mod state;
pub mod topics;
pub mod trims;

pub use digest::digest;
pub use entry::{
    Entry, InvalidEntry, Kind, LogPart, LogReference, PartRun, Predecessor, ProducerReference, Trim, TrimPart,
};
pub use fact::{Fact, FactsAt, OrderedRun};
pub use history::Since;
pub use leader::{HeldTopic, HeldVector, Leader, LogReport, Proposal, ProposalId, Report, Source, Verdict};
pub use logs::{Before, OpenLog};
pub use order_time::{Clocks, EntryTime, OrderTime, agreed_clock};
pub use producers::{LastPush, Producer, Producers};
pub use replicas::{Replica, Replicas};
pub use retention::Retention;
pub use runs::Run;
pub use state::{Answer, Shape, State};
pub use topics::{Standing, Topic};
