//! The part of ordering that runs in a store: which messages it has, their IDs, and which it may serve or delete.
//!
//! The message-store service is the *driver* of these types. It does all I/O, and passes times as durations since its
//! start. It keeps its state in a database of *rows*, and methods that change the state return the rows to write.
//!
//! - [`Catalog`] holds all [origin logs](crate#logs) ([`LogState`]), topics ([`TopicIndex`]) and producers
//!   ([`ProducerTracker`]) of the store. It applies [`OrderEvent`]s and copies of another store's index
//!   ([`CopiedIndex`]), and plans deletions from disk ([`PurgePlan`]).
//! - [`ArchiveIndex`] lists the objects that hold a topic's archived messages.
//! - [`Reporter`] and [`TopicProgressReporter`] build the reports that the store sends to
//!   [ordering groups](crate#ordering).
//! - [`PendingAppends`] decides when a push is acknowledged.
//! - [`ConditionalAppends`] tracks the conditional (I13) and transactional pushes that have no result yet.
//! - [`DependencyPlanner`] keeps a new batch behind the earlier pushes to its partition (I8).
//! - [`LogRollover`] starts a new origin log after an outage.
//! - [`PendingPayloads`] holds replicated records whose large payload has not arrived yet.
//! - [`Backlog`] decides whether the store has caught up during a resize.
//! - [`RoundBuilder`] and [`ReleaseFailover`] decide which delayed messages the store releases, and when.
//! - [`SizeTracker`] measures the size of a topic.
//! - [`UnknownTopics`] detects records whose topic is never created.
//!
//! **Invariant** (I3): IDs are accepted only if they continue their topic, and records only if they continue their log.
//!
//! **Invariant** (I2): a record is reported only after the driver has confirmed that it is durable.

mod appends;
mod archive;
mod backlog;
mod catalog;
mod conditional;
mod dependencies;
mod effects;
mod index_rows;
mod inputs;
mod log;
mod pending_payloads;
mod producers;
mod purge;
mod release;
mod reports;
mod rollover;
mod sizes;
mod topic;
mod unknown;

#[cfg(test)]
mod tests;

pub use crate::group::{Dependency, LogReport, OrderEvent, Report, Run};
pub use appends::{AppendProgress, AppendStage, AppendUpdate, PendingAppends};
pub use archive::ArchiveIndex;
pub use backlog::Backlog;
pub use catalog::{BucketCatalog, Catalog, GroupCatalog, LogCatalog, TopicCatalog};
pub use conditional::{ConditionalAppends, ConflictResults, latest_writer};
pub use dependencies::{DependencyPlanner, Writer};
pub use effects::{
    BucketState, CatalogEffect, Discarded, LogProgress, RowWrite, StagedChange, StoreProgress,
};
pub use index_rows::{Hold, IndexRun};
pub use inputs::{CopiedIndex, CopiedLog, CopiedTopic, EntryEvents, InconsistentEvent};
pub use log::{AcceptResult, LogNo, LogState};
pub use pending_payloads::{PendingPayloads, QuotaKey};
pub use producers::{ProducerLimitError, ProducerTracker};
pub use purge::{MergePlan, PurgeBatch, PurgePlan, TRIMMED_TOPIC};
pub use release::{ReleaseFailover, RoundBuilder};
pub use reports::{Reporter, TopicProgressReporter};
pub use rollover::LogRollover;
pub use sizes::{SizeChunk, SizeTracker};
pub use topic::{TopicIndex, TransactionBounds};
pub use unknown::UnknownTopics;
