//! Fetch sessions (KIP-227), in which requests and responses name only the partitions that have changed.
//!
//! A session belongs to its connection, because the client's next connection may reach another gateway. A client that
//! lacks its session starts a new one. If there is no memory for that, it sends full requests.
//!
//! When a session with many partitions becomes idle, one [`Watch`] waits for all of them, across many requests. These
//! then do no work per partition.

use std::collections::BTreeMap;
use std::pin::pin;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{Mutex, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep};
use trunkline_api::v1::{self, log_service};
use trunkline_kafka_wire::messages::{FetchPartition, FetchRequest, FetchResponse, FetchResult};
use trunkline_kafka_wire::{ApiKey, ErrorCode, Topic, Uuid};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{CallContext, Reservation};
use trunkline_types::limits::{DEADLINE_DEFAULT, LOG_PARTITIONS_MAX, REQUEST_ENTRIES_MAX};

use super::{READ_COMMITTED, WAIT_MAX, fetch, partition_read};
use crate::call::{Call, millis};

/// The epoch of a request that starts a session.
const INITIAL_EPOCH: i32 = 0;
/// The epoch of a request without a session.
const FINAL_EPOCH: i32 = -1;
/// Maximum number of sessions of one connection. A client has only one.
const SESSIONS_MAX: usize = 8;
/// The memory that a topic or a partition counts. It includes the entries in a full request and its response.
const ENTRY_BYTES: usize = 512;
/// A smaller session reads its partitions in each request, which costs about as much as a [`Watch`].
const WATCHED_PARTITIONS_MIN: usize = 32;

/// The sessions of one connection, by ID. The lock is fair, and keeps their requests in order.
#[derive(Debug, Default)]
pub(crate) struct FetchSessions(Mutex<BTreeMap<i32, Session>>);

impl FetchSessions {
    /// Serves `request`. It stops waiting for new records when `hurry` resolves.
    pub(crate) async fn fetch(
        &self,
        call: &Call,
        request: FetchRequest,
        hurry: impl Future,
    ) -> FetchResponse {
        let (mut id, epoch) = (request.session_id, request.session_epoch);
        if (id, epoch) == (0, FINAL_EPOCH) {
            return fetch(call, request, hurry).await;
        }
        // Tokio could otherwise yield before this request has its place in the queue.
        let mut sessions = unconstrained(self.0.lock()).await;
        let is_full = matches!(epoch, INITIAL_EPOCH | FINAL_EPOCH);
        let mut session = if is_full {
            sessions.remove(&id);
            id = i32::try_from(call.backend.process.random() >> 33).unwrap_or(1).max(1);
            Session::new(call)
        } else {
            match take(&mut sessions, call, id, epoch) {
                Ok(session) => session,
                Err(error_code) => return FetchResponse { error_code, ..FetchResponse::default() },
            }
        };
        if epoch == FINAL_EPOCH || !session.update(call, &request) {
            if is_full {
                return fetch(call, request, hurry).await;
            }
            return FetchResponse {
                error_code: ErrorCode::FETCH_SESSION_ID_NOT_FOUND,
                ..FetchResponse::default()
            };
        }
        let response = session.fetch(call, request, hurry).await;
        // As in Kafka, a session ends with its last partition, and a throttled request starts none.
        if session.topics.is_empty() || (is_full && response.topics.is_empty()) {
            return response;
        }
        if sessions.len() == SESSIONS_MAX {
            sessions.pop_first();
        }
        session.next_epoch = epoch.checked_add(1).unwrap_or(1);
        sessions.insert(id, session);
        FetchResponse { session_id: id, ..response }
    }
}

/// Removes and returns the session that an incremental request continues.
fn take(
    sessions: &mut BTreeMap<i32, Session>,
    call: &Call,
    id: i32,
    epoch: i32,
) -> Result<Session, ErrorCode> {
    match sessions.get(&id) {
        Some(session) if session.next_epoch != epoch => Err(ErrorCode::INVALID_FETCH_SESSION_EPOCH),
        Some(session) if session.has_topic_ids != ApiKey::Fetch.has_topic_ids(call.version) => {
            Err(ErrorCode::FETCH_SESSION_TOPIC_ID_ERROR)
        }
        _ => sessions.remove(&id).ok_or(ErrorCode::FETCH_SESSION_ID_NOT_FOUND),
    }
}

#[derive(Debug)]
struct Session {
    next_epoch: i32,
    has_topic_ids: bool,
    topics: BTreeMap<TopicKey, SessionTopic>,
    /// The highest `turn` of a topic or a partition.
    last_turn: u64,
    /// The reservation, and its size.
    memory: Option<(Reservation, usize)>,
    watch: Option<Watch>,
}

/// A topic as the client names it: by its ID with an empty name, or by its name with the ID 0.
type TopicKey = (Uuid, String);

/// Topics, and their partitions, are read in the order of their `turn`. One that returns records moves to the end, so that
/// it cannot fill every response.
#[derive(Debug)]
struct SessionTopic {
    turn: u64,
    partitions: BTreeMap<i32, SessionPartition>,
}

#[derive(Debug)]
struct SessionPartition {
    turn: u64,
    entry: FetchPartition,
    /// The high watermark, the last stable offset and the log start offset that the client knows.
    reported: Option<[i64; 3]>,
}

impl Session {
    fn new(call: &Call) -> Self {
        Self {
            next_epoch: INITIAL_EPOCH,
            has_topic_ids: ApiKey::Fetch.has_topic_ids(call.version),
            topics: BTreeMap::new(),
            last_turn: 0,
            memory: None,
            watch: None,
        }
    }

    fn key<P>(&self, topic: &Topic<P>) -> TopicKey {
        (topic.id, if self.has_topic_ids { String::new() } else { topic.name.clone() })
    }

    /// Applies the changes in `request`. Returns `false` if the session has become too large.
    fn update(&mut self, call: &Call, request: &FetchRequest) -> bool {
        if request.topics.is_empty() && request.forgotten_topics.is_empty() {
            return true;
        }
        self.watch = None;
        for topic in &request.topics {
            let (key, turn) = (self.key(topic), self.last_turn);
            let known = self.topics.entry(key).or_insert(SessionTopic { turn, partitions: BTreeMap::new() });
            for entry in &topic.partitions {
                self.last_turn += 1;
                let new = SessionPartition { turn: self.last_turn, entry: entry.clone(), reported: None };
                known.partitions.entry(entry.index).or_insert(new).entry = entry.clone();
            }
        }
        for topic in &request.forgotten_topics {
            let key = self.key(topic);
            if let Some(known) = self.topics.get_mut(&key) {
                for index in &topic.partitions {
                    known.partitions.remove(index);
                }
            }
        }
        self.topics.retain(|_, topic| !topic.partitions.is_empty());
        self.reserve(call)
    }

    fn reserve(&mut self, call: &Call) -> bool {
        let (mut entries, mut name_bytes) = (0, 0);
        for ((_, name), topic) in &self.topics {
            entries += 1 + topic.partitions.len();
            name_bytes += name.len();
        }
        // A fetch copies each name into its request and its response.
        let bytes = entries * ENTRY_BYTES + 3 * name_bytes;
        if self.memory.as_ref().is_none_or(|(_, reserved)| *reserved != bytes) {
            self.memory = None;
            let reservation = call.backend.fetch_memory.try_reserve(call.budget_owner(), bytes);
            self.memory = reservation.map(|reservation| (reservation, bytes));
        }
        self.memory.is_some() && entries <= REQUEST_ENTRIES_MAX
    }

    /// Reads all partitions with the limits of `request`, and returns those that have changed.
    async fn fetch(&mut self, call: &Call, mut request: FetchRequest, hurry: impl Future) -> FetchResponse {
        let mut hurry = pin!(hurry);
        let may_wait = request.max_wait_ms > 0 && request.min_bytes > 0 && call.view.is_leader;
        let is_committed = request.isolation_level == READ_COMMITTED;
        if let Some(watch) =
            self.watch.as_mut().filter(|watch| may_wait && watch.is_committed == is_committed)
        {
            let (started, wait) = (Instant::now(), millis(request.max_wait_ms).min(WAIT_MAX));
            tokio::select! {
                biased;
                _ = &mut watch.ended => {}
                () = sleep(wait) => return FetchResponse::default(),
                _ = hurry.as_mut() => return FetchResponse::default(),
            }
            request.max_wait_ms -= i32::try_from(started.elapsed().as_millis()).unwrap_or(i32::MAX);
        }
        self.watch = None;
        request.topics = self.entries();
        let mut response = fetch(call, request, hurry).await;
        let results = response.topics.iter().flat_map(|topic| &topic.partitions);
        if may_wait && results.clone().all(is_idle) && results.count() >= WATCHED_PARTITIONS_MIN {
            self.watch = Some(Watch::start(call, self.reads(&response), is_committed));
        }
        self.keep_changes(&mut response);
        response
    }

    /// Returns the topics of a full request, in turn.
    fn entries(&self) -> Vec<Topic<FetchPartition>> {
        let mut in_turn = Vec::from_iter(&self.topics);
        in_turn.sort_by_key(|(_, topic)| topic.turn);
        let mut topics = Vec::with_capacity(in_turn.len());
        for ((id, name), topic) in in_turn {
            let mut partitions = Vec::from_iter(topic.partitions.values());
            partitions.sort_by_key(|partition| partition.turn);
            let partitions = partitions.iter().map(|partition| partition.entry.clone()).collect();
            topics.push(Topic { name: name.clone(), id: *id, partitions });
        }
        topics
    }

    /// Returns the next read of each partition. The full `response` supplies the names of the topics.
    fn reads(&self, response: &FetchResponse) -> Vec<v1::PartitionRead> {
        let mut reads = Vec::new();
        for topic in &response.topics {
            let partitions = self.topics[&self.key(topic)].partitions.values();
            reads.extend(partitions.map(|partition| partition_read((topic.name.as_str(), &partition.entry))));
        }
        reads
    }

    /// Removes the results that the client already knows from the full `response`, and records the others.
    fn keep_changes(&mut self, response: &mut FetchResponse) {
        for topic in &mut response.topics {
            let key = self.key(topic);
            let known = self.topics.get_mut(&key).expect("the response has the topics of the session");
            topic.partitions.retain(|result| {
                let partition =
                    known.partitions.get_mut(&result.index).expect("it also has their partitions");
                let (has_records, has_failed) =
                    (!result.records.0.is_empty(), result.error_code != ErrorCode::NONE);
                if has_records {
                    self.last_turn += 1;
                    (known.turn, partition.turn) = (self.last_turn, self.last_turn);
                }
                let bounds = [result.high_watermark, result.last_stable_offset, result.log_start_offset];
                let has_changed = partition.reported.replace(bounds) != Some(bounds);
                has_records || has_failed || has_changed
            });
        }
        response.topics.retain(|topic| !topic.partitions.is_empty());
    }
}

/// Returns whether a partition has been read, and has no new records.
fn is_idle(result: &FetchResult) -> bool {
    result.error_code == ErrorCode::NONE && result.high_watermark >= 0 && result.records.0.is_empty()
}

/// A task that ends when one of some partitions has new records or an error, or after [`WAIT_MAX`]. It reads no records.
#[derive(Debug)]
struct Watch {
    /// Whether it ignores the records of open transactions.
    is_committed: bool,
    ended: oneshot::Receiver<()>,
    _task: TaskGuard,
}

impl Watch {
    fn start(call: &Call, reads: Vec<v1::PartitionRead>, is_committed: bool) -> Self {
        let deadline = Instant::now() + WAIT_MAX + DEADLINE_DEFAULT;
        let mut context = CallContext { deadline, trace: None, ..call.context.clone() };
        // The fetch that follows is subject to the quotas.
        context.caller.is_admitted = true;
        let (backend, (end, ended)) = (call.backend.clone(), oneshot::channel());
        let task = async move {
            let (mut reads, mut calls) = (reads.into_iter(), FuturesUnordered::new());
            while !reads.as_slice().is_empty() {
                let request = v1::ReadBatchesRequest {
                    partitions: reads.by_ref().take(LOG_PARTITIONS_MAX).collect(),
                    max_bytes: 1,
                    min_bytes: 1,
                    wait: WAIT_MAX.try_into().ok(),
                    uncommitted: !is_committed,
                    bounds_only: true,
                };
                calls.push(backend.router.call(log_service::READ_BATCHES, &context, request));
            }
            drop(reads);
            calls.next().await;
            let _ = end.send(());
        };
        Self {
            is_committed,
            ended,
            _task: call.backend.process.spawn("kafka fetch watch", task).abort_on_drop(),
        }
    }
}
