//! The kinds of faults, the injector that applies them to a cluster, and the operator that resizes it meanwhile.

mod disk_lost;
mod inject;
mod links;
mod locations;
mod nodes;
mod operator;

use std::time::Duration;

pub use inject::Injector;
pub use locations::{LocationFault, LocationInjector};
pub use operator::{Case, Operation, Operator};

use crate::plan::Topology;

crate::named_enum! {
    /// A kind of fault. Every fault is undone after some time.
    pub enum FaultKind {
        /// A node crashes, loses a random suffix of its unsynced writes, and restarts.
        Crash = "crash",
        /// A node is suspended.
        Pause = "pause",
        /// The link between two nodes is cut.
        CutNodes = "cut between nodes",
        /// A datacenter is cut off from one other datacenter or from all others.
        CutDatacenters = "cut between datacenters",
        /// Traffic from or to a node or datacenter is blocked in one direction.
        OneWay = "one-way loss",
        /// A link has extra latency.
        SlowLink = "slow link",
        /// A link loses messages.
        MessageLoss = "lost messages",
        /// Two datacenters are cut off from each other, but both can reach a third.
        Bridge = "bridge",
        /// All nodes of a datacenter crash and restart.
        Outage = "datacenter outage",
        /// A datacenter has a second outage soon after the first.
        OutageTwice = "outage twice in a row",
        /// A second outage hits the same or another datacenter while the first is catching up.
        OutageInCatchUp = "outage during catch-up",
        /// A voter is down for so long that it needs a snapshot.
        VoterAway = "voter down",
        /// A store is down until the voters have dropped the order events that it needs.
        StoreAway = "store down",
        /// The relay of some buckets crashes, pauses or is cut off while it replicates.
        RelaySwitch = "relay switch",
        /// The leader of an ordering group crashes, pauses or is cut off.
        LeaderChange = "leader change",
        /// The wall clocks of one or more nodes jump.
        ClockJump = "clock jump",
        /// A store's disk is full.
        DiskFull = "disk full",
        /// A node's disk is lost, and a new node replaces it.
        DiskLost = "disk lost",
        /// A store restarts from an older copy of its directory.
        DirectoryRestored = "directory restored",
        /// The only store that replicates another datacenter's messages loses its disk.
        OnlyRemoteReplicaLost = "only remote replica lost",
        /// A voter starts on a copy of its directory, which is usually stale.
        VoterRestored = "voter restored",
        /// Some nodes receive the next versions of the cluster map late.
        StaleMap = "stale map",
        /// All disks of a datacenter are destroyed. Only the operator injects this fault, because it must remove the
        /// datacenter afterwards.
        DatacenterLost = "datacenter lost",
    }
}

impl FaultKind {
    /// Returns the kinds of faults that an injector selects.
    pub fn injected() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|kind| *kind != Self::DatacenterLost)
    }

    /// Returns whether this fault can destroy records that a store has fsynced.
    pub fn destroys_records(self) -> bool {
        matches!(
            self,
            Self::DiskLost | Self::DirectoryRestored | Self::OnlyRemoteReplicaLost | Self::DatacenterLost
        )
    }

    /// Returns how long this fault can hold up a message between running nodes, or `None` if it delays none.
    pub fn message_delay_max(self) -> Option<Duration> {
        match self {
            Self::Pause | Self::LeaderChange | Self::RelaySwitch => {
                Some(Duration::from_millis(nodes::PAUSE_MS_MAX))
            }
            // A link that stalls for longer is reset.
            Self::CutNodes
            | Self::CutDatacenters
            | Self::OneWay
            | Self::SlowLink
            | Self::MessageLoss
            | Self::Bridge
            | Self::OnlyRemoteReplicaLost => Some(Duration::from_millis(links::SLOW_MS_MAX)),
            _ => None,
        }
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
