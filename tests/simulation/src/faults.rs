//! The kinds of faults, the injector that applies them to a cluster, and the operator that resizes it meanwhile.

mod disk_lost;
mod inject;
mod links;
mod nodes;
mod operator;
mod outages;
mod remote_replica_lost;
mod stale_map;
mod voter_restored;

use std::fmt;

pub use inject::Injector;
pub use operator::{Case, Operation, Operator};

use crate::plan::Topology;

/// A kind of fault. Every fault is undone after some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// A node crashes, loses a random suffix of its unsynced writes, and restarts.
    Crash,
    /// A node is suspended.
    Pause,
    /// The link between two nodes is cut.
    CutNodes,
    /// A datacenter is cut off from one other datacenter or from all others.
    CutDatacenters,
    /// Traffic from or to a node or datacenter is blocked in one direction.
    OneWay,
    /// A link has extra latency.
    SlowLink,
    /// A link loses messages.
    MessageLoss,
    /// Two datacenters are cut off from each other, but both can reach a third.
    Bridge,
    /// All nodes of a datacenter crash and restart.
    Outage,
    /// A datacenter has a second outage soon after the first.
    OutageTwice,
    /// A second outage hits the same or another datacenter while the first is catching up.
    OutageInCatchUp,
    /// A voter is down for so long that it needs a snapshot.
    VoterAway,
    /// A store is down until the voters have dropped the order events that it needs.
    StoreAway,
    /// The relay of some buckets crashes, pauses or is cut off while it replicates.
    RelaySwitch,
    /// The leader of an ordering group crashes, pauses or is cut off.
    LeaderChange,
    /// The wall clocks of one or more nodes jump.
    ClockJump,
    /// A store's disk is full.
    DiskFull,
    /// A node's disk is lost, and a new node replaces it.
    DiskLost,
    /// A store restarts from an older copy of its directory.
    DirectoryRestored,
    /// The only store that replicates another datacenter's messages loses its disk.
    OnlyRemoteReplicaLost,
    /// A voter starts on a copy of its directory, which is usually stale.
    VoterRestored,
    /// Some nodes receive the next versions of the cluster map late.
    StaleMap,
    /// All disks of a datacenter are destroyed. Only the operator injects this fault, because it must remove the
    /// datacenter afterwards.
    DatacenterLost,
}

impl FaultKind {
    /// All kinds of faults that an injector selects.
    pub const ALL: [Self; 22] = [
        Self::Crash,
        Self::Pause,
        Self::CutNodes,
        Self::CutDatacenters,
        Self::OneWay,
        Self::SlowLink,
        Self::MessageLoss,
        Self::Bridge,
        Self::Outage,
        Self::OutageTwice,
        Self::OutageInCatchUp,
        Self::VoterAway,
        Self::StoreAway,
        Self::RelaySwitch,
        Self::LeaderChange,
        Self::ClockJump,
        Self::DiskFull,
        Self::DiskLost,
        Self::DirectoryRestored,
        Self::OnlyRemoteReplicaLost,
        Self::VoterRestored,
        Self::StaleMap,
    ];

    /// Returns the human-readable name that reports use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::Pause => "pause",
            Self::CutNodes => "cut between nodes",
            Self::CutDatacenters => "cut between datacenters",
            Self::OneWay => "one-way loss",
            Self::SlowLink => "slow link",
            Self::MessageLoss => "lost messages",
            Self::Bridge => "bridge",
            Self::Outage => "datacenter outage",
            Self::OutageTwice => "outage twice in a row",
            Self::OutageInCatchUp => "outage during catch-up",
            Self::VoterAway => "voter down",
            Self::StoreAway => "store down",
            Self::RelaySwitch => "relay switch",
            Self::LeaderChange => "leader change",
            Self::ClockJump => "clock jump",
            Self::DiskFull => "disk full",
            Self::DiskLost => "disk lost",
            Self::DirectoryRestored => "directory restored",
            Self::OnlyRemoteReplicaLost => "only remote replica lost",
            Self::VoterRestored => "voter restored",
            Self::StaleMap => "stale map",
            Self::DatacenterLost => "datacenter lost",
        }
    }

    /// Returns whether this fault can destroy records that a store has fsynced.
    pub fn destroys_records(self) -> bool {
        matches!(
            self,
            Self::DiskLost | Self::DirectoryRestored | Self::OnlyRemoteReplicaLost | Self::DatacenterLost
        )
    }

    /// Returns whether this fault can be injected into `topology`.
    pub fn is_possible_in(self, topology: &Topology) -> bool {
        let datacenters = topology.datacenters.len();
        match self {
            Self::Bridge | Self::OnlyRemoteReplicaLost => datacenters >= 3,
            // With one datacenter, a bucket may have no other copy.
            Self::CutDatacenters | Self::DiskLost | Self::DirectoryRestored => datacenters >= 2,
            Self::RelaySwitch => datacenters >= 2 && topology.stores >= 2,
            Self::VoterRestored => topology.can_lose_a_voter(),
            _ => true,
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
