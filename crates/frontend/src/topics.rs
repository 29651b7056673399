//! Topic metadata for push and pop servers.
//!
//! - [`TopicClient`] looks up topics at the voters of the ordering groups, and follows their change feeds.
//! - [`TopicEditor`] changes topics, and enforces the quotas of topic prefixes.
//! - [`delays`] and [`backups`] have the requests about delayed messages, backups and restores.
//! - [`TopicClient::describe`] asks the stores for the state of many topics at once.
//! - [`TopicResolver`] resolves names through a cache, the nodes of this datacenter, and finally a quorum.

pub mod backups;
mod client;
mod creation_locks;
pub mod delays;
mod describe;
mod editor;
mod quota_counts;
mod resolver;

pub use client::{Reach, TopicClient};
pub use creation_locks::CreationLocks;
pub use editor::TopicEditor;
pub use quota_counts::QuotaCounts;
pub use resolver::{LookupError, TopicInfo, TopicResolver};
