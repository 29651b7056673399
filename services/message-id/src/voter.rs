//! What every task of this node shares.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, watch};
use trunkline_ordering::group::{Replica, Replicas, Shape};
use trunkline_ports::{Group, Host};
use trunkline_runtime::{Shutdown, Ticks};
use trunkline_types::{Bucket, ClusterMap, DatacenterName, GroupId, Node, NodeId, Role};
use trunkline_wire::Status;
use trunkline_wire::status::{self, reason};

use crate::clocks::Clocks;
use crate::link::{LinkStates, Outgoing};
use crate::member::Member;
use crate::metrics::Figures;
use crate::options::Options;
use crate::relay::{Path, Relayed};
use crate::route::{Next, Routes};

#[derive(Debug)]
pub(crate) struct Voter {
    pub(crate) host: Host,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) figures: Figures,
    /// What the other voters' clocks show.
    pub(crate) clocks: Clocks,
    /// This node's members of ordering groups, by group number.
    pub(crate) members: BTreeMap<u16, Arc<Member>>,
    /// Which way reports go, by group number.
    pub(crate) routes: watch::Sender<Routes>,
    /// What is known of the relay streams to other voters.
    pub(crate) links: watch::Sender<LinkStates>,
    /// Into those streams; they follow the map.
    pub(crate) outgoing: watch::Sender<BTreeMap<NodeId, mpsc::Sender<Outgoing>>>,
    pub(crate) last_path: AtomicU64,
    /// Counts how often an operator has confirmed the clocks.
    pub(crate) confirmations: watch::Sender<u64>,
    /// When its groups propose: together, so that what they append travels and is synced together.
    pub(crate) ticks: Ticks,
}

impl Voter {
    /// # Errors
    /// As for [`Voter::any_member`], or `UNAVAILABLE` if the member has diverged.
    pub(crate) fn member(&self, group: GroupId) -> Result<&Arc<Member>, Status> {
        let member = self.any_member(group)?;
        if member.group.has_diverged() { Err(status::diverged(group)) } else { Ok(member) }
    }

    /// Returns the member of a group, even if it has diverged.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`, reason `STALE`: this node is no voter of the group.
    pub(crate) fn any_member(&self, group: GroupId) -> Result<&Arc<Member>, Status> {
        let member = self.members.get(&group.number).filter(|member| member.id() == group);
        member.ok_or_else(|| {
            let message = format!("{} is no voter of {group}", self.host.identity.name);
            status::not_stored(&status::failed_precondition(reason::STALE, message))
        })
    }

    /// The same by the packed number of the wire.
    ///
    /// # Errors
    /// As for [`Voter::member`].
    pub(crate) fn member_packed(&self, group: u32) -> Result<&Arc<Member>, Status> {
        self.member(unpack(group)?)
    }

    /// Checks that the cluster map lists `peer` with this role.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`. A node that has just joined retries until this voter has the new map.
    pub(crate) fn check_role(&self, peer: NodeId, role: Role) -> Result<(), Status> {
        let map = self.host.map();
        if map.member(peer).is_some_and(|node| node.role == role) {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "node {peer} is not a {role} node in cluster map {}",
            map.version
        )))
    }

    /// A way back to whoever sends reports through this voter.
    pub(crate) fn new_path(&self) -> (Path, mpsc::Receiver<crate::relay::Restart>) {
        Path::new(self.last_path.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Passes a store's word on towards the leader of its group; drops it where there is no way, which the store
    /// learns as soon as there is one, or from the leader at its next digest.
    pub(crate) fn forward(&self, member: &Member, mut relayed: Relayed) {
        let next = self.routes.borrow().get(&member.number).and_then(|route| route.next);
        let passed = match next {
            Some(Next::Here) => member.reports.try_send(relayed).is_ok(),
            Some(Next::Link(peer)) if relayed.frame.hops < trunkline_types::limits::RELAY_HOPS_MAX => {
                relayed.frame.hops += 1;
                let outgoing = Outgoing { group: member.number, relayed };
                self.outgoing.borrow().get(&peer).is_some_and(|link| link.try_send(outgoing).is_ok())
            }
            Some(Next::Link(_)) | None => false,
        };
        if !passed {
            self.figures.reports_dropped.inc();
        }
    }
}

pub(crate) fn unpack(group: u32) -> Result<GroupId, Status> {
    GroupId::from_u32(group).ok_or_else(|| status::invalid("group", "is of an unknown kind"))
}

/// The group as the map lays it out.
pub(crate) fn shape(map: &ClusterMap, group: u16) -> Shape {
    Shape { group, groups: map.ordering_groups, buckets: map.buckets }
}

/// Where the buckets of a group live, and whose word counts: not that of datacenters that only copy yet.
pub(crate) fn replicas(map: &ClusterMap, shape: Shape) -> Replicas {
    let datacenter = |name: &DatacenterName| map.counting().position(|datacenter| datacenter.name == *name);
    let of = |bucket: Bucket| -> Vec<Replica> {
        let nodes = trunkline_placement::replicas(map, bucket).into_iter();
        let replica = |node: &Node| {
            datacenter(&node.datacenter).map(|datacenter| Replica { store: node.id, datacenter })
        };
        nodes.filter_map(replica).collect()
    };
    let buckets = shape.own_buckets().map(|bucket| (bucket, of(bucket))).collect();
    let lost = map.counting().enumerate().filter(|(_, datacenter)| datacenter.lost).map(|(at, _)| at);
    Replicas::new(map.counting().count(), buckets)
        .without_datacenters(lost.collect())
        .copied_by_others(map.is_growing())
        .without(map.gone(Role::MessageStore))
}

/// The other voters of a group, nearest first.
pub(crate) fn peers(host: &Host, group: &dyn Group) -> Vec<NodeId> {
    let map = host.map();
    let voters = trunkline_placement::voters_by_nearness(&map, group.id(), &host.identity.datacenter);
    voters.into_iter().map(|node| node.id).filter(|id| *id != host.identity.node).collect()
}
