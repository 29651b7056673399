//! Metadata: the brokers, and the topics with their partitions. It also creates topics on request.

use std::collections::BTreeSet;

use tokio::time::Instant;
use trunkline_api::v1::{CreateTopicRequest, TopicOptions, topic_service};
use trunkline_api::{Code, Status};
use trunkline_kafka_wire::messages::{
    Broker, MetadataRequest, MetadataResponse, MetadataTopic, PartitionMetadata, TopicMetadata,
};
use trunkline_kafka_wire::{ErrorCode, Uuid};
use trunkline_rpc::declaration::target;
use trunkline_types::TopicName;
use trunkline_types::access::Permission;

use crate::call::{Call, ClusterView, run_all};
use crate::error::Operation;
use crate::topics::ids::{kafka_id, name_of};
use crate::topics::{self, LOOKUP_TIMEOUT, TopicSummary, Topics, check_new_name};

/// The first version that can ask for a topic by its ID.
const TOPIC_ID_VERSION: i16 = 12;
/// A request that names this many topics is as expensive as a listing.
const LISTING_TOPICS_MIN: usize = 1_000;
/// The codes of Kafka's ACL operations that each permission allows (KIP-430). Those that show the topic include DESCRIBE (8)
/// and DESCRIBE_CONFIGS (10).
const OPERATIONS: [(Permission, &[u8]); 5] = [
    (Permission::Create, &[5]),
    (Permission::Monitor, &[8, 10]),
    (Permission::Consume, &[3, 8, 10]),
    (Permission::Push, &[4, 8, 10]),
    (Permission::Manage, &[5, 6, 7, 8, 10, 11]),
];

/// Returns whether `request` asks for all topics, or for very many.
pub(crate) fn is_listing(call: &Call, request: &MetadataRequest) -> bool {
    request
        .topics
        .as_ref()
        .is_none_or(|names| names.len() >= LISTING_TOPICS_MIN || (call.version == 0 && names.is_empty()))
}

/// `fallback_id` is the ID of this broker, if it is cut off and the client seems to reach no other.
///
/// # Errors
/// If all topics are requested and cannot be listed. Older versions have no error code for that, and an empty list would mean
/// that all topics are deleted.
pub(crate) async fn metadata(
    call: &Call,
    topics: &Topics,
    fallback_id: Option<i32>,
    request: MetadataRequest,
) -> Result<MetadataResponse, Status> {
    let brokers = brokers(call);
    let existing = |name: String, topic: TopicSummary| {
        let fallback_id = fallback_id.filter(|_| topic.local_acks || topics.lead_when_cut_off);
        let first = first_partition(&call.view, &brokers, topic, fallback_id);
        let partitions =
            (0..).take(topic.partitions as usize).map(|index| PartitionMetadata { index, ..first.clone() });
        let (name, id) = (Some(name), kafka_id(call, topic.id));
        TopicMetadata { name, id, partitions: partitions.collect(), ..TopicMetadata::default() }
    };
    let mut described: Vec<TopicMetadata> = match request
        .topics
        .filter(|names| call.version > 0 || !names.is_empty())
    {
        Some(mut names) => {
            let deadline = Instant::now() + LOOKUP_TIMEOUT;
            let may_create = request.allow_auto_topic_creation && topics.auto_create;
            let mut seen = BTreeSet::new();
            // Only one field selects the topic, so the other must not tell repeats apart.
            names.retain_mut(|one| {
                if call.version < TOPIC_ID_VERSION {
                    one.id = 0;
                }
                seen.insert((one.id, (one.id == 0).then(|| one.name.clone())))
            });
            let find = move |one: MetadataTopic| async move {
                if one.id != 0 {
                    find_by_id(call, topics, one.id, deadline).await
                } else {
                    find_or_create(call, topics, one.name, may_create, deadline).await
                }
            };
            let found = run_all(names, find).await;
            // No budget counts the entries of the partitions, so they must not exist while lookups wait.
            let describe = |found: Lookup| match found {
                Ok((name, topic)) => existing(name, topic),
                Err(failed) => failed,
            };
            found.into_iter().map(describe).collect()
        }
        None => topics::list(call).await?.into_iter().map(|(name, topic)| existing(name, topic)).collect(),
    };
    if request.include_topic_authorized_operations {
        for topic in &mut described {
            topic.topic_authorized_operations = operations(call, topic.name.as_deref().unwrap_or_default());
        }
    }
    Ok(MetadataResponse {
        throttle_time_ms: call.throttle_time_ms(),
        brokers,
        cluster_id: Some(call.view.cluster_id.clone()),
        controller_id: call.view.leader.node_id,
        topics: described,
        ..MetadataResponse::default()
    })
}

/// Returns the brokers to list.
///
/// The transactional producer of librdkafka can hang if a broker disappears (confluentinc/librdkafka#5511). So it gets the
/// omitted brokers too, at the address of one that serves but does not lead. That one sends clients on to the leader, and adds
/// nothing to their listings.
fn brokers(call: &Call) -> Vec<Broker> {
    let mut brokers = call.view.brokers.clone();
    if call.is_librdkafka
        && let Some(other) = call.view.brokers.iter().find(|broker| **broker != call.view.leader)
    {
        for omitted in call.view.omitted.iter().cloned() {
            // Older releases of librdkafka keep only the last ID of an address.
            brokers.insert(0, Broker { host: other.host.clone(), port: other.port, ..omitted });
        }
    }
    brokers
}

/// A topic with its name, or the entry that reports the error.
type Lookup = Result<(String, TopicSummary), TopicMetadata>;

async fn find_by_id(call: &Call, topics: &Topics, id: Uuid, deadline: Instant) -> Lookup {
    let found = async { topics.load(call, &name_of(call, id, deadline).await?, deadline).await };
    let error_code = match found.await {
        Ok(topic) if kafka_id(call, topic.topic_id) == id => {
            return Ok((topic.name.clone(), TopicSummary::new(&topic)));
        }
        Err(error) if error.code() != Code::NotFound => fail(call, &error),
        _ => ErrorCode::UNKNOWN_TOPIC_ID,
    };
    Err(TopicMetadata { error_code, id, ..TopicMetadata::default() })
}

async fn find_or_create(
    call: &Call,
    topics: &Topics,
    name: String,
    may_create: bool,
    deadline: Instant,
) -> Lookup {
    let mut found = topics.load(call, &name, deadline).await;
    let is_missing = found.as_ref().is_err_and(|error| error.code() == Code::NotFound);
    if is_missing && let Err(error) = check_new_name(&name) {
        found = Err(error);
    } else if is_missing && may_create && topics::creatable_name(call, &name).is_ok() {
        found = match create(call, &name, topics.default_partitions, deadline).await {
            Ok(()) => topics.load(call, &name, deadline).await,
            Err(error) => Err(error),
        };
    }
    // After an error, aiokafka gives up the topic's partitions until its next periodic refresh. Only a broker that gets the
    // client's writes uses its cache, because those keep it current.
    if found.is_err()
        && call.view.accepts_writes()
        && let Some(topic) = topics.last_summary(call, &name)
    {
        return Ok((name, topic));
    }
    match found {
        Ok(topic) => Ok((name, TopicSummary::new(&topic))),
        Err(error) => Err(TopicMetadata {
            error_code: fail(call, &error),
            name: Some(name),
            ..TopicMetadata::default()
        }),
    }
}

fn fail(call: &Call, error: &Status) -> ErrorCode {
    match call.fail(error, Operation::Admin).code {
        ErrorCode::REQUEST_TIMED_OUT => ErrorCode::LEADER_NOT_AVAILABLE,
        code => code,
    }
}

/// Creates a topic, unless another client has just done so.
async fn create(call: &Call, name: &str, partitions: u32, deadline: Instant) -> Result<(), Status> {
    let options = Some(TopicOptions { partitions, ..TopicOptions::default() });
    let request = CreateTopicRequest { topic: name.to_owned(), options };
    let timeout = deadline.saturating_duration_since(Instant::now());
    let result = match call.native_within(timeout, topic_service::CREATE_TOPIC, request).await {
        Ok(response) if !response.created => return Ok(()),
        Err(error) if error.code() == Code::AlreadyExists => return Ok(()),
        result => result.map(drop),
    };
    // Metadata requests have no audit record of their own.
    call.context.caller.audit("TopicService/CreateTopic", &target("topic", name), result.as_ref().copied());
    result
}

/// Describes partition 0 of a topic. The others differ only in their index.
///
/// The number of replicas is always the topic's replication factor, because Terraform deletes a topic for which it differs.
/// Every datacenter stores every partition, so the replicas are simply the nearest brokers, repeated if there are too few.
pub(crate) fn first_partition(
    view: &ClusterView,
    brokers: &[Broker],
    topic: TopicSummary,
    fallback_id: Option<i32>,
) -> PartitionMetadata {
    let leader_id = fallback_id.unwrap_or(view.leader.node_id);
    let factor = topic.replication_factor.unwrap_or(view.default_replication_factor);
    let mut replica_nodes = Vec::from_iter(view.replicas.iter().copied().cycle().take(factor));
    if !replica_nodes.contains(&leader_id) {
        replica_nodes.pop();
        replica_nodes.push(leader_id);
    }
    let is_in_sync = |id: &i32| *id == leader_id || (fallback_id.is_none() && !view.out_of_sync.contains(id));
    let is_offline = |id: &i32| brokers.iter().all(|broker| broker.node_id != *id);
    let partition = PartitionMetadata {
        leader_id,
        isr_nodes: replica_nodes.iter().copied().filter(is_in_sync).collect(),
        offline_replicas: replica_nodes.iter().copied().filter(is_offline).collect(),
        replica_nodes,
        ..PartitionMetadata::default()
    };
    if topic.is_restoring {
        // Tools would take an error of the whole topic for its absence.
        return PartitionMetadata { error_code: ErrorCode::LEADER_NOT_AVAILABLE, leader_id: -1, ..partition };
    }
    partition
}

/// Returns the client's operations on a topic, with one bit for each.
fn operations(call: &Call, name: &str) -> i32 {
    let Ok(name) = TopicName::new(name) else { return 0 };
    let allowed = OPERATIONS.into_iter().filter(|(permission, _)| call.allows(*permission, name.as_str()));
    allowed.flat_map(|(_, codes)| codes).fold(0, |bits, code| bits | (1_i32 << *code))
}
