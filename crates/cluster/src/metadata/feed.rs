//! The voter's side: serves `MetadataService`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_ports::services::MetadataService;
use trunkline_ports::{Group, NodeContext};
use trunkline_rpc::process::next_multiple;
use trunkline_rpc::{CallContext, Router};
use trunkline_types::clock::TimeRange;
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::internal::{
    AwaitVisibleRequest, AwaitVisibleResponse, GroupChanges, MetadataChange, WatchChangesRequest,
    WatchChangesResponse, WatchCursor,
};

use super::lease::{LEASE, POLL_WAIT};
use super::log::{ChangeLog, VOTER_CHANGES_MAX};

/// A voter's log of recent changes to topics or subscriptions, which push and pop servers poll to keep their caches
/// current. Cheap to clone.
///
/// The feed also tracks which changes each polling server has seen, so that a writer can wait until its change is
/// visible on all of them.
#[derive(Clone, Debug)]
pub struct Feed {
    /// By packed group ID.
    groups: watch::Sender<BTreeMap<u32, GroupFeed>>,
    started: Instant,
}

#[derive(Debug, Default)]
struct GroupFeed {
    log: ChangeLog,
    /// `None` until the group has started.
    applied: Option<watch::Receiver<u64>>,
    /// `None` until then, too. Weak, because the member's state machine holds this feed.
    member: Option<Weak<dyn Group>>,
    leases: BTreeMap<NodeId, Lease>,
    commit_time: Option<CommitTimeSource>,
}

struct CommitTimeSource(Box<dyn Fn() -> Option<TimeRange> + Send + Sync>);

impl fmt::Debug for CommitTimeSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("CommitTimeSource")
    }
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    seen: u64,
    until: Instant,
}

impl Default for Feed {
    fn default() -> Self {
        Self { groups: watch::Sender::default(), started: Instant::now() }
    }
}

impl Feed {
    /// Adds a change of a topic or subscription in `group` to the feed, for push and pop servers to poll. The
    /// group's state machine calls this after it has updated its state and before its `apply` returns.
    pub fn record(&self, group: GroupId, change: MetadataChange) {
        self.update(group, |feed| feed.log.push(change, VOTER_CHANGES_MAX));
    }

    /// Records that the state of `group` was replaced by a Raft snapshot at `index`. The individual changes up to
    /// that index are unknown, so servers that have not seen them must treat all their cached metadata of the group
    /// as stale.
    pub fn restored(&self, group: GroupId, index: u64) {
        self.update(group, |feed| feed.log.discard_until(index));
    }

    /// Starts serving the topic or subscription changes of a Raft group. Call it once this node's member of the
    /// group has started.
    pub fn attach(&self, group: &Arc<dyn Group>) {
        let (applied, member) = (Some(group.applied()), Some(Arc::downgrade(group)));
        self.update(group.id(), |feed| (feed.applied, feed.member) = (applied, member));
    }

    /// Adds the commit time of the ordering group `group` to every response. `range` returns its bounds,
    /// or `None` if this voter does not know them. It must not lock the group's state or call the feed.
    pub fn attach_commit_time(
        &self,
        group: GroupId,
        range: impl Fn() -> Option<TimeRange> + Send + Sync + 'static,
    ) {
        self.update(group, |feed| feed.commit_time = Some(CommitTimeSource(Box::new(range))));
    }

    /// Returns the handlers of `MetadataService`, through which push and pop servers poll this feed.
    pub fn router(&self, ctx: &NodeContext) -> Router {
        Arc::new(FeedServer { feed: self.clone(), ctx: ctx.clone() }).into_router()
    }

    fn update(&self, group: GroupId, change: impl FnOnce(&mut GroupFeed)) {
        self.groups.send_modify(|groups| change(groups.entry(group.to_u32()).or_default()));
    }

    async fn watch(&self, request: WatchChangesRequest) -> WatchChangesResponse {
        let (now, node) = (Instant::now(), NodeId(request.envelope.unwrap_or_default().node));
        self.groups.send_modify(|groups| {
            for cursor in request.cursors.iter().filter(|cursor| cursor.lease) {
                if let Some(feed) = groups.get_mut(&cursor.group) {
                    feed.leases.retain(|_, lease| lease.until > now);
                    feed.leases.insert(node, Lease { seen: cursor.seen, until: now + LEASE });
                }
            }
        });
        // One cursor per group, so that repeated cursors cannot multiply the size of the response.
        let cursors: BTreeMap<u32, &WatchCursor> =
            request.cursors.iter().map(|cursor| (cursor.group, cursor)).collect();
        if request.wait {
            let has_changes = |groups: &BTreeMap<u32, GroupFeed>| {
                cursors.values().any(|cursor| {
                    groups.get(&cursor.group).is_some_and(|feed| feed.log.last_until(u64::MAX) > cursor.seen)
                })
            };
            // A timeout is a response without changes. All idle polls end together, to share a wake-up on both sides.
            let _ = timeout_at(next_multiple(POLL_WAIT), self.groups.subscribe().wait_for(has_changes)).await;
        }
        let waited_ms = u64::try_from(now.elapsed().as_millis()).unwrap_or(0);
        // A state machine may hold its group's locks while it calls `record`, so the groups are queried first.
        let members: Vec<_> =
            self.groups.borrow().values().filter_map(|feed| feed.member.as_ref()?.upgrade()).collect();
        let stale: Vec<u32> =
            members.iter().filter(|group| !group.is_current()).map(|group| group.id().to_u32()).collect();
        let groups = self.groups.borrow();
        let changes = cursors.values().filter_map(|cursor| {
            let feed = groups.get(&cursor.group)?;
            // The borrow blocks `record`, so the log contains every change up to `applied`.
            let applied = *feed.applied.as_ref()?.borrow();
            let time = feed.commit_time.as_ref().and_then(|source| (source.0)());
            Some(GroupChanges {
                group: cursor.group,
                changes: feed.log.after(cursor.seen).cloned().collect(),
                floor: feed.log.floor(),
                index: applied.max(feed.log.last_until(u64::MAX)),
                current: !stale.contains(&cursor.group),
                earliest_time_ms: time.map_or(0, |time| time.earliest_ms),
                latest_time_ms: time.map_or(0, |time| time.latest_ms),
            })
        });
        WatchChangesResponse { groups: changes.collect(), waited_ms }
    }

    /// Returns `None` if the group does not run on this node.
    async fn await_visible(&self, request: &AwaitVisibleRequest) -> Option<AwaitVisibleResponse> {
        let mut groups = self.groups.subscribe();
        let mut applied = groups.borrow().get(&request.group)?.applied.clone()?;
        applied.wait_for(|applied| *applied >= request.index).await.ok()?;
        loop {
            let pending_until = {
                let groups = groups.borrow_and_update();
                let feed = groups.get(&request.group)?;
                let target = feed.log.last_until(request.index);
                // A previous run of this process may have granted leases that are still valid.
                let previous = Lease { seen: 0, until: self.started + LEASE };
                let pending = feed.leases.values().chain([&previous]).filter(|lease| lease.seen < target);
                pending.map(|lease| lease.until).max()
            };
            match pending_until.filter(|until| *until > Instant::now()) {
                Some(until) => drop(timeout_at(until, groups.changed()).await),
                None => return Some(AwaitVisibleResponse {}),
            }
        }
    }
}

struct FeedServer {
    feed: Feed,
    ctx: NodeContext,
}

impl MetadataService for FeedServer {
    type Error = Status;

    async fn watch_changes(
        &self,
        _: CallContext,
        request: WatchChangesRequest,
    ) -> Result<WatchChangesResponse, Status> {
        self.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.feed.watch(request).await)
    }

    async fn await_visible(
        &self,
        context: CallContext,
        request: AwaitVisibleRequest,
    ) -> Result<AwaitVisibleResponse, Status> {
        self.ctx.check_sender(request.envelope.as_ref())?;
        let visible = timeout_at(context.deadline, self.feed.await_visible(&request)).await;
        visible.ok().flatten().ok_or_else(|| not_visible(&request))
    }
}

fn not_visible(request: &AwaitVisibleRequest) -> Status {
    let message = format!("index {} of group {} is not visible on this node", request.index, request.group);
    status::unavailable(reason::NO_QUORUM, message)
}
