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
pub mod awaiting;
pub mod boots;
pub mod catalog;
mod closed;
pub mod copy;
pub mod facts;
pub mod held;
pub mod log;
pub mod producers;
pub mod reports;
pub mod runs;
pub mod sizes;
pub mod source;
pub mod succession;
pub mod told_topics;
pub mod topic;
pub mod trim;
pub mod unknown;

#[cfg(test)]
mod tests;

pub use appends::{Answer, Appends, Level};
pub use awaiting::{Awaiting, Share};
pub use boots::Boots;
pub use catalog::{Catalog, Effect};
pub use copy::{Copied, CopiedLog, CopiedTopic};
pub use facts::{Fact, FactsAt, Inconsistent, Row, Settled};
pub use held::{Held, LogHeld};
pub use log::{Accepted, Log, LogNo};
pub use producers::{Producers, Unfit};
pub use reports::{LogReport, Report, Reports};
pub use runs::{Run, RunWindow};
pub use sizes::{Chunk, Sizes};
pub use source::{Ask, Candidate, Pull};
pub use succession::Succession;
pub use told_topics::ToldTopics;
pub use topic::{IndexRun, Topic};
pub use trim::{GONE, Purge, Purged, Void, Written};
pub use unknown::UnknownTopics;
