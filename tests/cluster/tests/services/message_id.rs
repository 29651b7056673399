//! The voters of the ordering groups. The tests take the place of the stores, and script their sessions.

mod archive;
mod changes;
mod cluster;
mod commit_clock;
mod entries;
mod groups;
mod leader_moves;
mod policy;
mod producers;
mod releases;
mod restore;
mod sessions;
mod store;
mod topics;

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::TopicOptions;
use trunkline_api::{Code, Status};
use trunkline_message_id::Options;
use trunkline_testkit::fixture::{SimulatedNode, node};
use trunkline_types::{GroupId, NodeId, Role, TopicId};
use trunkline_wire::internal::{
    LogReport, OrderCreateTopicRequest, OrderUpdateTopicRequest, Run, order_event, order_service,
};

use self::cluster::{Cluster, DATACENTERS};
use crate::harness::until;
