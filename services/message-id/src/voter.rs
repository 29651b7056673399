//! The state that all tasks of a message-id node share, and helpers that interpret the cluster map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, watch};
use trunkline_ordering::group::{GroupLayout, Replica, Replicas};
use trunkline_ports::{Group, NodeContext};
use trunkline_runtime::{Shutdown, Ticks};
use trunkline_types::{Bucket, ClusterMap, DatacenterName, GroupId, Node, NodeId, Role};
use trunkline_wire::Status;
use trunkline_wire::status::{self, reason};

use crate::clocks::VoterClocks;
use crate::forward::{ReturnPath, RoutedReport};
use crate::link::{LinkStates, OutgoingReport};
use crate::member::Member;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::route::{NextHop, Routes};

/// The shared state of a message-id node.
#[derive(Debug)]
pub(crate) struct Voter {
    pub(crate) ctx: NodeContext,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) metrics: Metrics,
    /// The wall clocks of the other voters.
    pub(crate) clocks: VoterClocks,
    /// This node's members of ordering groups, by group number.
    pub(crate) members: BTreeMap<u16, Arc<Member>>,
    /// The route that reports take to each group's leader.
    pub(crate) routes: watch::Sender<Routes>,
    /// The state of the forwarding streams to other voters.
    pub(crate) links: watch::Sender<LinkStates>,
    /// The queue of each forwarding stream. The set of peers follows the cluster map.
    pub(crate) outgoing: watch::Sender<BTreeMap<NodeId, mpsc::Sender<OutgoingReport>>>,
    /// The ID of the most recently created return path.
    pub(crate) last_path_id: AtomicU64,
    /// Counts how often an operator has confirmed the clocks.
    pub(crate) confirmations: watch::Sender<u64>,
    /// The ticks at which all groups propose, so that their appends share packets and fsyncs.
    pub(crate) ticks: Ticks,
}

impl Voter {
    /// Returns this node's member of `group`.
    ///
    /// # Errors
    /// As for [`Voter::any_member`], or `UNAVAILABLE` if the member has diverged.
    pub(crate) fn member(&self, group: GroupId) -> Result<&Arc<Member>, Status> {
        let member = self.any_member(group)?;
        if member.group.has_diverged() { Err(status::diverged(group)) } else { Ok(member) }
    }

    /// Returns this node's member of `group`, even if it has diverged.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` with reason `STALE` if this node is not a voter of the group.
    pub(crate) fn any_member(&self, group: GroupId) -> Result<&Arc<Member>, Status> {
        let member = self.members.get(&group.number).filter(|member| member.id() == group);
        member.ok_or_else(|| {
            let message = format!("{} is not a voter of {group}", self.ctx.identity.name);
            status::not_stored(&status::failed_precondition(reason::STALE, message))
        })
    }

    /// Like [`Voter::member`], but takes the packed group ID that messages carry.
    ///
    /// # Errors
    /// As for [`Voter::member`], or `INVALID_ARGUMENT` if the ID is malformed.
    pub(crate) fn member_packed(&self, group: u32) -> Result<&Arc<Member>, Status> {
        self.member(unpack(group)?)
    }

    /// Checks that the cluster map lists `peer` with this role.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`. A node that has just joined retries until this voter has the new map.
    pub(crate) fn check_role(&self, peer: NodeId, role: Role) -> Result<(), Status> {
        let map = self.ctx.map();
        if map.member(peer).is_some_and(|node| node.role == role) {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "node {peer} is not a {role} node in cluster map {}",
            map.version
        )))
    }

    /// Creates the return path for a new incoming stream, and the receiver of its restart requests.
    pub(crate) fn new_path(&self) -> (ReturnPath, mpsc::Receiver<crate::forward::RestartRequest>) {
        ReturnPath::new(self.last_path_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Forwards a store's message one hop towards the leader of its group.
    ///
    /// The message is dropped if there is no route or the queue is full. The store is asked to restart its
    /// reports when a route appears, or when the leader receives its next digest.
    pub(crate) fn forward(&self, member: &Member, mut report: RoutedReport) {
        let next = self.routes.borrow().get(&member.number).and_then(|route| route.next);
        let is_queued = match next {
            Some(NextHop::Local) => member.reports.try_send(report).is_ok(),
            Some(NextHop::Link(peer)) if report.frame.hops < trunkline_types::limits::FORWARD_HOPS_MAX => {
                report.frame.hops += 1;
                let outgoing = OutgoingReport { group: member.number, report };
                self.outgoing.borrow().get(&peer).is_some_and(|link| link.try_send(outgoing).is_ok())
            }
            Some(NextHop::Link(_)) | None => false,
        };
        if !is_queued {
            self.metrics.reports_dropped.inc();
        }
    }
}

/// Decodes a packed group ID.
pub(crate) fn unpack(group: u32) -> Result<GroupId, Status> {
    GroupId::from_u32(group).ok_or_else(|| status::invalid("group", "is of an unknown kind"))
}

/// Returns the layout of ordering group `group` according to `map`.
pub(crate) fn layout(map: &ClusterMap, group: u16) -> GroupLayout {
    GroupLayout { group, groups: map.ordering_groups, buckets: map.buckets }
}

/// Returns the replicas of each bucket of a group whose reports count towards durability. Added datacenters
/// that are still copying are excluded.
pub(crate) fn replicas(map: &ClusterMap, layout: GroupLayout) -> Replicas {
    let datacenter =
        |name: &DatacenterName| map.active_datacenters().position(|datacenter| datacenter.name == *name);
    let replicas_of = |bucket: Bucket| -> Vec<Replica> {
        let nodes = trunkline_placement::replicas(map, bucket).into_iter();
        let replica = |node: &Node| {
            datacenter(&node.datacenter).map(|datacenter| Replica { store: node.id, datacenter })
        };
        nodes.filter_map(replica).collect()
    };
    let buckets = layout.own_buckets().map(|bucket| (bucket, replicas_of(bucket))).collect();
    let lost = map
        .active_datacenters()
        .enumerate()
        .filter(|(_, datacenter)| datacenter.lost)
        .map(|(index, _)| index);
    Replicas::new(map.active_datacenters().count(), buckets)
        .with_lost_datacenters(lost.collect())
        .with_copying_stores(map.is_growing())
        .without_stores(map.retired_nodes(Role::MessageStore))
}

/// Returns the other voters of `group`, nearest first.
pub(crate) fn peers(ctx: &NodeContext, group: &dyn Group) -> Vec<NodeId> {
    let map = ctx.map();
    let voters = trunkline_placement::voters_by_distance(&map, group.id(), &ctx.identity.datacenter);
    voters.into_iter().map(|node| node.id).filter(|id| *id != ctx.identity.node).collect()
}
