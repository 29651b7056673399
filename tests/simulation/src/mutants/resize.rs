//! Mutants in changing the placement of a cluster (ADR 20).

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use trunkline_api::Message as _;
use trunkline_api::v1::{PushStreamRequest, PushStreamResponse, push_service};
use trunkline_placement::{BucketRole, role};
use trunkline_ports::storage::Change as RowChange;
use trunkline_ports::{Batch, NodeContext, Storage};
use trunkline_rpc::{CallContext, Handler, Router};
use trunkline_testkit::tamper::{Tamper, TamperStream, edit, edits_responses, received};
use trunkline_types::limits::CHANGE_RATE_LIMIT_DEFAULT;
use trunkline_types::{Bucket, Change, ClusterMap, Node, NodeId, Phase, Placement, Role, TopicId};
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::internal::{
    CopyIndexRequest, CopyIndexResponse, LogId, PollStoreResponse, ReplicateRequest, ReplicateResponse,
    replication_service, store_change_service,
};

use super::storage_bug::{StorageBug, StorageFuture};
use super::{Mutant, with_edited_map, with_stores_moved};

const QUEUE_MAX: usize = 64;

/// Applies `mutant` to a node's context, if it is one that changes the cluster map that the node sees.
pub(super) fn ctx(mutant: Mutant, ctx: NodeContext) -> NodeContext {
    let me = ctx.identity.node;
    match (mutant, ctx.identity.role) {
        (Mutant::NewVotersGetSomeGroups, Role::SubscriptionPosition) => {
            with_edited_map(ctx, with_old_voter_count)
        }
        (Mutant::LearnerCountsForLocal, Role::MessageStore) => {
            with_edited_map(ctx, move |map| with_learners_as_replicas(map, me))
        }
        (Mutant::LeaverAcceptsPushes, Role::MessageStore) => {
            with_edited_map(ctx, move |map| without_switch(map, me))
        }
        (Mutant::EverywhereOmitsAddedDatacenter, Role::MessageStore) => {
            with_edited_map(ctx, move |map| with_added_datacenter_joining(map, me))
        }
        (Mutant::BucketTableIgnored, Role::MessageId) => with_edited_map(ctx, without_bucket_tables),
        (Mutant::TwoDatacentersNeedOne, Role::MessageId) => with_edited_map(ctx, |map| {
            let has_shrunk = map.datacenters.len() == 2 && map.change.is_none() && !map.replaced.is_empty();
            if has_shrunk { with_stores_moved(&without_bucket_tables(map)) } else { map.clone() }
        }),
        (Mutant::LostDatacenterKnownByPosition, Role::MessageId) => {
            let mut lost = None;
            with_edited_map(ctx, move |map| {
                let mut map = map.clone();
                lost = lost.or(map.datacenters.iter().position(|datacenter| datacenter.lost));
                if let Some(datacenter) = lost.and_then(|position| map.datacenters.get_mut(position)) {
                    datacenter.lost = true;
                }
                map
            })
        }
        _ => ctx,
    }
}

fn with_old_voter_count(map: &ClusterMap) -> ClusterMap {
    let mut map = map.clone();
    if let Some(change) = map.change.as_mut().filter(|change| !change.phase.is_switched()) {
        change.other.voters_per_datacenter = map.voters_per_datacenter;
    }
    map
}

fn without_bucket_tables(map: &ClusterMap) -> ClusterMap {
    let mut map = map.clone();
    map.datacenters.iter_mut().for_each(|datacenter| datacenter.buckets = None);
    map
}

fn set_placement(map: &mut ClusterMap, placement: Placement) {
    (map.datacenters, map.nodes) = (placement.datacenters, placement.nodes);
    (map.replicas_per_datacenter, map.voters_per_datacenter) =
        (placement.replicas_per_datacenter, placement.voters_per_datacenter);
}

/// Makes a store that is about to be drained take the new stores for replicas of all buckets.
fn with_learners_as_replicas(map: &ClusterMap, me: NodeId) -> ClusterMap {
    if map.phase() != Some(Phase::Copy) || map.target().node(me).is_some() {
        return map.clone();
    }
    let mut edited = without_bucket_tables(map);
    edited.nodes = map.members().cloned().collect();
    edited.replicas_per_datacenter *= 2;
    edited
}

/// Keeps a store that is being drained in `Vote`, although its map has the versions of the later phases.
fn without_switch(map: &ClusterMap, me: NodeId) -> ClusterMap {
    let mut edited = map.clone();
    if let Some(change) =
        map.change.as_ref().filter(|change| change.phase.is_switched() && map.node(me).is_none())
    {
        set_placement(&mut edited, change.other.clone());
        let other = map.placement().to_placement();
        edited.change = Some(Change { phase: Phase::Vote, other, switched_in: None, ..change.clone() });
    }
    edited
}

/// Removes the switch from the requests of followers. Otherwise they would tell a leaver what its edited map hides.
#[derive(Clone, Copy, Debug)]
pub(super) struct HidesReportedSwitch;

impl Tamper for HidesReportedSwitch {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == replication_service::REPLICATE.path()).then(|| Box::new(Self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for HidesReportedSwitch {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut ReplicateRequest| request.switched_in = 0)
    }
}

/// Makes a store of the first map take the last added datacenter for one that is still joining.
fn with_added_datacenter_joining(map: &ClusterMap, me: NodeId) -> ClusterMap {
    let mut edited = map.clone();
    let is_added = |node: &&Node| !map.is_founder(node.id);
    let added = map.nodes_of(Role::MessageStore).filter(is_added).last();
    if let Some(added) =
        added.filter(|_| map.is_founder(me) && map.change.is_none() && map.datacenters.len() > 2)
    {
        let other = map.placement().to_placement();
        let mut own = other.clone();
        own.remove_datacenter(&added.datacenter);
        set_placement(&mut edited, own);
        let (id, rate_limit) = (map.version, CHANGE_RATE_LIMIT_DEFAULT);
        edited.change =
            Some(Change { id, phase: Phase::Copy, other, bytes: 0, rate_limit, switched_in: None });
    }
    edited
}

/// Makes every store report that it is drained.
pub(super) fn reports_drained() -> Arc<dyn Tamper> {
    edits_responses(store_change_service::POLL_STORE.path(), |response: &mut PollStoreResponse| {
        response.drained = true;
    })
}

fn bucket(number: u32) -> Bucket {
    Bucket(u16::try_from(number).unwrap_or(u16::MAX))
}

/// Makes a leaver send no records to its followers.
#[derive(Clone, Debug)]
pub(super) struct LeaverServesNothing(pub(super) NodeContext);

impl Tamper for LeaverServesNothing {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        let new_stream =
            || Box::new(WithoutLeftBuckets(self.0.clone(), AliasDecoder::default())) as Box<dyn TamperStream>;
        (path == replication_service::REPLICATE.path()).then(new_stream)
    }
}

struct WithoutLeftBuckets(NodeContext, AliasDecoder);

impl TamperStream for WithoutLeftBuckets {
    fn response(&mut self, frame: Bytes) -> Bytes {
        let (map, me) = (self.0.map(), self.0.identity.node);
        let is_left = |log: LogId| role(&map, me, bucket(log.bucket)) == Some(BucketRole::Leaver);
        edit(frame, |response: &mut ReplicateResponse| {
            self.1.decode(response).expect("a store sends only aliases that it has defined");
            response.ends.retain(|end| !end.log.is_some_and(is_left));
            response.records.retain(|records| !records.log.is_some_and(is_left));
        })
    }
}

/// Makes the source of an index copy send no order to a learner that is a replica of other buckets. The learner then
/// knows only the order after its cursor.
#[derive(Clone, Debug)]
pub(super) struct OmitsGainedIndex {
    ctx: NodeContext,
    is_gain: bool,
}

impl OmitsGainedIndex {
    pub(super) fn new(ctx: NodeContext) -> Self {
        Self { ctx, is_gain: false }
    }
}

impl Tamper for OmitsGainedIndex {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == replication_service::COPY_INDEX.path())
            .then(|| Box::new(self.clone()) as Box<dyn TamperStream>)
    }
}

impl TamperStream for OmitsGainedIndex {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut CopyIndexRequest| {
            let (map, store) = (self.ctx.map(), NodeId(request.envelope.unwrap_or_default().node));
            let is_learner = |number: &u32| role(&map, store, bucket(*number)) == Some(BucketRole::Learner);
            self.is_gain = map.node(store).is_some() && request.buckets.iter().all(is_learner);
        })
    }

    fn response(&mut self, frame: Bytes) -> Bytes {
        if !self.is_gain {
            return frame;
        }
        edit(frame, |response: &mut CopyIndexResponse| {
            let CopyIndexResponse { event_index, durable_everywhere, incremental, done, .. } = *response;
            *response = CopyIndexResponse {
                event_index,
                durable_everywhere,
                incremental,
                done,
                ..CopyIndexResponse::default()
            };
        })
    }
}

/// Makes a push server serve the rest of a push stream as a new stream whenever its map has changed. The new stream
/// picks its primary without regard to the earlier messages.
pub(super) fn continuing_push_streams(ctx: &NodeContext, router: Router) -> Router {
    router.map(|path, handler| match handler {
        Handler::Streaming(handler) if path == push_service::PUSH_STREAM.path() => {
            let ctx = ctx.clone();
            Handler::Streaming(Arc::new(move |context: CallContext, mut requests, responder| {
                let (ctx, handler) = (ctx.clone(), handler.clone());
                // Serves the messages from index `offset` on. Returns `offset` with the outcome.
                let open = move |offset: u64| {
                    let ((sender, part), (results, mut responses)) = (mpsc::channel(QUEUE_MAX), mpsc::channel(QUEUE_MAX));
                    let (handled, responder) = (handler(context.clone(), received(part), results), responder.clone());
                    let renumber = async move {
                        while let Some(frame) = responses.recv().await {
                            let frame = edit(frame.into_bytes(), |response: &mut PushStreamResponse| {
                                response.results.iter_mut().for_each(|result| result.index += offset);
                            });
                            let _ = responder.send(frame.into()).await;
                        }
                    };
                    (sender, join(handled, renumber).map(move |(outcome, ())| (offset, outcome)))
                };
                async move {
                    let (mut version, mut messages, mut last_offset) = (ctx.map().version, 0, 0);
                    let (first, part) = open(0);
                    let (mut sender, mut parts) = (Some(first), FuturesUnordered::from_iter([part]));
                    loop {
                        tokio::select! {
                            biased;
                            frame = requests.next(), if sender.is_some() => {
                                let Some(frame) = frame.transpose()? else {
                                    sender = None;
                                    continue;
                                };
                                let request = PushStreamRequest::decode(frame.clone()).unwrap_or_default();
                                if request.chunk.is_none() && version != ctx.map().version && messages > last_offset {
                                    let (next, part) = open(messages);
                                    (version, last_offset, sender) = (ctx.map().version, messages, Some(next));
                                    parts.push(part);
                                }
                                messages += request.messages.len() as u64 + u64::from(request.large.is_some());
                                if sender.as_ref().is_some_and(|sender| sender.try_send(frame).is_err()) {
                                    sender = None;
                                }
                            }
                            Some((offset, outcome)) = parts.next() => {
                                if offset == last_offset {
                                    return outcome;
                                }
                            }
                        }
                    }
                }
                .boxed()
            }))
        }
        other => other,
    })
}

/// Keeps the index rows or the space of dropped buckets, depending on `mutant`.
pub(super) struct KeepsDroppedBuckets {
    pub(super) ctx: NodeContext,
    pub(super) mutant: Mutant,
}

impl StorageBug for KeepsDroppedBuckets {
    fn write(&self, inner: &dyn Storage, mut batch: Batch) -> StorageFuture<()> {
        let (map, me) = (self.ctx.map(), self.ctx.identity.node);
        let is_dropped =
            |topic: &[u8; 8]| role(&map, me, TopicId(u64::from_be_bytes(*topic)).bucket()).is_none();
        batch.changes.retain(|change| match change {
            RowChange::Delete(family, key) | RowChange::DeleteRange(family, key, _)
                if family.name == "index" =>
            {
                self.mutant != Mutant::DroppedIndexKept || !key.first_chunk().is_some_and(is_dropped)
            }
            _ => true,
        });
        inner.write(batch)
    }

    fn reclaim_space(&self, inner: &dyn Storage) {
        if self.mutant != Mutant::SpaceNotReclaimed {
            inner.reclaim_space();
        }
    }
}
