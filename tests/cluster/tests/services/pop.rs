//! The pop servers of three datacenters, with all services that they call.

mod access;
mod archive;
mod batches;
mod cluster;
mod commits;
mod compaction;
mod consume;
mod consumer_groups;
mod coordinators;
mod cut_off;
mod dead_letters;
mod diagnosis;
mod expiry;
mod extremes;
mod faults;
mod fetching;
mod filters;
mod forwarding;
mod gateway_calls;
mod idle;
mod idle_partitions;
mod lag;
mod log;
mod merging;
mod modes;
mod overload;
mod partition_calls;
mod popping;
mod positions;
mod quotas;
mod reads;
mod redrive;
mod replays;
mod replicas;
mod resizing;
mod response_sizes;
mod slow_readers;
mod storage_quotas;
mod stuck;
mod subscriptions;
mod takeovers;
mod traces;
mod transactions;
mod ttl;
mod webhooks;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use tokio::time::{Instant, sleep};
use trunkline_api::status::{self, reason};
use trunkline_api::v1::pop_service;
use trunkline_api::v1::start_position::At;
use trunkline_api::{Code, Status, v1};
use trunkline_pop::Options;
use trunkline_rpc::{Authentication, CallOptions, Peer, TrafficClass};
use trunkline_testkit::MapBuilder;
use trunkline_testkit::fixture::{node, policy, principal};
use trunkline_testkit::network::Side;
use trunkline_testkit::process::EPOCH_MS;
use trunkline_types::Role;
use trunkline_types::access::Permission;
use trunkline_types::access::Permission::{Consume, Manage, Push};
use trunkline_types::limits::{READ_THROUGH_AFTER, WAITING_POPS_MAX};
use trunkline_wire::convert::{StoredMessage, timestamp};
use trunkline_wire::internal::RecordProperties;

use self::cluster::TestCluster;
use crate::harness::appends::AppendBehavior;
use crate::harness::node::TestNode;
use crate::harness::topics::{CHUNK_BYTES, Topics};
use crate::harness::{Harness, call, until};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);

const EARLIEST: At = At::Earliest(v1::Earliest {});

const LATEST: At = At::Latest(v1::Latest {});

/// Returns a message without properties and without a deduplication key.
fn stored(content: v1::Message) -> StoredMessage {
    StoredMessage { content, ..StoredMessage::default() }
}

/// Returns the message IDs of `deliveries`, and asserts that each payload matches its ID.
fn ids(deliveries: &[v1::Delivery]) -> Vec<u64> {
    let id = |delivery: &v1::Delivery| {
        let received = delivery.message.as_ref().unwrap();
        let payload = String::from_utf8(received.message.as_ref().unwrap().payload.to_vec()).unwrap();
        assert_eq!(payload, received.message_id.to_string(), "I3: the payload belongs to this ID");
        received.message_id
    };
    deliveries.iter().map(id).collect()
}

fn tokens(deliveries: &[v1::Delivery]) -> Vec<Bytes> {
    deliveries.iter().map(|delivery| delivery.token.clone()).collect()
}

fn reason_of(error: &Status) -> (Code, String) {
    (error.code(), status::reason_of(error).unwrap_or_default())
}

fn read_request() -> v1::ReadRequest {
    v1::ReadRequest { topic: "t".to_owned(), ..Default::default() }
}

fn pop_request() -> v1::PopRequest {
    v1::PopRequest { topic: "t".to_owned(), consumer: "c".to_owned(), ..Default::default() }
}

/// Returns a request that resets the option `path`.
fn update_request(path: &str) -> v1::UpdateSubscriptionRequest {
    let update_mask = Some(prost_types::FieldMask { paths: vec![path.to_owned()] });
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    v1::UpdateSubscriptionRequest { topic, consumer, update_mask, ..Default::default() }
}
