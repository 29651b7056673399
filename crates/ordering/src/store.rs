//! A store's in-memory state: its origin logs, its index of the committed order, and its watermarks.
//!
//! The message-store service is the *driver* of these types. It does all I/O, and passes times as durations
//! since its start.
//!
//! - [`catalog`]: all logs, topics and groups of the store.
//! - [`log`], [`runs`], [`topic`]: one log's progress, its unordered records, and one topic's index.
//! - [`events`]: applies order events to the catalog. [`copy`] applies an index that was copied from another
//!   store.
//! - [`producers`]: enforces the producer limits.
//! - `closed`: the set of closed logs. [`unknown`]: records whose topic has not been created.
//! - [`trim`]: deletes trimmed and discarded records. [`sizes`]: measures topics that have a retention size.
//! - [`reports`], [`progress`], [`topic_progress`]: the reports that the store sends to ordering groups.
//! - [`source`]: chooses the replica from which a follower fetches a log.
//! - [`incarnations`]: detects peers whose data directory was copied or rolled back.
//! - [`pending_payloads`]: records whose large payload has not arrived yet.
//! - [`appends`]: pushes that wait for a response. [`rollover`]: starts an overtaking log after an outage.
//!
//! **Invariant** (I3): IDs are accepted only if they continue their topic, and records only if they continue
//! their log.
//!
//! **Invariant** (I2): a record is reported only after the driver has confirmed that it is durable.

pub mod appends;
pub mod catalog;
mod closed;
pub mod copy;
pub mod events;
pub mod incarnations;
pub mod log;
pub mod pending_payloads;
pub mod producers;
pub mod progress;
pub mod reports;
pub mod rollover;
pub mod runs;
pub mod sizes;
pub mod source;
pub mod topic;
pub mod topic_progress;
pub mod trim;
pub mod unknown;

#[cfg(test)]
mod tests;

pub use appends::{AppendStage, AppendUpdate, PendingAppends};
pub use catalog::{Catalog, CatalogEffect};
pub use copy::{CopiedIndex, CopiedLog, CopiedTopic};
pub use events::{EntryEvents, InconsistentEvent, OrderEvent, RowWrite, StagedChange};
pub use incarnations::IncarnationTracker;
pub use log::{AcceptResult, LogNo, LogState};
pub use pending_payloads::{PendingPayloads, QuotaKey};
pub use producers::{ProducerLimitError, ProducerTracker};
pub use progress::{LogProgress, StoreProgress};
pub use reports::{LogReport, Report, Reporter};
pub use rollover::LogRollover;
pub use runs::{Run, RunWindow};
pub use sizes::{SizeChunk, SizeTracker};
pub use source::{SourceCandidate, SourceRequest, SourceSelector};
pub use topic::{IndexRun, TopicIndex};
pub use topic_progress::TopicProgressReporter;
pub use trim::{Discarded, DurableEnds, PurgeBatch, PurgePlan, TRIMMED_TOPIC};
pub use unknown::UnknownTopics;
