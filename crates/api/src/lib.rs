//! Trunkline's public gRPC API, shared by clients and servers. It contains nothing of the protocol between
//! nodes, which is in `trunkline-wire`.
//!
//! - [`v1`]: the messages and methods, generated from `proto/trunkline/v1`.
//! - [`admin_v1`]: the same for the admin API. [`access`] converts its grants, quotas and revocations.
//! - [`gateway_v1`]: the same for the methods that only gateways call, which are not public.
//! - [`pubsub`]: the same for the Google Cloud Pub/Sub API.
//! - [`upgrade`]: the feature versions of a node, and the paths of the admin methods in the previous release.
//! - [`method`]: the type of method constants such as [`v1::push_service::PUSH`].
//! - [`status`]: gRPC errors with `google.rpc` details.
//! - [`cause`]: those details as a type.
//! - [`retry`]: the classes of errors that decide about retries.
//! - [`batch`]: the encoding of a batch of messages.
//! - [`ack_token`]: the part of an ack token that selects messages.
//! - [`check`]: validation of pushed messages and topic options.
//! - [`topic_limits`]: the rules of prefix quotas for topics.
//! - [`partitions`]: the partition that a request names, and the options of each partition.
//! - [`subscription_options`]: the defaults, limits and descriptions of the subscription options.
//! - [`webhook`]: the same for the option `webhook`, and the parts of its URL.
//! - [`condition`]: the state of a subscription, by severity.
//! - [`consumer_groups`]: the identity, size and topics of a consumer group's members.
//! - [`entries`]: the limit on list and map entries that applies before a request is decoded.
//! - [`convert`]: conversions of durations and timestamps.
//! - [`trace`]: the trace context of a call or a message.

pub mod access;
pub mod ack_token;
pub mod admin_v1;
mod archive;
pub mod batch;
pub mod cause;
pub mod check;
pub mod condition;
pub mod consumer_groups;
mod content;
pub mod convert;
mod delay;
mod descriptors;
pub mod entries;
pub mod gateway_v1;
pub mod group_settings;
mod labels;
pub mod method;
pub mod partitions;
pub mod pubsub;
mod restore;
mod retention;
pub mod retry;
pub mod share_groups;
pub mod status;
pub mod subscription_options;
pub mod tombstones;
pub mod topic_limits;
pub mod trace;
pub mod upgrade;
pub mod v1;
pub mod webhook;

pub use descriptors::DESCRIPTORS;
pub use prost::{Message, Name};
pub use tonic::{Code, Status};
