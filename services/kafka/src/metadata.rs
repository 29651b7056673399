//! Metadata: the brokers, and the topics with their partitions. It also creates topics on request.

use std::collections::BTreeSet;

use tokio::time::Instant;
use trunkline_api::v1::{CreateTopicRequest, TopicOptions, topic_service};
use trunkline_api::{Code, Status};
use trunkline_kafka_wire::ErrorCode;
use trunkline_kafka_wire::messages::{MetadataRequest, MetadataResponse, PartitionMetadata, TopicMetadata};
use trunkline_rpc::declaration::target;
use trunkline_types::TopicName;
use trunkline_types::access::Permission;

use crate::admin::{check_new_name, run_all};
use crate::call::Call;
use crate::error::Operation;
use crate::topics::{self, LOOKUP_TIMEOUT, Topics};

/// The codes of Kafka's ACL operations that each permission allows (KIP-430). All include DESCRIBE (8) and
/// DESCRIBE_CONFIGS (10).
const OPERATIONS: [(Permission, &[u8]); 4] = [
    (Permission::Monitor, &[8, 10]),
    (Permission::Consume, &[3, 8, 10]),
    (Permission::Push, &[4, 8, 10]),
    (Permission::Manage, &[5, 6, 7, 8, 10, 11]),
];

pub(crate) async fn metadata(call: &Call, topics: &Topics, request: MetadataRequest) -> MetadataResponse {
    let mut brokers = call.view.brokers.clone();
    let mut described: Vec<TopicMetadata> = match request
        .topics
        .filter(|names| call.version > 0 || !names.is_empty())
    {
        Some(names) => {
            let deadline = Instant::now() + LOOKUP_TIMEOUT;
            let may_create = request.allow_auto_topic_creation && topics.auto_create;
            let mut seen = BTreeSet::new();
            let names = names.into_iter().filter(move |name| seen.insert(name.clone())).collect();
            let found =
                run_all(names, |name| count_partitions(call, topics, name, may_create, deadline)).await;
            // No budget counts the entries of the partitions, so they must not exist while lookups wait.
            let describe = |(name, partitions): (String, Result<u32, ErrorCode>)| match partitions {
                Ok(partitions) => existing(call, name, partitions),
                Err(error_code) => TopicMetadata { error_code, name, ..TopicMetadata::default() },
            };
            found.into_iter().map(describe).collect()
        }
        None => match topics::list(call).await {
            Ok(all) => all.into_iter().map(|(name, partitions)| existing(call, name, partitions)).collect(),
            Err(error) => {
                // The response has no error code, and an empty list would mean that all topics are deleted. Clients
                // ignore a response without brokers, and retry.
                call.fail(&error, Operation::Admin);
                brokers.clear();
                Vec::new()
            }
        },
    };
    if request.include_topic_authorized_operations {
        for topic in &mut described {
            topic.topic_authorized_operations = operations(call, &topic.name);
        }
    }
    MetadataResponse {
        throttle_time_ms: call.throttle_time_ms(),
        brokers,
        cluster_id: Some(call.view.cluster_id.clone()),
        controller_id: call.view.leader.node_id,
        topics: described,
        ..MetadataResponse::default()
    }
}

async fn count_partitions(
    call: &Call,
    topics: &Topics,
    name: String,
    may_create: bool,
    deadline: Instant,
) -> (String, Result<u32, ErrorCode>) {
    let mut found = topics.load(call, &name, deadline).await;
    let is_missing = found.as_ref().is_err_and(|error| error.code() == Code::NotFound);
    if is_missing && let Err(error) = check_new_name(&name) {
        found = Err(error);
    } else if is_missing && may_create && topics::managed_name(call, &name).is_ok() {
        found = match create(call, &name, topics.default_partitions, deadline).await {
            Ok(()) => topics.load(call, &name, deadline).await,
            Err(error) => Err(error),
        };
    }
    match found {
        Ok(topic) => (name, Ok(topic.partition_count().get())),
        Err(error) => {
            let error_code = match call.fail(&error, Operation::Admin).code {
                ErrorCode::REQUEST_TIMED_OUT => ErrorCode::LEADER_NOT_AVAILABLE,
                code => code,
            };
            (name, Err(error_code))
        }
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

/// Every listed broker is an in-sync replica of every partition, and the leader is the first.
fn existing(call: &Call, name: String, partitions: u32) -> TopicMetadata {
    let leader_id = call.view.leader.node_id;
    let mut replicas: Vec<i32> = call.view.brokers.iter().map(|broker| broker.node_id).collect();
    replicas.sort_by_key(|id| *id != leader_id);
    let partitions = (0..).take(partitions as usize).map(|index| PartitionMetadata {
        index,
        leader_id,
        replica_nodes: replicas.clone(),
        isr_nodes: replicas.clone(),
        ..PartitionMetadata::default()
    });
    TopicMetadata { name, partitions: partitions.collect(), ..TopicMetadata::default() }
}

/// Returns the client's operations on a topic, with one bit for each.
fn operations(call: &Call, name: &str) -> i32 {
    let Ok(name) = TopicName::new(name) else { return 0 };
    let allowed = OPERATIONS.into_iter().filter(|(permission, _)| call.allows(*permission, name.as_str()));
    allowed.flat_map(|(_, codes)| codes).fold(0, |bits, code| bits | (1_i32 << *code))
}
