//! Delays appends until the primary knows of the records that they must follow (I8, I13).
//!
//! With two replicas in a datacenter, each has every record that the other has acknowledged. In the other cases, the primary
//! first asks its peers for the ends of their logs. That is a *survey*.
//!
//! | the primary can lack an earlier record if | it asks | how often |
//! |---|---|---|
//! | it has started, the placement has changed, or a local store has returned | the local stores | once |
//! | a local store has failed, which may have sent a record only to another datacenter | all stores | once |
//! | more than two local stores hold the bucket, as with a third replica or during a resize | those stores | for all appends |
//!
//! A slow peer cannot multiply this work. One survey runs at a time, and serves all appends that are waiting. A peer causes
//! one when it falls silent, which takes more than a heartbeat interval, and one when it returns.

use std::collections::{BTreeSet, VecDeque};

use futures::StreamExt as _;
use trunkline_ports::NodeContext;
use trunkline_replication::{PeerStore, Topology};
use trunkline_rpc::process::TaskGuard;
use trunkline_types::{Bucket, NodeId, TopicId};

use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{AppendFrame, AppendInput};
use crate::state::StoreState;
use crate::write::log_ends::{self, LogEnds};

/// The questions of one survey.
#[derive(Debug, Default)]
struct Plan {
    peers: Vec<PeerStore>,
    /// The stores of other datacenters, which are asked only if a store in `departed` does not respond.
    remote: Vec<PeerStore>,
    /// The local peers that are absent, but have been in contact.
    departed: Vec<NodeId>,
    /// Empty for all buckets.
    buckets: Vec<Bucket>,
    /// The number of responses that complete the survey.
    needed: usize,
}

impl Plan {
    async fn run(self, ctx: &NodeContext, worker: u8) -> Vec<LogEnds> {
        let (mut pending, mut responses) =
            (log_ends::ask(ctx, &self.peers, worker, &self.buckets), Vec::new());
        let mut missing = self.needed;
        while missing > 0
            && let Some(response) = pending.next().await
        {
            missing -= usize::from(response.1.is_some());
            responses.push(response);
        }
        let has_responded =
            |node: &NodeId| responses.iter().any(|(from, ends)| from == node && ends.is_some());
        if !self.departed.iter().all(has_responded) {
            responses
                .extend(log_ends::ask(ctx, &self.remote, worker, &self.buckets).collect::<Vec<_>>().await);
        }
        responses
    }
}

/// The running survey, and the appends that wait for one. Their permits bound the queue.
#[derive(Debug)]
pub(super) struct Surveys {
    ctx: NodeContext,
    handle: WorkerHandle,
    /// The local peers that were out of reach when the last survey of all buckets began. `None` if a new one is needed.
    absent_at_last: Option<Vec<NodeId>>,
    /// The buckets that more than two local stores hold. Normally there are none.
    crowded: BTreeSet<Bucket>,
    /// The local peers from which this store is replicating.
    sources: BTreeSet<NodeId>,
    /// The peers that have failed to respond. Appends do not wait for them again while they are silent.
    unresponsive: BTreeSet<NodeId>,
    waiting: VecDeque<AppendFrame>,
    /// The survey's task, and the number of frames that were waiting when it began.
    running: Option<(TaskGuard, usize)>,
}

impl Surveys {
    pub(super) fn new(ctx: NodeContext, handle: WorkerHandle, topology: &Topology) -> Self {
        let (sources, unresponsive, waiting) = Default::default();
        let crowded = crowded_buckets(topology);
        Self { ctx, handle, absent_at_last: None, crowded, sources, unresponsive, waiting, running: None }
    }

    pub(super) fn on_layout_changed(&mut self, store: &StoreState, before: &Topology) {
        if !store.topology().has_same_holders(before) {
            self.absent_at_last = None;
        }
        self.crowded = crowded_buckets(store.topology());
    }

    /// Notes that the replication stream from the store `node` has opened or ended.
    pub(super) fn on_source(&mut self, store: &StoreState, node: NodeId, is_open: bool) {
        let has_changed = if is_open && store.topology().is_local(node) {
            self.sources.insert(node)
        } else {
            self.sources.remove(&node)
        };
        if has_changed {
            self.absent_at_last = None;
        }
    }

    /// Returns whether the local peer `node` is disconnected or silent.
    pub(super) fn is_absent(&self, node: NodeId) -> bool {
        !self.sources.contains(&node) || self.handle.contacts.is_silent(node)
    }

    /// Returns the number of frames that wait for a survey.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns `frame` if it can be appended now. Otherwise a later [`Self::on_done`] returns it.
    pub(super) fn admit(&mut self, store: &StoreState, frame: AppendFrame) -> Option<AppendFrame> {
        self.waiting.push_back(frame);
        if self.running.is_some() || self.start(store) { None } else { self.waiting.pop_front() }
    }

    /// Ends the running survey. Returns the frames that can be appended once the caller has applied the `responses`.
    pub(super) fn on_done(&mut self, store: &StoreState, responses: &[LogEnds]) -> Vec<AppendFrame> {
        self.unresponsive.extend(responses.iter().filter(|(_, ends)| ends.is_none()).map(|(node, _)| *node));
        let covered = self.running.take().map_or(0, |(_, frames)| frames);
        let mut ready: Vec<AppendFrame> = self.waiting.drain(..covered).collect();
        if !self.waiting.is_empty() && !self.start(store) {
            ready.extend(self.waiting.drain(..));
        }
        ready
    }

    /// Starts the survey that the waiting frames need. Returns `false` if they need none.
    fn start(&mut self, store: &StoreState) -> bool {
        if !store.layout.map.features.allows_version_2() {
            return false;
        }
        let Some(plan) = self.plan_for_all(store).or_else(|| self.plan_for_frames(store)) else {
            return false;
        };
        if plan.peers.is_empty() && plan.remote.is_empty() {
            return false;
        }
        let (ctx, handle) = (self.ctx.clone(), self.handle.clone());
        let task = self.ctx.process.spawn("store-survey", async move {
            // The worker may have stopped.
            let _ = handle.send(AppendInput::Surveyed(plan.run(&ctx, handle.worker).await)).await;
        });
        self.running = Some((task.abort_on_drop(), self.waiting.len()));
        true
    }

    /// Returns the survey of all buckets if one is due, and counts it as begun.
    fn plan_for_all(&mut self, store: &StoreState) -> Option<Plan> {
        let (all, contacts) = (store.topology().peers(), &self.handle.contacts);
        let local = all.iter().filter(|peer| peer.is_local).map(|peer| peer.node);
        // No event marks the time at which a peer falls silent. The list is normally empty, and then allocates nothing.
        let absent: Vec<NodeId> = local.filter(|&node| self.is_absent(node)).collect();
        if self.absent_at_last.as_ref() == Some(&absent) {
            return None;
        }
        let departed: Vec<NodeId> = absent.iter().copied().filter(|&node| contacts.is_known(node)).collect();
        let is_asked = |peer: &&PeerStore| {
            if peer.is_local {
                self.may_respond(peer.node)
            } else {
                !departed.is_empty() && !contacts.is_silent(peer.node)
            }
        };
        let (peers, remote): (Vec<PeerStore>, _) =
            all.iter().filter(is_asked).cloned().partition(|peer| peer.is_local);
        self.absent_at_last = Some(absent);
        Some(Plan { needed: peers.len(), peers, remote, departed, buckets: Vec::new() })
    }

    /// Returns the survey of the waiting frames' crowded buckets, or `None` if no bucket is crowded.
    fn plan_for_frames(&self, store: &StoreState) -> Option<Plan> {
        if self.crowded.is_empty() {
            return None;
        }
        let topology = store.topology();
        let batches =
            self.waiting.iter().flat_map(|frame| &frame.batches).filter_map(|tagged| tagged.batch.as_ref());
        let buckets: BTreeSet<Bucket> = batches
            .map(|batch| TopicId(batch.topic_id).bucket())
            .filter(|bucket| self.crowded.contains(bucket))
            .collect();
        let stores: BTreeSet<NodeId> = buckets
            .iter()
            .flat_map(|&bucket| topology.local_holders(bucket))
            .map(|holder| holder.node)
            .collect();
        let asked = stores.iter().filter(|&&node| self.may_respond(node));
        let peers = asked.filter_map(|&node| topology.peer(node)).cloned().collect();
        // An acknowledged record is on two stores, so one response may be missing.
        Some(Plan {
            peers,
            buckets: buckets.into_iter().collect(),
            needed: stores.len().saturating_sub(1),
            ..Plan::default()
        })
    }

    /// Returns whether appends wait for a local peer. One that has never been in contact may just have started.
    fn may_respond(&self, node: NodeId) -> bool {
        let contacts = &self.handle.contacts;
        !contacts.is_silent(node) || !(contacts.is_known(node) || self.unresponsive.contains(&node))
    }
}

fn crowded_buckets(topology: &Topology) -> BTreeSet<Bucket> {
    topology.buckets().filter(|&bucket| topology.local_holders(bucket).count() > 1).collect()
}
