//! A cluster of stores and voters, with clients that act as push and pop servers.

use std::ops::{Deref, DerefMut};

use trunkline_api::admin_v1::{ReplicationStatus, StoreStatus};
use trunkline_api::method::Unary;
use trunkline_ports::NodeContext;
use trunkline_test_cluster::services;
use trunkline_testkit::{MemoryObjects, MemoryStorage};
use trunkline_types::{BucketTable, ClusterMap, Node, NodeId, Placement};
use trunkline_wire::internal::store_change_service::POLL_STORE;
use trunkline_wire::internal::store_service::{APPEND, DESCRIBE_TOPICS, FIND_KEY, FIND_TIME, READ, RESOLVE};
use trunkline_wire::internal::{
    AppendRequest, AppendResponse, Barrier, DescribeTopicsRequest, Envelope, FindKeyRequest, FoundKey,
    GroupCursor, KeyPartition, PollStoreRequest, PollStoreResponse, ResolveRequest, ResolveResponse,
    SessionRequests, StoreFindTimeRequest, StoreProgress, TaggedBatch, TopicDescription, TopicQuery,
    order_service, session_request,
};

use super::reader::Reader;
use super::*;
use crate::harness::{Harness, call};

pub(crate) struct Cluster {
    harness: Harness,
    /// Stores that were replaced or removed while they were running.
    replaced: Vec<SimulatedNode>,
}

impl Deref for Cluster {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Harness {
        &mut self.harness
    }
}

impl Cluster {
    pub(crate) async fn new(builder: MapBuilder) -> Self {
        Self::with_options(builder, Options::default(), Duration::ZERO).await
    }

    /// Starts a cluster with the topic "t".
    pub(crate) async fn with_topic(builder: MapBuilder) -> (Self, TopicId) {
        let cluster = Self::new(builder).await;
        let topic = cluster.groups.create_topic("t");
        (cluster, topic)
    }

    pub(crate) async fn with_options(builder: MapBuilder, options: Options, sync: Duration) -> Self {
        let options = services::Options { message_store: options, ..Default::default() };
        let mut harness = Harness::new(Role::MessageStore, builder.build(), options).await;
        for store in harness.map.nodes_of(Role::MessageStore) {
            harness.machines.replace_disk(&store.name, MemoryStorage::new().with_sync_latency(sync));
        }
        Self::start_in(harness).await
    }

    /// Starts a cluster that has a location for each datacenter, and [`services::Options::with_small_objects`].
    pub(crate) async fn archiving(builder: MapBuilder) -> Self {
        Self::archiving_with(builder, |_, _| {}).await
    }

    /// Like [`Self::archiving`]. Before the start, `prepare` can change the stores' options and the object stores.
    pub(crate) async fn archiving_with(
        builder: MapBuilder,
        prepare: impl FnOnce(&mut Options, &MemoryObjects),
    ) -> Self {
        let options = services::Options::default().with_small_objects();
        let mut harness = Harness::new(Role::MessageStore, builder.archive().build(), options).await;
        let objects = harness.machines.objects().clone();
        prepare(&mut harness.machines.options.message_store, &objects);
        Self::start_in(harness).await
    }

    async fn start_in(mut harness: Harness) -> Self {
        harness.start_roles(&[Role::MessageId, Role::MessageStore]).await;
        Self { harness, replaced: Vec::new() }
    }

    pub(crate) fn objects(&self) -> &MemoryObjects {
        self.machines.objects()
    }

    pub(crate) fn node(&self, name: &str) -> &Node {
        self.map.members().find(|node| node.name == name).unwrap()
    }

    pub(crate) fn disk(&self, name: &str) -> &MemoryStorage {
        self.machines.disk(name)
    }

    /// Waits for a store to stop itself, and returns its reason.
    pub(crate) async fn wait_for_exit(&mut self, name: &str) -> String {
        let store = self.nodes.remove(name).unwrap();
        tokio::time::timeout(LONG, store.process.ended()).await.expect("the store should stop")
    }

    pub(crate) fn stores(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.map.members_of(Role::MessageStore).map(|node| node.name.clone()));
        names.sort();
        names
    }

    /// Replaces a store, which may be running, with a new node that has an empty disk.
    pub(crate) async fn replace(&mut self, name: &str) {
        let old = self.node(name).clone();
        let new = Node { id: NodeId(old.id.0.wrapping_add(1)), ..old.clone() };
        self.set_map(self.map.replace(old.id, new).unwrap().unwrap()).await;
    }

    /// Gives a new map to all nodes, and starts the stores that it adds, with empty disks.
    pub(crate) async fn set_map(&mut self, map: ClusterMap) {
        self.set_map_except(map, &[]).await;
    }

    /// Works like [`Self::set_map`], but the stores `late` keep their map.
    pub(crate) async fn set_map_except(&mut self, map: ClusterMap, late: &[&str]) {
        let before = std::mem::replace(&mut self.map, map.clone());
        map.other().iter().for_each(|other| self.network.apply_map(&map.with_placement(*other)));
        self.peer.set_map(&map);
        self.machines
            .names()
            .filter(|name| !late.contains(name))
            .for_each(|name| self.machines.give_map(name, &map));
        for retired in before.members_of(Role::MessageStore).filter(|node| map.member(node.id).is_none()) {
            self.replaced.extend(self.harness.nodes.remove(&retired.name).as_deref().cloned());
        }
        for added in map.members_of(Role::MessageStore).filter(|node| before.member(node.id).is_none()) {
            self.machines.add_machine(added.clone(), &map);
            self.start(&added.name).await;
        }
    }

    /// Returns a placement in which the replicas of each bucket in `datacenter` are the stores with the numbers
    /// `stores(bucket)`, in rank order. Stores are added and removed as necessary.
    pub(crate) fn placement(&self, datacenter: &str, stores: impl Fn(Bucket) -> Vec<u16>) -> Placement {
        let mut target = self.map.placement().to_placement();
        let rows: Vec<Vec<u16>> = (0..self.map.buckets as u16).map(Bucket).map(stores).collect();
        let numbers = Vec::from_iter(std::collections::BTreeSet::from_iter(rows.concat()));
        let node = |number: &u16| {
            let new = trunkline_testkit::fixture::node(Role::MessageStore, &datacenter.into(), *number);
            self.map.nodes.iter().find(|node| node.name == new.name).cloned().unwrap_or(new)
        };
        let nodes: Vec<Node> = numbers.iter().map(node).collect();
        let row = |row: &Vec<u16>| row.iter().map(|number| numbers.binary_search(number).unwrap()).collect();
        let table =
            BucketTable::new(nodes.iter().map(Node::slot).collect(), &Vec::from_iter(rows.iter().map(row)));
        target.datacenters.iter_mut().find(|found| found.name.0 == datacenter).unwrap().buckets = Some(table);
        target.nodes.retain(|node| node.role != Role::MessageStore || node.datacenter.0 != datacenter);
        target.nodes.extend(nodes);
        target
    }

    /// Starts a change to `target`, with the default rate limit.
    pub(crate) async fn start_change(&mut self, target: Placement) {
        let rate_limit = trunkline_types::limits::CHANGE_RATE_LIMIT_DEFAULT;
        self.set_map(self.map.start(target, 0, rate_limit).unwrap()).await;
    }

    /// Polls a store as the reconciler does.
    pub(crate) async fn poll(&self, store: &str) -> PollStoreResponse {
        let request = PollStoreRequest { cluster: self.map.cluster.0, with_buckets: true };
        self.call(store, POLL_STORE, &request).await.unwrap()
    }

    /// Waits until all running stores have the current map and meet the condition of its phase.
    pub(crate) async fn wait_for_phase(&self) {
        let phase = self.map.phase();
        for store in self.stores().iter().filter(|store| self.nodes.contains_key(*store)) {
            let is_met = async || {
                let poll = self.poll(store).await;
                let is_met = match phase {
                    Some(Phase::Copy | Phase::Vote | Phase::Verify) => poll.complete,
                    Some(Phase::Drain) => poll.drained,
                    Some(Phase::Cancel) => true,
                    None => !poll.deleting,
                };
                (is_met && poll.map_version == self.map.version).then_some(())
            };
            eventually(LONG, &format!("{store} to meet the condition of {phase:?}"), is_met).await;
        }
    }

    /// Moves the running change through its phases as the reconciler does, until it has entered `phase`.
    pub(crate) async fn advance_to(&mut self, phase: Option<Phase>) {
        while self.map.phase() != phase {
            self.wait_for_phase().await;
            self.set_map(self.map.advance().unwrap()).await;
        }
    }

    /// Ends the running change, and waits until the stores have deleted the buckets that they have lost.
    pub(crate) async fn finish_change(&mut self) {
        self.advance_to(None).await;
        self.wait_for_phase().await;
    }

    /// Waits for a replaced store to stop itself, and returns its reason.
    pub(crate) async fn wait_for_replaced_exit(&mut self) -> String {
        let replaced = self.replaced.remove(0);
        tokio::time::timeout(LONG, replaced.process.ended()).await.expect("the store should stop")
    }

    /// Crashes a store, like `kill -9`.
    pub(crate) fn crash(&mut self, name: &str) {
        self.nodes.remove(name).unwrap().process.crash();
    }

    /// Crashes all `stores`, and then starts them. This also empties their caches.
    pub(crate) async fn restart(&mut self, stores: &[&str]) {
        stores.iter().for_each(|store| self.crash(store));
        for store in stores {
            self.start(store).await;
        }
    }

    pub(crate) fn is_alive(&self, name: &str) -> bool {
        self.nodes.get(name).is_some_and(|running| running.process.is_alive())
    }

    /// Asserts that no running store has stopped itself.
    pub(crate) fn assert_no_store_exited(&self) {
        for store in self.nodes_of(Role::MessageStore) {
            assert_eq!(store.process.exit_reason(), None, "{}", store.name());
        }
    }

    /// Returns the value of a store's counter or gauge `message_store_{metric}`.
    pub(crate) fn stat(&self, name: &str, metric: &str) -> f64 {
        let value = |suffix| self.nodes[name].metric(&format!("message_store_{metric}{suffix} "));
        value("_total").or_else(|| value("")).unwrap()
    }

    /// Makes a running store short of CPU time.
    pub(crate) fn congest(&self, name: &str) {
        self.nodes[name].ctx.load.record(trunkline_ports::Resource::Cpu, LONG / 2, LONG);
    }

    pub(crate) fn is_ready(&self, name: &str) -> bool {
        self.nodes[name].is_ready()
    }

    pub(crate) fn store_status(&self, name: &str) -> Option<StoreStatus> {
        self.nodes[name].status().store
    }

    pub(crate) fn scrub_status(&self, name: &str) -> trunkline_api::admin_v1::ScrubStatus {
        self.nodes[name].status().scrub.unwrap()
    }

    /// Returns a store's replication status for its sources in the datacenter `from`.
    pub(crate) fn replication(&self, name: &str, from: &str) -> Vec<ReplicationStatus> {
        let status = self.nodes[name].status();
        status.replication.into_iter().filter(|stream| stream.from_datacenter == from).collect()
    }

    /// Returns the total record bytes sent between datacenters.
    pub(crate) fn wan_bytes(&self) -> f64 {
        self.stores().iter().map(|name| self.stat(name, "wan_bytes_sent")).sum()
    }

    /// Returns a client context in the datacenter of `store`, and the store's address.
    pub(crate) fn client_context(&self, store: &str) -> (NodeContext, String) {
        let node = self.node(store);
        let mut ctx = self.peer.ctx.clone();
        if node.datacenter != ctx.identity.datacenter {
            let client = trunkline_testkit::fixture::node(Role::Push, &node.datacenter, 1);
            ctx.network = self.network.network(&self.network.process(&client.name, &node.datacenter));
        }
        (ctx, node.address.clone())
    }

    /// Calls a store from its own datacenter.
    pub(crate) async fn call<Q: trunkline_api::Message, A: trunkline_api::Message + Default>(
        &self,
        store: &str,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        let (ctx, address) = self.client_context(store);
        call(&ctx.network, &address, method, request, LONG).await
    }

    /// Returns the progress reports that the stores of a datacenter have sent to its voter, oldest first.
    pub(crate) fn progress_reports(&self, datacenter: &str) -> Vec<StoreProgress> {
        let frames = self.nodes[&format!("{datacenter}-message-id-1")]
            .requests::<SessionRequests>(order_service::SESSION.path());
        let kinds = frames.into_iter().flat_map(|frame| frame.requests).filter_map(|request| request.kind);
        kinds
            .filter_map(|kind| {
                if let session_request::Kind::Progress(progress) = kind { Some(progress) } else { None }
            })
            .collect()
    }

    /// Drops the events that nyc and mci have reported as on disk.
    pub(crate) fn drop_replicated_events(&self) {
        for group in self.groups.ids() {
            let last =
                |at| self.progress_reports(at).into_iter().rfind(|report| report.group == group.to_u32());
            let [nyc, mci] = ["nyc", "mci"].map(|at| last(at).unwrap_or_default().event_index);
            self.groups.drop_events_through(group, nyc.min(mci));
        }
    }

    /// Changes the cursors with which stores open their sessions from now on.
    pub(crate) fn edit_cursors(&self, change: impl Fn(&mut GroupCursor) + Copy + Send + 'static) {
        for voter in self.voters() {
            voter.edit_requests(order_service::SESSION.path(), move |frame: &mut SessionRequests| {
                if let Some(session_request::Kind::Hello(hello)) =
                    frame.requests.first_mut().and_then(|first| first.kind.as_mut())
                {
                    hello.groups.iter_mut().for_each(change);
                }
            });
        }
    }

    pub(crate) async fn pusher(&self, store: &str) -> Pusher {
        let (ctx, address) = self.client_context(store);
        let peer = Peer::new(address, TrafficClass::Records);
        let (sender, mut receiver) = ctx.network.open(&peer, APPEND, CallOptions::default()).await.unwrap();
        let hello = AppendRequest { hello: Some(ctx.envelope()), batches: Vec::new() };
        sender.send(&hello).await.unwrap();
        assert!(receiver.next().await.unwrap().unwrap().hello.is_some());
        Pusher { sender, receiver, next_tag: 1, foreign_writes: 0 }
    }

    /// Pushes at LOCAL, and returns the indexes of the bodies that were stored within `timeout`.
    pub(crate) async fn try_push(
        &self,
        store: &str,
        topic: TopicId,
        bodies: &[String],
        timeout: Duration,
    ) -> Vec<usize> {
        let mut stored = Vec::new();
        let pushing = async {
            let mut pusher = self.pusher(store).await;
            pusher.send(topic, bodies, AckLevel::Local).await;
            while stored.len() < bodies.len() {
                // A store closes its streams when it drops the records of failed pushes.
                let Ok(results) = pusher.try_results(1).await else { return };
                for (tag, kind) in results {
                    assert!(matches!(kind, Kind::Stored(_)), "{kind:?}");
                    stored.push(usize::try_from(tag).unwrap() - 1);
                }
            }
        };
        let _ = tokio::time::timeout(timeout, pushing).await;
        stored
    }

    pub(crate) async fn read(&self, store: &str, topic: TopicId, from: u64, wait: Duration) -> ReadResponse {
        self.try_read(store, topic, from, wait).await.unwrap()
    }

    pub(crate) async fn try_read(
        &self,
        store: &str,
        topic: TopicId,
        from: u64,
        wait: Duration,
    ) -> Result<ReadResponse, Status> {
        if !wait.is_zero() {
            let mut reader = self.reader(store).await;
            reader.request(1, topic, from, true).await;
            if let Ok((_, found)) = tokio::time::timeout(wait, reader.next_result()).await {
                return found;
            }
        }
        let request = ReadRequest {
            envelope: Some(self.envelope()),
            topic_id: topic.0,
            from,
            max_messages: 1_000,
            ..Default::default()
        };
        self.call(store, READ, &request).await
    }

    pub(crate) async fn reader(&self, store: &str) -> Reader {
        let (ctx, address) = self.client_context(store);
        Reader::open(&ctx, &address).await
    }

    /// Waits until `count` messages of a topic are readable at `store`, and returns their bodies.
    pub(crate) async fn read_all(&self, store: &str, topic: TopicId, count: u64) -> Vec<String> {
        let description = format!("message {count} at {store}");
        eventually(LONG, &description, async || {
            let read = self.read(store, topic, count.max(1), Duration::ZERO).await;
            (read.watermark >= count).then_some(())
        })
        .await;
        let mut all = Vec::new();
        while (all.len() as u64) < count {
            let read = self.read(store, topic, all.len() as u64 + 1, Duration::ZERO).await;
            assert!(!read.batches.is_empty(), "{store} is stuck at {}", all.len());
            let wanted = usize::try_from(count).unwrap() - all.len();
            all.extend(bodies_of(&read).into_iter().take(wanted));
        }
        all
    }

    /// Returns the newest message of `key`, once the store's index reflects the IDs below `at_least`.
    pub(crate) async fn find_key(
        &self,
        store: &str,
        topic: TopicId,
        key: &str,
        at_least: u64,
    ) -> Result<FoundKey, Code> {
        let partitions = vec![KeyPartition { topic_id: topic.0, at_least }];
        let request = FindKeyRequest {
            envelope: Some(self.envelope()),
            key: key.to_owned().into(),
            partitions,
            ..Default::default()
        };
        let response = self.call(store, FIND_KEY, &request).await;
        Ok(response.map_err(|error| error.code())?.results.remove(0))
    }

    /// Returns the first ID committed at or after `at_ms`, and the commit time of `id`.
    pub(crate) async fn find_time(&self, store: &str, topic: TopicId, at_ms: u64, id: u64) -> (u64, u64) {
        let envelope = Some(self.envelope());
        let request = StoreFindTimeRequest { envelope, topic_id: topic.0, at_ms, id, rows_until: 0 };
        let response = self.call(store, FIND_TIME, &request).await.unwrap();
        assert!(!response.unknown_topic && !response.topic_deleted);
        (response.first_id, response.commit_time_ms)
    }

    /// Returns the (first ID, commit time) rows that cover the IDs from `id` up to and including `rows_until`.
    pub(crate) async fn time_rows(
        &self,
        store: &str,
        topic: TopicId,
        id: u64,
        rows_until: u64,
    ) -> Result<Vec<(u64, u64)>, Code> {
        let request = StoreFindTimeRequest {
            envelope: Some(self.envelope()),
            topic_id: topic.0,
            at_ms: 0,
            id,
            rows_until,
        };
        let response = self.call(store, FIND_TIME, &request).await.map_err(|error| error.code())?;
        Ok(response.rows.iter().map(|row| (row.first_id, row.commit_time_ms)).collect())
    }

    /// Describes a topic, with the commit time of `message_id` unless that is 0.
    pub(crate) async fn describe(&self, store: &str, topic: TopicId, message_id: u64) -> TopicDescription {
        let queries = vec![TopicQuery { topic_id: topic.0, message_id, recipient: 0 }];
        let request =
            DescribeTopicsRequest { envelope: Some(self.envelope()), queries, with_unordered: false };
        self.call(store, DESCRIBE_TOPICS, &request).await.unwrap().topics[0]
    }

    pub(crate) async fn resolve(
        &self,
        store: &str,
        topic: TopicId,
        stored: &Stored,
        body: &str,
    ) -> ResolveResponse {
        self.resolve_range(store, topic, stored, batch(topic, &[body], None).checksum, 1).await
    }

    /// Resolves up to `count` records from `stored` on, in the batch that has this `checksum`.
    pub(crate) async fn resolve_range(
        &self,
        store: &str,
        topic: TopicId,
        stored: &Stored,
        checksum: u64,
        count: u32,
    ) -> ResolveResponse {
        let request = ResolveRequest {
            envelope: Some(self.envelope()),
            log: Some(stored.log.into()),
            sequence: stored.sequence,
            topic_id: topic.0,
            checksum,
            count,
        };
        self.call(store, RESOLVE, &request).await.unwrap()
    }

    pub(crate) fn envelope(&self) -> Envelope {
        self.peer.ctx.envelope()
    }

    pub(crate) fn id(&self, store: &str) -> NodeId {
        self.node(store).id
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) log: LogId,
    pub(crate) sequence: u64,
}

/// The client side of an Append stream. Each body is a batch of its own, unless the caller encodes the batch.
pub(crate) struct Pusher {
    sender: Sender<AppendRequest>,
    receiver: Receiver<AppendResponse>,
    next_tag: u64,
    /// The highest count that [`Self::results`] has received.
    foreign_writes: u64,
}

impl Pusher {
    pub(crate) async fn send(&mut self, topic: TopicId, bodies: &[String], level: AckLevel) {
        self.send_traced(topic, bodies, level, "").await;
    }

    pub(crate) async fn send_traced(
        &mut self,
        topic: TopicId,
        bodies: &[String],
        level: AckLevel,
        traceparent: &str,
    ) {
        let tag = |body: &String| TaggedBatch {
            traceparent: traceparent.to_owned(),
            ..self.tagged(Some(batch(topic, &[body], None)), level)
        };
        let batches = bodies.iter().map(tag).collect();
        self.append(batches).await;
    }

    /// Sends one message of a client stream at LOCAL.
    pub(crate) async fn send_in_stream(&mut self, topic: TopicId, body: &str, push_stream: u64) {
        let tagged = self.tagged(Some(batch(topic, &[body], None)), AckLevel::Local);
        self.append(vec![TaggedBatch { push_stream, stops_at_overload: true, ..tagged }]).await;
    }

    /// Sends one message with a deduplication key.
    pub(crate) async fn send_with_key(
        &mut self,
        topic: TopicId,
        key: ProducerSeq,
        body: &str,
        level: AckLevel,
    ) {
        self.send_batch(batch(topic, &[body], Some(key)), level).await;
    }

    pub(crate) async fn send_batch(&mut self, batch: StoredBatch, level: AckLevel) {
        let tagged = self.tagged(Some(batch), level);
        self.append(vec![tagged]).await;
    }

    /// Sends a conditional record at ORDERED.
    pub(crate) async fn send_conditional(&mut self, topic: TopicId, body: &str, push_stream: u64) {
        let tagged = self.tagged(Some(batch(topic, &[body], None)), AckLevel::Ordered);
        self.append(vec![TaggedBatch {
            conditional: true,
            push_stream,
            foreign_writes: self.foreign_writes,
            ..tagged
        }])
        .await;
    }

    fn tagged(&mut self, batch: Option<StoredBatch>, level: AckLevel) -> TaggedBatch {
        let tag = self.next_tag;
        self.next_tag += batch.as_ref().map_or(1, |batch| u64::from(batch.count));
        TaggedBatch { tag, batch, level: level as i32, timeout_ms: 60_000, ..TaggedBatch::default() }
    }

    /// Returns the tag of the next record.
    pub(crate) fn next_tag(&self) -> u64 {
        self.next_tag
    }

    /// Sends a record that refers to an upload.
    pub(crate) async fn send_uploaded(
        &mut self,
        topic: TopicId,
        properties: RecordProperties,
        upload: u64,
        level: AckLevel,
    ) {
        let messages = [StoredMessage { properties, ..StoredMessage::default() }];
        let tagged =
            self.tagged(Some(StoredBatch::encode(topic, &messages, Compression::Unspecified)), level);
        self.append(vec![TaggedBatch { upload, ..tagged }]).await;
    }

    /// Sends a message at LOCAL, as a push server does to which another primary has `acknowledged` records.
    pub(crate) async fn send_after(
        &mut self,
        topic: TopicId,
        body: &str,
        acknowledged: trunkline_types::LogPrefix,
    ) {
        let tagged = self.tagged(Some(batch(topic, &[body], None)), AckLevel::Local);
        self.append(vec![TaggedBatch { acknowledged: vec![acknowledged.into()], ..tagged }]).await;
    }

    pub(crate) async fn send_barrier(&mut self, barrier: Barrier) {
        let tagged = self.tagged(None, AckLevel::Ordered);
        self.append(vec![TaggedBatch { barrier: Some(barrier), ..tagged }]).await;
    }

    async fn append(&mut self, batches: Vec<TaggedBatch>) {
        self.sender.send(&AppendRequest { hello: None, batches }).await.unwrap();
    }

    /// Pushes a batch at ORDERED. Returns the offset, the count and the kind of each final result.
    pub(crate) async fn push_batch(&mut self, batch: StoredBatch) -> Vec<(u64, u32, Kind)> {
        let (first, mut missing, mut results) = (self.next_tag, batch.count, Vec::new());
        self.send_batch(batch, AckLevel::Ordered).await;
        while missing > 0 {
            let next =
                tokio::time::timeout(LONG, self.receiver.next()).await.expect("a result").unwrap().unwrap();
            for result in next.results {
                let kind = result.kind.unwrap();
                if !matches!(kind, Kind::Stored(_)) {
                    missing -= result.count;
                    results.push((result.tag - first, result.count, kind));
                }
            }
        }
        results
    }

    /// Waits for at least `count` results, and returns them with their tags.
    pub(crate) async fn results(&mut self, count: usize) -> Vec<(u64, Kind)> {
        self.try_results(count).await.unwrap()
    }

    async fn try_results(&mut self, count: usize) -> Result<Vec<(u64, Kind)>, Status> {
        let mut results = Vec::new();
        while results.len() < count {
            let next = tokio::time::timeout(LONG, self.receiver.next()).await.expect("a result")?.unwrap();
            self.foreign_writes = next.foreign_writes.max(self.foreign_writes);
            results.extend(next.results.into_iter().map(|result| (result.tag, result.kind.unwrap())));
        }
        Ok(results)
    }

    /// Pushes at LOCAL and waits for all results.
    pub(crate) async fn push(&mut self, topic: TopicId, bodies: &[String]) -> Vec<Stored> {
        self.send(topic, bodies, AckLevel::Local).await;
        let stored = |(_, kind)| match kind {
            Kind::Stored(stored) => {
                Stored { log: LogId::try_from(stored.log.unwrap()).unwrap(), sequence: stored.sequence }
            }
            other => panic!("not stored: {other:?}"),
        };
        self.results(bodies.len()).await.into_iter().map(stored).collect()
    }
}

/// Encodes `bodies` as one batch, with consecutive deduplication keys from `first` on.
pub(crate) fn batch<B: AsRef<str>>(topic: TopicId, bodies: &[B], first: Option<ProducerSeq>) -> StoredBatch {
    let message = |(nth, body): (u64, &B)| StoredMessage {
        content: Message { payload: body.as_ref().to_owned().into(), ..Message::default() },
        producer_seq: first.map(|first| first.plus(nth)),
        ..StoredMessage::default()
    };
    StoredBatch::encode(topic, &Vec::from_iter((0..).zip(bodies).map(message)), Compression::Unspecified)
}

/// Returns the stored size of a body of `bytes` that is alone in its batch.
pub(crate) fn stored_size(bytes: usize) -> u64 {
    batch(TopicId(1), &["x".repeat(bytes)], None).stored_bytes()
}

pub(crate) fn bodies_of(read: &ReadResponse) -> Vec<String> {
    let messages = read.batches.iter().flat_map(|selected| selected.messages().unwrap());
    messages.map(|message| String::from_utf8(message.content.payload.to_vec()).unwrap()).collect()
}

pub(crate) fn bodies(name: &str, range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|n| format!("{name}-{n}")).collect()
}
