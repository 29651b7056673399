//! Serves [Apache Kafka's protocol](https://kafka.apache.org/protocol), so that Kafka's clients work unchanged.
//!
//! The gateway runs in a process that has both a push and a pop node. It translates each request to calls of their public
//! APIs, with the same caller, so permissions and quotas apply as they do there. All gateways of a datacenter are one
//! broker. `docs/reference/kafka.md` describes the mapping, and ADR 39 the reasons for it.
//!
//! A module uses only those below it.
//!
//! | module | job |
//! |---|---|
//! | `gateway` | Passes each request to its handler, and chooses the datacenter that clients should use. |
//! | `admin` | Manages topics, settings and ACLs. |
//! | `produce`, `transactions` | Serve producers. |
//! | `groups` | Serves consumer groups and share groups. |
//! | `fetch`, `metadata` | Serve reads, and describe the brokers and topics. |
//! | `topics` | Looks up topics, and converts their IDs and settings. |
//! | `connection` | Reads, authenticates and admits the requests of one connection. |
//! | `call` | Holds the context of one request, through which handlers call the public APIs. Shares equal listings. |

mod admin;
mod call;
mod connection;
mod error;
mod fetch;
mod gateway;
mod groups;
mod metadata;
mod metrics;
mod options;
mod produce;
mod topics;
mod transactions;

pub use call::forwarding::AdminEndpoint;
pub use gateway::Gateway;
pub use options::{Brokers, Options};
