//! The message store: writes origin logs, replicates them, indexes the committed order and serves reads.
//!
//! Its callers are push and pop servers, never clients. The message-id service decides the order of messages,
//! and the subscription-position service tracks acknowledgements.
//!
//! A store writes, replicates, repairs and returns whole batches of records. Only `hidden_logs` and `read::duplicates` open them.
//!
//! A task, the `worker`, owns all mutable state of its buckets. The cluster map can divide the buckets among several workers,
//! which share only the disk. A worker is divided into components, each of which has its own
//! inputs and its own network tasks.
//!
//! A module uses only those below it.
//!
//! | module | responsibility |
//! |---|---|
//! | `startup` | Recovers and starts the workers. |
//! | `service`, `worker` | Implement the RPCs, and route the inputs to the components. |
//! | `describe` | Reports the state of many topics at once. |
//! | `archive` | Moves old messages to objects, and deletes and repairs those. |
//! | `hidden_logs` | Releases delayed messages, and compacts partitions. |
//! | `retention` | Measures topics, and deletes trimmed records from disk. |
//! | `recovery` | Copies missing data from other stores. |
//! | `write` | Appends and replicates records, and indexes their IDs. |
//! | `read` | Serves reads from pop servers. |
//! | `rpc_context` | Holds the resources of the tasks outside the worker. |
//! | `objects` | Encodes the objects of archived messages, and reaches their locations. |
//! | `repair` | Finds corrupt data, and replaces it from other stores. |
//! | `state` | Holds the catalog and the other state that the worker's components share. |
//! | `mailbox` | Carries inputs to the worker, and its messages to the streams. |
//! | `disk` | Defines, reads and writes the on-disk format. |
//!
//! The store's role in each bucket follows from the cluster map, and can change while it runs (`worker::roles`).
//!
//! **Invariant** (I1, I2): a record is acknowledged or reported as durable only after `Storage::write` has
//! resolved.
//!
//! **Invariant** (I10): records are deleted only because of a committed order event, for example if they lie
//! beyond a log's committed end. Chunks are deleted with their record, or if they never had one. A whole bucket is
//! deleted only if a committed map no longer assigns it to the store, and the store was a learner or a drained leaver.

mod archive;
mod convert;
mod describe;
mod disk;
mod error;
mod hidden_logs;
mod layout;
mod limits;
mod mailbox;
mod metrics;
mod objects;
mod options;
mod payload_stream;
mod read;
mod recovery;
mod repair;
mod retention;
mod rpc_context;
mod service;
mod startup;
mod state;
mod worker;
mod write;

pub use disk::journal::JournaledStorage;
pub use disk::keys::COLUMN_FAMILIES;
pub use disk::worker_rows::worker_rows;
pub use error::StartError;
pub use options::{ArchiveOptions, Options};
pub use startup::start;
