//! Converts between Kafka's topic IDs (KIP-516) and names, so that handlers work only with names.
//!
//! The push node caches the names and learns of each deletion, so the gateway reads that cache in every request.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Mutex;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use trunkline_api::v1::{ListTopicsRequest, topic_service};
use trunkline_api::{Code, Status, status};
use trunkline_kafka_wire::messages::{PartitionResult, ProduceRequest, ProduceResult};
use trunkline_kafka_wire::{AnyRequest, AnyResponse, ApiKey, ErrorCode, Topic, Uuid};
use trunkline_types::{TopicId, hash64};

use crate::call::{Call, run_all};
use crate::error::Operation;
use crate::topics::{LOOKUP_TIMEOUT, VISIBLE_WITH, list_locally};

/// Maximum number of stopped topics of a connection. With that many, all topics count as stopped.
const STOPPED_MAX: usize = 64;

/// The topics that were removed from a request, each with its partitions and its error.
pub(crate) type Rejected = Vec<(Topic<i32>, ErrorCode)>;

/// Returns Kafka's ID of the topic with the native ID `topic_id`.
///
/// The upper half identifies the cluster, because one that is restored from a backup gives the same native IDs to other
/// topics. The first bit is 0, so that the ID's text never starts with a dash, like a command-line option.
pub(crate) fn kafka_id(call: &Call, topic_id: u64) -> Uuid {
    (Uuid::from(hash64(call.view.cluster_id.as_bytes()) >> 1) << 64) | Uuid::from(topic_id)
}

/// The reverse of [`kafka_id`]. Returns `None` for an ID of another cluster.
pub(crate) fn native_id(call: &Call, id: Uuid) -> Option<u64> {
    u64::try_from(id ^ kafka_id(call, 0)).ok().filter(|id| *id > 0)
}

/// Returns the name of a topic on which the client has any permission. `NOT_FOUND` is confirmed by a quorum.
pub(crate) async fn name_of(call: &Call, id: Uuid, deadline: Instant) -> Result<String, Status> {
    match list_locally(call, listing_of(call, id)?, deadline).await?.pop() {
        Some(topic) => Ok(topic.name),
        None => confirmed_name_of(call, id, deadline).await,
    }
}

/// Like [`name_of`], with a linearizable read, which counts toward the client's quota.
pub(crate) async fn confirmed_name_of(call: &Call, id: Uuid, deadline: Instant) -> Result<String, Status> {
    let request = ListTopicsRequest { consistent: true, ..listing_of(call, id)? };
    let mut page = call.native_until(deadline, topic_service::LIST_TOPICS, request).await?;
    page.topics.pop().map(|topic| topic.name).ok_or_else(unknown_id)
}

fn listing_of(call: &Call, id: Uuid) -> Result<ListTopicsRequest, Status> {
    Ok(ListTopicsRequest {
        topic_id: native_id(call, id).ok_or_else(unknown_id)?,
        ..ListTopicsRequest::default()
    })
}

fn unknown_id() -> Status {
    status::not_found("no topic has this ID; a topic that is created again gets a new one")
}

/// Sets the names of `topics` from their IDs, and removes those for which that fails. `index` returns an entry's partition.
pub(crate) async fn set_names<P>(
    call: &Call,
    topics: &mut Vec<Topic<P>>,
    index: fn(P) -> i32,
    operation: Operation,
    deadline: Instant,
) -> Rejected {
    if set_cached_names(call, topics).is_some() {
        return Vec::new();
    }
    let ids = Vec::from_iter(topics.iter().map(|topic| topic.id));
    let lookup = move |id: Uuid| async move {
        name_of(call, id, deadline).await.map_err(|error| {
            match (error.code(), call.fail(&error, operation).code) {
                (Code::NotFound, _) => ErrorCode::UNKNOWN_TOPIC_ID,
                (Code::PermissionDenied, _) => ErrorCode::TOPIC_AUTHORIZATION_FAILED,
                (_, code) => code,
            }
        })
    };
    let (names, mut rejected) = (run_all(ids, lookup).await, Vec::new());
    for (topic, name) in std::mem::take(topics).into_iter().zip(names) {
        match name {
            Ok(name) => topics.push(Topic { name, ..topic }),
            Err(code) => rejected.push((topic.map(|_, entry| index(entry)), code)),
        }
    }
    rejected
}

/// Returns `None` at the first topic that needs a lookup or has an error.
fn set_cached_names<P>(call: &Call, topics: &mut [Topic<P>]) -> Option<()> {
    let cluster = kafka_id(call, 0);
    for topic in topics {
        let id = TopicId(u64::try_from(topic.id ^ cluster).ok()?);
        let name = call.backend.topic_names.as_ref()?.cached_name(id)?;
        if !VISIBLE_WITH.iter().any(|permission| call.allows(*permission, name.as_str())) {
            return None;
        }
        name.as_str().clone_into(&mut topic.name);
    }
    Some(())
}

/// Returns whether an error of [`set_names`] means that the lookup had no result.
pub(crate) fn is_temporary(code: ErrorCode) -> bool {
    !matches!(code, ErrorCode::UNKNOWN_TOPIC_ID | ErrorCode::TOPIC_AUTHORIZATION_FAILED)
}

/// Sets the names of the topics in one connection's writes and commits.
#[derive(Debug, Default)]
pub(crate) struct IdResolver {
    /// The topics that may exist, and of which a batch was rejected. No later batch may overtake it. The lock is fair, and
    /// keeps the requests in order during lookups.
    stopped: Mutex<BTreeSet<Uuid>>,
    must_close: AtomicBool,
}

impl IdResolver {
    /// Calls return in the order of their first polls, except for heartbeats. Pass the result to [`add_rejected`].
    pub(crate) async fn resolve(&self, call: &Call, request: &mut AnyRequest) -> Rejected {
        if matches!(request, AnyRequest::Heartbeat(_)) {
            return Vec::new();
        }
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        // Tokio could otherwise yield before this request has its place in the queue.
        let mut stopped = unconstrained(self.stopped.lock()).await;
        match request {
            AnyRequest::Produce(request) if ApiKey::Produce.has_topic_ids(call.version) => {
                // The code for reads also makes a producer refresh its metadata and retry.
                let rejected =
                    set_names(call, &mut request.topics, |one| one.index, Operation::Read, deadline).await;
                self.keep_order(&mut stopped, request, rejected)
            }
            AnyRequest::OffsetCommit(request) if ApiKey::OffsetCommit.has_topic_ids(call.version) => {
                set_names(call, &mut request.topics, |one| one.index, Operation::Group, deadline).await
            }
            AnyRequest::TxnOffsetCommit(request) if ApiKey::TxnOffsetCommit.has_topic_ids(call.version) => {
                set_names(call, &mut request.topics, |one| one.index, Operation::Group, deadline).await
            }
            _ => Vec::new(),
        }
    }

    /// Returns whether the client must send its batches again on a new connection.
    pub(crate) fn must_close(&self) -> bool {
        self.must_close.load(Ordering::Relaxed)
    }

    /// Stops the topics in `rejected`, and adds the request's batches for stopped topics to it.
    fn keep_order(
        &self,
        stopped: &mut BTreeSet<Uuid>,
        request: &mut ProduceRequest,
        mut rejected: Rejected,
    ) -> Rejected {
        for (topic, code) in &rejected {
            if *code != ErrorCode::UNKNOWN_TOPIC_ID && stopped.len() < STOPPED_MAX {
                stopped.insert(topic.id);
            }
        }
        for topic in
            request.topics.extract_if(.., |topic| stopped.len() == STOPPED_MAX || stopped.contains(&topic.id))
        {
            rejected.push((topic.map(|_, one| one.index), ErrorCode::NOT_LEADER_OR_FOLLOWER));
        }
        if rejected.iter().any(|(_, code)| is_temporary(*code)) {
            self.must_close.store(true, Ordering::Relaxed);
        }
        rejected
    }
}

/// Adds the errors of the topics that [`IdResolver::resolve`] has removed from the request.
pub(crate) fn add_rejected(mut response: AnyResponse, rejected: Rejected) -> AnyResponse {
    for (topic, error_code) in rejected {
        match &mut response {
            AnyResponse::Produce(all) => all.topics.push(topic.map(|_, index| ProduceResult {
                index,
                error_code,
                ..Default::default()
            })),
            AnyResponse::OffsetCommit(all) => {
                all.topics.push(topic.map(|_, index| PartitionResult { index, error_code }))
            }
            AnyResponse::TxnOffsetCommit(all) => {
                all.topics.push(topic.map(|_, index| PartitionResult { index, error_code }))
            }
            _ => unreachable!("no topics are removed from other requests"),
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use futures::future::join_all;
    use trunkline_api::v1;
    use trunkline_ports::TopicNames;
    use trunkline_rpc::Router;
    use trunkline_types::TopicName;

    use super::*;

    #[derive(Debug)]
    struct Cache;

    impl TopicNames for Cache {
        fn cached_name(&self, _: TopicId) -> Option<TopicName> {
            TopicName::new("cached").ok()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cached_id_of_this_cluster_needs_no_call() {
        let mut call = Call::for_test(Router::new(), 13);
        Arc::get_mut(&mut call.backend).unwrap().topic_names = Some(Arc::new(Cache));
        for (id, expected) in [(kafka_id(&call, 1), Some("cached")), (1, None)] {
            let mut topics = vec![Topic { id, ..Topic::<i32>::default() }];
            set_names(&call, &mut topics, |index| index, Operation::Read, call.context.deadline).await;
            assert_eq!(topics.first().map(|topic| topic.name.as_str()), expected);
        }
    }

    /// Only a quorum knows topic 1, topic 2 does not exist, and the first lookup of topic 3 times out.
    fn call() -> Call {
        let has_failed = AtomicBool::new(false);
        let router = Router::new().unary(topic_service::LIST_TOPICS, move |_, request: ListTopicsRequest| {
            let fails = request.topic_id == 3 && !has_failed.swap(true, Ordering::Relaxed);
            async move {
                if fails {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    return Err(status::deadline_exceeded());
                }
                let is_found = request.topic_id != 2 && request.consistent;
                Ok(v1::ListTopicsResponse {
                    topics: Vec::from_iter(is_found.then(v1::Topic::default)),
                    ..Default::default()
                })
            }
        });
        Call::for_test(router, 13)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_failed_lookup_stops_the_later_batches_of_its_topic() {
        let (call, resolver) = (&call(), &IdResolver::default());
        let produce = move |id: Uuid| async move {
            let topics = vec![Topic { id, ..Topic::default() }];
            let mut request = AnyRequest::Produce(ProduceRequest { topics, ..Default::default() });
            resolver.resolve(call, &mut request).await.pop().map(|(_, code)| code)
        };
        let [new, missing, failing] = [1, 2, 3].map(|id| kafka_id(call, id));
        let (unknown, retry) = (Some(ErrorCode::UNKNOWN_TOPIC_ID), Some(ErrorCode::NOT_LEADER_OR_FOLLOWER));
        let of_other_cluster = new ^ (1 << 64);
        assert_eq!(join_all([missing, of_other_cluster, new].map(produce)).await, [unknown, unknown, None]);
        assert!(!resolver.must_close());
        assert_eq!(join_all([failing, failing, new].map(produce)).await, [retry, retry, None]);
        assert!(resolver.must_close());
    }
}
