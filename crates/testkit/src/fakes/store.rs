//! A fake message store with scripted behavior.

mod compaction;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use trunkline_api::batch::header_timestamp_ms;
use trunkline_api::v1::AckLevel;
use trunkline_api::{Status, status};
use trunkline_rpc::{Receiver, Responder, Router};
use trunkline_types::limits::{HEARTBEAT_INTERVAL, READ_THROUGH_AFTER};
use trunkline_types::{Lane, LogId, Ordinal, TopicId, checksum};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::append_result::Kind;
use trunkline_wire::internal::{
    Accepted, AppendRequest, AppendResponse, AppendResult, Duplicate, Everywhere, FindTimestampRequest,
    FindTimestampResponse, Ordered, ReadPayloadRequest, ReadPayloadResponse, ReadRequest, ReadResponse,
    ReadResult, ReadsRequest, ReadsResponse, ResolveResponse, SelectedBatch, StoreFindTopicRequest,
    StoreFindTopicResponse, Stored, StoredBatch, TaggedBatch, TaggedRead, UploadRequest, UploadResponse,
    read_payload_request, read_result, store_service,
};

use super::topics::{CHUNK_BYTES, FakeTopics, chunked, dedup_keys};
use crate::fixture::SimulatedNode;
use compaction::Compacted;

/// How a [`FakeStore`] responds to appends.
#[derive(Clone, Debug, Default)]
pub enum AppendBehavior {
    /// Reports progress up to the requested ack level.
    #[default]
    Normal,
    /// Reports progress up to this ack level, but no further than requested.
    Reach(AckLevel),
    /// Accepts records and never responds to them.
    Silent,
    /// Accepts streams, but sends neither results nor heartbeats on them.
    Hang,
    /// Stores every record and reports it as a duplicate.
    Duplicates,
    /// Stores every record, and then reports a write conflict that this store has won.
    Conflict(trunkline_types::NodeId),
    /// Rejects every record.
    Reject(Status),
    /// Rejects the records of this topic and stores the others.
    RejectTopic(TopicId, Status),
    /// Rejects the batches that have a record with this tag, and stores the others.
    RejectTag(u64, Status),
    /// Rejects the batches that have a producer ID with `PRODUCER_LIMIT`, and stores the others.
    RejectProducers,
}

#[derive(Debug, Default)]
struct State {
    behavior: AppendBehavior,
    received: Vec<TaggedBatch>,
    /// The number of records and barriers in `received`.
    received_count: usize,
    resolved: ResolveResponse,
    resolved_sequences: Vec<u64>,
    /// If set, the store resolves only these names.
    known_topics: Option<BTreeMap<String, TopicId>>,
    /// The uploaded bytes, by upload ID.
    uploads: BTreeMap<u64, Vec<u8>>,
    uploads_open: usize,
    upload_error: Option<Status>,
    watermark_max: Option<u64>,
    indexed_max: Option<u64>,
    index_end: Option<u64>,
    /// The message IDs whose batch and payload are corrupt.
    corrupt: BTreeSet<u64>,
    chunks_before_failure: Option<u32>,
    compacted: BTreeMap<TopicId, Compacted>,
    /// The traceparent of each read, or an empty string if it had none.
    read_traces: Vec<String>,
    /// The arguments of [`FakeStore::pause_reads`].
    read_pause: Option<(Instant, bool)>,
}

/// One store that serves `StoreService`. It orders each record at once, in the [`FakeTopics`] that all stores share.
/// Clones refer to the same store.
#[derive(Clone, Debug)]
pub struct FakeStore {
    /// The node that the store runs on. Use it to pause or crash the store.
    pub node: SimulatedNode,
    topics: FakeTopics,
    state: Arc<Mutex<State>>,
}

impl FakeStore {
    /// Starts a store that listens at the address of `node`.
    pub fn start(node: SimulatedNode, topics: &FakeTopics) -> Self {
        let store = Self { node, topics: topics.clone(), state: Arc::default() };
        store.node.listen(store.router());
        store
    }

    /// Sets how the store responds to appends from now on.
    pub fn set_behavior(&self, behavior: AppendBehavior) {
        self.state().behavior = behavior;
    }

    /// Sets the response to every `Resolve` call.
    pub fn set_resolve_response(&self, resolved: ResolveResponse) {
        self.state().resolved = resolved;
    }

    /// Makes the store resolve only the names given to [`Self::add_topic`], as if it lagged behind the voters.
    pub fn forget_topics(&self) {
        self.state().known_topics = Some(BTreeMap::new());
    }

    /// Makes the store resolve `name` to `id`, whatever the voters know. Implies [`Self::forget_topics`].
    pub fn add_topic(&self, name: &str, id: TopicId) {
        self.state().known_topics.get_or_insert_default().insert(name.to_owned(), id);
    }

    /// Sets the error with which uploads fail from now on.
    pub fn reject_uploads(&self, error: Option<Status>) {
        self.state().upload_error = error;
    }

    /// Makes the store lag: it knows all ordered IDs, but serves none above `watermark`.
    pub fn limit_watermark(&self, watermark: u64) {
        self.state().watermark_max = Some(watermark);
    }

    /// Makes reads behave as if the store had not learned of the IDs above `indexed`.
    pub fn limit_index(&self, indexed: u64) {
        self.limit_watermark(indexed);
        self.state().indexed_max = Some(indexed);
    }

    /// Makes a search by time cover only the IDs below `end`, as if the store had not learned of the others.
    pub fn limit_time_index(&self, end: u64) {
        self.state().index_end = Some(end);
    }

    /// Makes `Reads` streams send only heartbeats until `until`. These report a stalled disk if `disk_stalled` is set.
    pub fn pause_reads(&self, until: Instant, disk_stalled: bool) {
        self.state().read_pause = Some((until, disk_stalled));
    }

    /// Corrupts this store's copy of message `id`, and so its whole batch, in every topic.
    pub fn corrupt(&self, id: u64) {
        self.state().corrupt.insert(id);
    }

    /// Makes every payload stream fail after `chunks` chunks.
    pub fn fail_after_chunks(&self, chunks: u32) {
        self.state().chunks_before_failure = Some(chunks);
    }

    /// Returns the received batches and barriers in order, except those that [`AppendBehavior::Reject`] has rejected.
    pub fn appends(&self) -> Vec<TaggedBatch> {
        self.state().received.clone()
    }

    /// Returns the messages in [`Self::appends`].
    pub fn messages(&self) -> Vec<StoredMessage> {
        let batches = self.appends().into_iter().filter_map(|append| append.batch);
        batches.flat_map(|batch| SelectedBatch::whole(batch).messages().expect("a valid batch")).collect()
    }

    /// Returns the number of messages and barriers in [`Self::appends`].
    pub fn received_count(&self) -> usize {
        self.state().received_count
    }

    /// Returns the producer sequence number of each of [`Self::messages`], or 0 if it has none.
    pub fn producer_sequences(&self) -> Vec<u64> {
        let batches = self.appends().into_iter().filter_map(|append| append.batch);
        batches.flat_map(|batch| dedup_keys(&batch)).map(|key| key.map_or(0, |key| key.sequence)).collect()
    }

    /// Returns the sequence of each `Resolve` call so far.
    pub fn resolved_sequences(&self) -> Vec<u64> {
        self.state().resolved_sequences.clone()
    }

    /// Returns the traceparents of [`Self::appends`].
    pub fn traceparents(&self) -> Vec<String> {
        self.appends().into_iter().map(|append| append.traceparent).collect()
    }

    /// Returns the bytes of an upload. Upload IDs start at 1.
    pub fn uploaded(&self, upload: u64) -> Vec<u8> {
        self.state().uploads[&upload].clone()
    }

    /// Returns the number of open upload streams.
    pub fn uploads_open(&self) -> usize {
        self.state().uploads_open
    }

    /// Returns one entry per read so far: its traceparent, or an empty string if it had none.
    pub fn reads(&self) -> Vec<String> {
        self.state().read_traces.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn router(&self) -> Router {
        let [append, upload, reads, payload, read, resolve, time, timestamp, find, describe, measure, key] =
            std::array::from_fn(|_| self.clone());
        Router::new()
            .streaming(store_service::APPEND, move |_, requests, responses| {
                append.clone().serve_append(requests, responses)
            })
            .streaming(store_service::UPLOAD, move |_, requests, responses| {
                upload.clone().serve_upload(requests, responses)
            })
            .streaming(store_service::READS, move |_, requests, responses| {
                reads.clone().serve_reads(requests, responses)
            })
            .streaming(store_service::READ_PAYLOAD, move |_, requests, responses| {
                payload.clone().serve_payload(requests, responses)
            })
            .unary(store_service::READ, move |_, request| {
                read.state().read_traces.push(String::new());
                ready(Ok(read.read(&request)))
            })
            .unary(store_service::RESOLVE, move |_, request| {
                let mut state = resolve.state();
                state.resolved_sequences.push(request.sequence);
                ready(Ok(state.resolved))
            })
            .unary(store_service::FIND_TIME, move |_, request| {
                let end = time.state().index_end.unwrap_or(u64::MAX);
                let mut found = time.topics.find_time(&request);
                (found.first_id, found.next_id) = (found.first_id.min(end), found.next_id.min(end));
                ready(Ok(found))
            })
            .unary(store_service::FIND_TIMESTAMP, move |_, request| {
                ready(Ok(timestamp.find_timestamp(&request)))
            })
            .unary(store_service::FIND_TOPIC, move |_, request| ready(Ok(find.find_topic(&request))))
            .unary(store_service::DESCRIBE_TOPICS, move |_, request| {
                let state = describe.state();
                let mut response = describe
                    .topics
                    .describe_topics(&request.queries, state.watermark_max.unwrap_or(u64::MAX));
                for (query, found) in request.queries.iter().zip(&mut response.topics) {
                    if let Some(compacted) = state.compacted.get(&TopicId(query.topic_id)) {
                        compacted.describe(query, found);
                    }
                }
                ready(Ok(response))
            })
            .unary(store_service::FIND_KEY, move |_, request| ready(key.find_key(&request)))
            .unary(store_service::MEASURE_STORAGE, move |_, request| {
                ready(Ok(measure.topics.measure_storage(&request.buckets)))
            })
    }

    fn find_timestamp(&self, request: &FindTimestampRequest) -> FindTimestampResponse {
        let (topic_id, from) = (request.topic_id, request.from);
        let read = self.read(&ReadRequest { topic_id, from, max_messages: u32::MAX, ..Default::default() });
        let (mut batches, mut id) = (Vec::new(), read.first_id);
        for selected in &read.batches {
            let highest_ms = header_timestamp_ms(&selected.batch.as_ref().expect("a batch").records);
            batches.extend(highest_ms.filter(|_| id < request.to).map(|ms| (id, ms)));
            id += selected.count();
        }
        let at_least_ms = request.at_least_ms.or(batches.iter().map(|(_, ms)| *ms).max());
        let found = batches.iter().find(|(_, ms)| Some(*ms) >= at_least_ms);
        FindTimestampResponse { id: found.map_or(0, |(id, _)| *id) }
    }

    fn find_topic(&self, request: &StoreFindTopicRequest) -> StoreFindTopicResponse {
        let known = self.state().known_topics.clone().unwrap_or_else(|| self.topics.ids());
        let found = known.into_iter().find(|(name, id)| *name == request.name || id.0 == request.topic_id);
        found.map_or_else(StoreFindTopicResponse::default, |(name, id)| StoreFindTopicResponse {
            found: true,
            topic_id: id.0,
            name,
            ..Default::default()
        })
    }

    async fn serve_append(
        self,
        mut requests: Receiver<AppendRequest>,
        responses: Responder<AppendResponse>,
    ) -> Result<(), Status> {
        let mut request = requests.next().await?.expect("a hello");
        self.node.ctx.check_sender(request.hello.as_ref())?;
        let _ = responses
            .send(&AppendResponse { hello: Some(self.node.ctx.envelope()), ..AppendResponse::default() })
            .await;
        if matches!(self.state().behavior, AppendBehavior::Hang) {
            return std::future::pending().await;
        }
        loop {
            let results = request.batches.into_iter().flat_map(|append| self.append(append)).collect();
            sleep(Duration::from_millis(1)).await;
            // A response without results is a heartbeat.
            if responses.send(&AppendResponse { results, ..AppendResponse::default() }).await.is_err() {
                return Ok(());
            }
            let next = timeout(HEARTBEAT_INTERVAL, requests.next()).await;
            let Some(next) = next.unwrap_or_else(|_| Ok(Some(AppendRequest::default())))? else {
                return Ok(());
            };
            request = next;
        }
    }

    /// Appends one batch, and returns the progress to report.
    fn append(&self, append: TaggedBatch) -> Vec<AppendResult> {
        let (tag, level) = (append.tag, append.level());
        // A barrier has no batch.
        let (topic, count) = append.batch.as_ref().map_or((1, 1), |batch| (batch.topic_id, batch.count));
        let (topic, tags) = (TopicId(topic), tag..tag + u64::from(count));
        let whole = |kind: Kind| AppendResult { tag, count, kind: Some(kind) };
        let reject =
            |error: &Status| vec![whole(Kind::Rejected(status::to_message(&status::not_stored(error))))];
        let mut state = self.state();
        if let AppendBehavior::Reject(error) = &state.behavior {
            return reject(error);
        }
        let sequence = state.received_count as u64 + 1;
        state.received.push(append.clone());
        state.received_count += count as usize;
        let has_producer = append.batch.as_ref().is_some_and(|batch| !batch.producers.is_empty());
        let identity = &self.node.ctx.identity;
        let log = LogId {
            bucket: topic.bucket(),
            node: identity.node,
            incarnation: identity.incarnation,
            lane: Lane(0),
            ordinal: Ordinal(1),
        };
        let stored = whole(Kind::Stored(Stored { log: Some(log.into()), sequence, duplicate: false }));
        let reach = match &state.behavior {
            _ if self.topics.is_deleted(topic) => return reject(&status::not_found("the topic was deleted")),
            AppendBehavior::RejectTopic(rejected, error) if *rejected == topic => return reject(error),
            AppendBehavior::RejectTag(rejected, error) if tags.contains(rejected) => return reject(error),
            AppendBehavior::RejectProducers if has_producer => {
                return reject(&status::producer_limit("too many producers"));
            }
            AppendBehavior::Silent => return Vec::new(),
            AppendBehavior::Duplicates => return vec![stored, whole(Kind::Duplicate(Duplicate {}))],
            AppendBehavior::Conflict(writer) => {
                let conflict = trunkline_wire::internal::Conflict { writer: writer.0 };
                return vec![stored, whole(Kind::Conflict(conflict))];
            }
            AppendBehavior::Reach(reach) => *reach,
            _ => AckLevel::Everywhere,
        };
        let ids = match append.batch.filter(|_| reach >= AckLevel::Ordered) {
            Some(batch) => self.topics.order(batch, state.uploads.get(&append.upload).cloned()),
            None => vec![Some(sequence)],
        };
        if level == AckLevel::None {
            return vec![whole(Kind::Accepted(Accepted {}))];
        }
        let mut steps = vec![(AckLevel::Local, stored)];
        steps.extend(ordering_steps(tag, &ids));
        steps.into_iter().filter(|(step, _)| *step <= level.min(reach)).map(|(_, result)| result).collect()
    }

    async fn serve_upload(
        self,
        mut requests: Receiver<UploadRequest>,
        responses: Responder<UploadResponse>,
    ) -> Result<(), Status> {
        let first = requests.next().await?.expect("a hello");
        self.node.ctx.check_sender(first.hello.as_ref())?;
        let upload = {
            let mut state = self.state();
            if let Some(error) = &state.upload_error {
                return Err(status::not_stored(error));
            }
            state.uploads_open += 1;
            let upload = state.uploads.len() as u64 + 1;
            state.uploads.insert(upload, Vec::new());
            upload
        };
        let _open = OpenUpload(&self);
        let _ = responses.send(&UploadResponse { upload, written: 0 }).await;
        let mut written = 0;
        while let Some(request) = requests.next().await? {
            assert_eq!(checksum(&request.chunk), request.checksum);
            written += 1;
            {
                let mut state = self.state();
                let bytes = state.uploads.entry(upload).or_default();
                bytes.extend_from_slice(&request.chunk);
                let chunks_max = first.bytes.div_ceil(first.chunk_bytes.into());
                assert!(
                    bytes.len() as u64 <= first.bytes && u64::from(written) <= chunks_max,
                    "more than was announced"
                );
            }
            let _ = responses.send(&UploadResponse { upload: 0, written }).await;
        }
        Ok(())
    }

    fn read(&self, request: &ReadRequest) -> ReadResponse {
        let state = self.state();
        let mut response = self.topics.read(request, state.watermark_max.unwrap_or(u64::MAX));
        response.indexed = response.indexed.min(state.indexed_max.unwrap_or(u64::MAX));
        if let Some(compacted) = state.compacted.get(&TopicId(request.topic_id)) {
            compacted.apply(request, &mut response);
        }
        let mut first_id = response.first_id;
        for selected in &mut response.batches {
            let ids = first_id..first_id + selected.count();
            first_id = ids.end;
            let is_corrupt = state.corrupt.range(ids).next().is_some();
            selected.batch.as_mut().expect("a batch").checksum ^= u64::from(is_corrupt);
        }
        response
    }

    /// Serves a Reads stream like a real store.
    async fn serve_reads(
        self,
        mut requests: Receiver<ReadsRequest>,
        responses: Responder<ReadsResponse>,
    ) -> Result<(), Status> {
        let ctx = &self.node.ctx;
        let mut request = requests.next().await?.expect("a hello");
        ctx.check_sender(request.hello.as_ref())?;
        let hello = ReadsResponse { hello: Some(ctx.envelope()), ..ReadsResponse::default() };
        let _ = responses.send(&hello).await;
        let mut changed = self.topics.watch();
        // Each pending read, with the time at which its message was first seen to be ordered.
        let mut waiting: Vec<(Option<Instant>, TaggedRead)> = Vec::new();
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL / 5);
        loop {
            for pending in std::mem::take(&mut request.reads) {
                self.state().read_traces.push(pending.traceparent.clone());
                waiting.push((None, pending));
            }
            waiting.retain(|(_, pending)| !request.cancelled.contains(&pending.tag));
            let mut results = Vec::new();
            let pause = self.state().read_pause.filter(|(until, _)| Instant::now() < *until);
            waiting.retain_mut(|(ordered_at, pending)| {
                let read = pending.read.as_ref().expect("a read");
                let found = self.read(read);
                if found.indexed >= read.from {
                    ordered_at.get_or_insert(Instant::now());
                }
                let late = ordered_at.is_some_and(|at| at.elapsed() >= READ_THROUGH_AFTER);
                let ends_wait = found.unknown_topic || found.topic_deleted || found.lost || late;
                let is_complete =
                    pause.is_none() && (!pending.wait || !found.batches.is_empty() || ends_wait);
                if is_complete {
                    let batches = found.batches.iter().filter_map(|selected| selected.batch.as_ref());
                    let counted_bytes = batches.map(StoredBatch::stored_bytes).sum();
                    let result = Some(read_result::Kind::Read(found));
                    results.push(ReadResult { tag: pending.tag, counted_bytes, kind: result });
                }
                !is_complete
            });
            // An empty response is a heartbeat.
            let disk_stalled = pause.is_some_and(|(_, disk_stalled)| disk_stalled);
            if responses.send(&ReadsResponse { hello: None, results, disk_stalled }).await.is_err() {
                return Ok(());
            }
            tokio::select! {
                next = requests.next() => match next? {
                    Some(next) => request = next,
                    None => return Ok(()),
                },
                _ = changed.changed() => {}
                _ = heartbeat.tick() => {}
            }
        }
    }

    /// Serves a large payload by message ID, one chunk per unit of credit.
    async fn serve_payload(
        self,
        mut requests: Receiver<ReadPayloadRequest>,
        responses: Responder<ReadPayloadResponse>,
    ) -> Result<(), Status> {
        let first = requests.next().await?.expect("a hello");
        let Some(read_payload_request::Target::Message(location)) = first.target else {
            panic!("not by message")
        };
        let (topic, id) = (TopicId(location.topic_id), location.message_id);
        let (watermark_max, is_corrupt, chunks_max) = {
            let state = self.state();
            (
                state.watermark_max,
                state.corrupt.contains(&id),
                state.chunks_before_failure.unwrap_or(u32::MAX),
            )
        };
        if watermark_max.is_some_and(|watermark| id > watermark) || id >= self.topics.next_id(topic) {
            return Err(status::not_found("not here"));
        }
        let payload = self.topics.large_payload(topic, id).ok_or_else(|| {
            status::failed_precondition(status::reason::NOT_LARGE, "the message is not large")
        })?;
        let description = chunked(&payload);
        let _ = responses
            .send(&ReadPayloadResponse { payload: Some(description), chunk: Default::default() })
            .await;
        let mut credit = first.credit;
        for (chunk, sent) in payload.chunks(CHUNK_BYTES).skip(first.first_chunk as usize).zip(0..) {
            if sent >= chunks_max {
                return Err(Status::unavailable("injected failure"));
            }
            while credit == 0 {
                let Some(more) = requests.next().await? else { return Ok(()) };
                credit += more.credit;
            }
            credit -= 1;
            let mut chunk = chunk.to_vec();
            chunk[0] ^= u8::from(is_corrupt);
            let _ = responses.send(&ReadPayloadResponse { payload: None, chunk: chunk.into() }).await;
        }
        Ok(())
    }
}

/// Returns the results of ordered records from `tag` on, each with its ack level. A duplicate has no ID.
fn ordering_steps(mut tag: u64, ids: &[Option<u64>]) -> Vec<(AckLevel, AppendResult)> {
    let mut steps = Vec::new();
    for run in ids.chunk_by(|one, next| one.is_some() == next.is_some()) {
        let count = u32::try_from(run.len()).expect("the count of a batch has 32 bits");
        let result = |kind: Kind| AppendResult { tag, count, kind: Some(kind) };
        match run[0] {
            Some(message_id) => {
                let datacenters = ["mci", "nyc", "sea"].map(str::to_owned).to_vec();
                steps.push((AckLevel::Ordered, result(Kind::Ordered(Ordered { message_id }))));
                steps.push((AckLevel::Everywhere, result(Kind::Everywhere(Everywhere { datacenters }))));
            }
            None => steps.push((AckLevel::Ordered, result(Kind::Duplicate(Duplicate {})))),
        }
        tag += u64::from(count);
    }
    steps
}

/// Counts an upload stream as open until it is dropped.
struct OpenUpload<'a>(&'a FakeStore);

impl Drop for OpenUpload<'_> {
    fn drop(&mut self) {
        self.0.state().uploads_open -= 1;
    }
}
