//! Fake stores and voters with scripted behavior.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::{Receiver, Responder, Router};
use trunkline_runtime::metadata::Feed;
use trunkline_testkit::{SimulatedNetwork, SimulatedNode};
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_types::{Bucket, ClusterMap, GroupId, Lane, LogId, Node, Ordinal, TopicId, TopicName};
use trunkline_wire::internal::{
    Accepted, AppendRecord, AppendRequest, AppendResponse, AppendResult, Duplicate, Everywhere,
    OrderCreateTopicResponse, OrderDeleteTopicResponse, OrderFindTopicResponse, OrderListTopicsResponse,
    Ordered, ReadResponse, ResolveResponse, StoreFindTopicResponse, Stored, UploadRequest, UploadResponse,
    append_result, order_service, store_service,
};
use trunkline_wire::status::reason;
use trunkline_wire::v1::{AckLevel, Topic, TopicOptions};
use trunkline_wire::{Status, status};

/// How a fake store responds to appends.
#[derive(Clone, Debug)]
pub(super) enum Behavior {
    /// Reports progress up to this ack level.
    Reach(AckLevel),
    /// Accepts records and never responds to them.
    Silent,
    /// Stores every record and reports it as a duplicate.
    Duplicates,
    /// Rejects the records of this topic and stores the others.
    RejectTopic(TopicId, Status),
    Reject(Status),
}

#[derive(Debug)]
struct State {
    behavior: Behavior,
    received: Vec<AppendRecord>,
    resolved: ResolveResponse,
    topics: BTreeMap<String, u64>,
    /// The uploaded bytes, by upload ID.
    uploads: BTreeMap<u64, Vec<u8>>,
    uploads_open: usize,
    upload_error: Option<Status>,
}

pub(super) struct FakeStore {
    pub(super) node: SimulatedNode,
    state: Arc<Mutex<State>>,
}

impl FakeStore {
    pub(super) fn start(network: &SimulatedNetwork, map: &ClusterMap, node: &Node, starts: u32) -> Self {
        let state = State {
            behavior: Behavior::Reach(AckLevel::Everywhere),
            received: Vec::new(),
            resolved: ResolveResponse::default(),
            topics: BTreeMap::new(),
            uploads: BTreeMap::new(),
            uploads_open: 0,
            upload_error: None,
        };
        let store = Self {
            node: SimulatedNode::start(network, map, node, starts),
            state: Arc::new(Mutex::new(state)),
        };
        store.node.listen(store.router());
        store
    }

    pub(super) fn set_behavior(&self, behavior: Behavior) {
        self.state.lock().expect("not poisoned").behavior = behavior;
    }

    pub(super) fn set_resolve_response(&self, resolved: ResolveResponse) {
        self.state.lock().expect("not poisoned").resolved = resolved;
    }

    pub(super) fn add_topic(&self, topic: &str, id: u64) {
        self.state.lock().expect("not poisoned").topics.insert(topic.to_owned(), id);
    }

    pub(super) fn received_count(&self) -> usize {
        self.state.lock().expect("not poisoned").received.len()
    }

    /// Returns the producer sequence numbers of the received records.
    pub(super) fn producer_sequences(&self) -> Vec<u64> {
        let state = self.state.lock().expect("not poisoned");
        let sequence =
            |record: &AppendRecord| record.record.as_ref().map_or(0, |record| record.producer_sequence);
        state.received.iter().map(sequence).collect()
    }

    /// Returns all received records, in order.
    pub(super) fn appends(&self) -> Vec<AppendRecord> {
        self.state.lock().expect("not poisoned").received.clone()
    }

    pub(super) fn uploaded(&self, number: u64) -> Vec<u8> {
        self.state.lock().expect("not poisoned").uploads[&number].clone()
    }

    pub(super) fn uploads_open(&self) -> usize {
        self.state.lock().expect("not poisoned").uploads_open
    }

    pub(super) fn reject_uploads(&self, error: Option<Status>) {
        self.state.lock().expect("not poisoned").upload_error = error;
    }

    /// Returns the `traceparent` of each received record, in order.
    pub(super) fn traceparents(&self) -> Vec<String> {
        let state = self.state.lock().expect("not poisoned");
        state.received.iter().map(|record| record.traceparent.clone()).collect()
    }

    fn router(&self) -> Router {
        let (host, append, resolve, find) =
            (self.node.ctx.clone(), self.state.clone(), self.state.clone(), self.state.clone());
        let (uploaded_to, upload) = (host.clone(), self.state.clone());
        Router::new()
            .streaming(store_service::UPLOAD, move |_, requests, responses| {
                uploads(uploaded_to.clone(), upload.clone(), requests, responses)
            })
            .streaming(store_service::APPEND, move |_, requests, responses| {
                appends(host.clone(), append.clone(), requests, responses)
            })
            .unary(store_service::RESOLVE, move |_, _| {
                let resolved = resolve.lock().expect("not poisoned").resolved;
                async move { Ok(resolved) }
            })
            .unary(store_service::READ, move |_, _| async move {
                Ok(ReadResponse { watermark: 41, ..ReadResponse::default() })
            })
            .unary(store_service::FIND_TOPIC, move |_, request| {
                let id = find.lock().expect("not poisoned").topics.get(&request.name).copied();
                let options = prost::Message::encode_to_vec(&TopicOptions::default()).into();
                async move {
                    Ok(StoreFindTopicResponse { found: id.is_some(), topic_id: id.unwrap_or(0), options })
                }
            })
    }
}

/// Counts an upload stream as open until it is dropped.
struct OpenUpload(Arc<Mutex<State>>);

impl Drop for OpenUpload {
    fn drop(&mut self) {
        self.0.lock().expect("not poisoned").uploads_open -= 1;
    }
}

async fn uploads(
    host: trunkline_ports::NodeContext,
    state: Arc<Mutex<State>>,
    mut requests: Receiver<UploadRequest>,
    responses: Responder<UploadResponse>,
) -> Result<(), Status> {
    let first = requests.next().await?.expect("an announcement");
    host.check_envelope(first.hello.as_ref())?;
    let (upload, chunks) = {
        let mut state = state.lock().expect("not poisoned");
        if let Some(error) = &state.upload_error {
            return Err(status::not_stored(error));
        }
        state.uploads_open += 1;
        let number = state.uploads.len() as u64 + 1;
        state.uploads.insert(number, Vec::new());
        (number, first.bytes.div_ceil(first.chunk_bytes.into()))
    };
    let _open = OpenUpload(state.clone());
    let _ = responses.send(&UploadResponse { upload, written: 0 }).await;
    for written in 1.. {
        let Some(request) = requests.next().await? else { return Ok(()) };
        assert!(written <= chunks, "more than was announced");
        state.lock().expect("not poisoned").uploads.entry(upload).or_default().extend(&request.chunk);
        let written = u32::try_from(written).expect("few");
        let _ = responses.send(&UploadResponse { upload: 0, written }).await;
    }
    Ok(())
}

async fn appends(
    host: trunkline_ports::NodeContext,
    state: Arc<Mutex<State>>,
    mut requests: Receiver<AppendRequest>,
    responses: Responder<AppendResponse>,
) -> Result<(), Status> {
    let hello = requests.next().await?.expect("a hello");
    host.check_envelope(hello.hello.as_ref())?;
    let handshake = AppendResponse { hello: Some(host.envelope()), results: Vec::new() };
    responses.send(&handshake).await.expect("still there");
    let incarnation = host.identity.incarnation;
    loop {
        // The response to an empty request serves as the heartbeat.
        let next = tokio::time::timeout(trunkline_types::limits::HEARTBEAT_INTERVAL, requests.next()).await;
        let Some(request) = next.unwrap_or_else(|_| Ok(Some(AppendRequest::default())))? else { break };
        let results = {
            let mut state = state.lock().expect("not poisoned");
            let mut results = Vec::new();
            for record in request.records {
                let sequence = state.received.len() as u64 + 1;
                // A barrier has no record.
                let topic = TopicId(record.record.as_ref().map_or(1, |record| record.topic_id));
                let log = LogId {
                    bucket: topic.bucket(),
                    node: host.identity.node,
                    incarnation,
                    lane: Lane(0),
                    ordinal: Ordinal(1),
                };
                results.extend(responses_for(&state.behavior, &record, topic, log, sequence));
                if !matches!(state.behavior, Behavior::Reject(_)) {
                    state.received.push(record);
                }
            }
            results
        };
        tokio::time::sleep(Duration::from_millis(1)).await;
        if responses.send(&AppendResponse { hello: None, results }).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn responses_for(
    behavior: &Behavior,
    record: &AppendRecord,
    topic: TopicId,
    log: LogId,
    sequence: u64,
) -> Vec<AppendResult> {
    let (tag, level) = (record.tag, record.level());
    let response = |kind| AppendResult { tag, kind: Some(kind) };
    let reject = |error: &Status| {
        vec![response(append_result::Kind::Rejected(status::to_message(&status::not_stored(error))))]
    };
    let reach = match behavior {
        Behavior::Silent => return Vec::new(),
        Behavior::Reject(error) => return reject(error),
        Behavior::RejectTopic(rejected, error) if *rejected == topic => return reject(error),
        Behavior::RejectTopic(..) => AckLevel::Everywhere,
        Behavior::Reach(reach) => *reach,
        Behavior::Duplicates => {
            let stored = Stored { log: Some(log.into()), sequence, duplicate: false };
            return vec![
                response(append_result::Kind::Stored(stored)),
                response(append_result::Kind::Duplicate(Duplicate {})),
            ];
        }
    };
    if level == AckLevel::None {
        return vec![response(append_result::Kind::Accepted(Accepted {}))];
    }
    let datacenters = ["mci", "nyc", "sea"].map(str::to_owned).to_vec();
    [
        (
            AckLevel::Local,
            append_result::Kind::Stored(Stored { log: Some(log.into()), sequence, duplicate: false }),
        ),
        (AckLevel::Ordered, append_result::Kind::Ordered(Ordered { message_id: sequence })),
        (AckLevel::Everywhere, append_result::Kind::Everywhere(Everywhere { datacenters })),
    ]
    .into_iter()
    .filter(|(step, _)| *step <= level && *step <= reach)
    .map(|(_, kind)| response(kind))
    .collect()
}

/// The topic table that all fake voters share.
#[derive(Debug, Default)]
pub(super) struct TopicTable {
    topics: Mutex<BTreeMap<String, u64>>,
    counter: Mutex<u64>,
    options: Mutex<Option<TopicOptions>>,
    pub(super) created: std::sync::atomic::AtomicU64,
    /// The number of `FindTopic` requests that voters have received.
    pub(super) find_requests: std::sync::atomic::AtomicU64,
    /// The Raft index of every group.
    pub(super) index: watch::Sender<u64>,
    pub(super) feed: Feed,
    /// If set, voters have no quorum and report that just before the caller's deadline.
    pub(super) is_cut_off: std::sync::atomic::AtomicBool,
}

impl TopicTable {
    pub(super) fn create(&self, name: &str, buckets: u32) -> u64 {
        let bucket: Bucket = TopicName::new(name).expect("a valid name").bucket(buckets);
        *self.topics.lock().expect("not poisoned").entry(name.to_owned()).or_insert_with(|| {
            let mut counter = self.counter.lock().expect("not poisoned");
            *counter += 1;
            self.created.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            TopicId::new(*counter, bucket).0
        })
    }

    /// Sets the options of every topic.
    pub(super) fn set_options(&self, options: Option<TopicOptions>) {
        *self.options.lock().expect("not poisoned") = options;
    }

    fn topic(&self, name: &str, topic_id: u64) -> Topic {
        let options = self.options.lock().expect("not poisoned").clone();
        Topic { options: Some(options.unwrap_or_default()), ..topic(name, topic_id) }
    }

    pub(super) fn delete(&self, name: &str) -> bool {
        self.topics.lock().expect("not poisoned").remove(name).is_some()
    }

    async fn quorum(&self, deadline: Instant) -> Result<(), Status> {
        if self.is_cut_off.load(std::sync::atomic::Ordering::Relaxed) {
            tokio::time::sleep_until(deadline - DEADLINE_MARGIN / 4).await;
            return Err(status::not_stored(&status::unavailable(reason::NO_QUORUM, "there is no quorum")));
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<u64> {
        self.topics.lock().expect("not poisoned").get(name).copied()
    }

    fn all(&self) -> Vec<(String, u64)> {
        self.topics.lock().expect("not poisoned").clone().into_iter().collect()
    }
}

fn topic(name: &str, topic_id: u64) -> Topic {
    Topic { name: name.to_owned(), topic_id, options: Some(TopicOptions::default()) }
}

pub(super) fn listen_voter(
    network: &SimulatedNetwork,
    map: &ClusterMap,
    node: &Node,
    table: &Arc<TopicTable>,
) -> SimulatedNode {
    let voter = SimulatedNode::start(network, map, node, 1);
    let (find, create, delete, list) = (table.clone(), table.clone(), table.clone(), table.clone());
    let (buckets, cluster_map) = (map.buckets, map.clone());
    for group in (0..map.ordering_groups).map(GroupId::ordering) {
        table.feed.attach_fake(group, table.index.subscribe());
    }
    let router = table
        .feed
        .router(&voter.ctx)
        .unary(order_service::FIND_TOPIC, move |_, request| {
            let found = find.get(&request.name);
            let topic = found.map(|id| find.topic(&request.name, id));
            find.find_requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let index = *find.index.borrow();
            let deleted = request.topic_id > 0 && find.all().iter().all(|(_, id)| *id != request.topic_id);
            async move {
                Ok(OrderFindTopicResponse {
                    deleted,
                    found: found.is_some(),
                    topic,
                    next_id: 42,
                    index,
                    ..Default::default()
                })
            }
        })
        .unary(order_service::CREATE_TOPIC, move |context, request| {
            let create = create.clone();
            async move {
                create.quorum(context.deadline).await?;
                let topic = create.topic(&request.name, create.create(&request.name, buckets));
                tokio::time::sleep(Duration::from_millis(40)).await;
                let index = *create.index.borrow();
                Ok(OrderCreateTopicResponse {
                    topic: Some(topic),
                    created: true,
                    index,
                    ..Default::default()
                })
            }
        })
        .unary(order_service::DELETE_TOPIC, move |_, request| {
            let deleted = delete.delete(&request.name);
            async move { Ok(OrderDeleteTopicResponse { deleted, ..Default::default() }) }
        })
        .unary(order_service::LIST_TOPICS, move |_, request| {
            let in_group = |name: &str| {
                let bucket = TopicName::new(name).expect("a valid name").bucket(cluster_map.buckets);
                cluster_map.ordering_group(bucket).to_u32() == request.group
            };
            let all = list.all().into_iter().filter(|(name, _)| in_group(name));
            let mut topics: Vec<_> = all
                .filter(|(name, _)| name.starts_with(&request.prefix) && *name > request.after)
                .map(|(name, id)| topic(&name, id))
                .collect();
            let more = topics.len() > request.limit as usize;
            topics.truncate(request.limit as usize);
            async move { Ok(OrderListTopicsResponse { topics, more, as_of: None }) }
        });
    voter.listen(router);
    voter
}
