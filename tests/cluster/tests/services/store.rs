//! The message stores, with voters. The tests take the place of the push and pop servers.

mod cluster;
mod reader;

mod archive;
mod archive_index;
mod archive_reads;
mod archive_sweep;
mod batches;
mod catch_up;
mod chaos;
mod compacted_reads;
mod compaction;
mod conditional;
mod copies;
mod full_disk;
mod identity;
mod large;
mod load;
mod one_datacenter;
mod order;
mod peers;
mod producers;
mod reading;
mod reads;
mod repair;
mod replace;
mod resize;
mod restore;
mod retention;
mod roles;
mod routes;
mod scrub;
mod storage_quotas;
mod three_datacenters;
mod times;
mod timestamps;
mod timing;
mod traces;
mod transactions;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::v1::{AckLevel, Compression, Message, TopicOptions};
use trunkline_api::{Code, Status, status};
use trunkline_message_store::{COLUMN_FAMILIES, Options};
use trunkline_ports::ColumnFamily;
use trunkline_rpc::{CallOptions, Peer, Receiver, Sender, TrafficClass};
use trunkline_testkit::network::Side;
use trunkline_testkit::storage::Damage;
use trunkline_testkit::{MapBuilder, Random, SimulatedNode, eventually};
use trunkline_types::{Bucket, ByteSize, LogId, Phase, ProducerId, ProducerSeq, Role, TopicId};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::append_result::Kind;
use trunkline_wire::internal::{Ordered, ReadRequest, ReadResponse, RecordProperties, StoredBatch};

use self::cluster::{Cluster, Pusher, batch, bodies, bodies_of, stored_size};
use crate::harness::LONG;

const NYC: &str = "nyc-message-store-1";
const ONE: &str = "nyc-message-store-1";
const SEA: &str = "sea-message-store-1";
const TWO: &str = "nyc-message-store-2";
const MCI: &str = "mci-message-store-1";

fn family(name: &str) -> ColumnFamily {
    *COLUMN_FAMILIES.iter().find(|family| family.name == name).expect("a column family of stores")
}

fn one_datacenter() -> MapBuilder {
    MapBuilder::with_datacenters(&["nyc"])
}

/// Returns three datacenters with one store each, and one bucket.
fn one_store_each() -> MapBuilder {
    MapBuilder::three_datacenters().nodes(Role::MessageStore, 1).buckets(1).groups(1, 1)
}
