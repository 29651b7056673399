//! The history of the cluster's placement, from which the checkers derive the redundancy that a message must have.

use std::time::Duration;

use trunkline_types::{ClusterMap, DatacenterName, Node, Phase, PlacementRef, Role};

use super::disks::StoreIndex;
use super::record::MessageNumber;

/// The datacenters of the simulated cluster, and their replicas over time.
#[derive(Clone, Debug, Default)]
pub struct Deployment {
    /// The names of all datacenters that the run may use, by index.
    pub names: Vec<String>,
    /// One entry per map version, in order. The first one starts with the run.
    pub periods: Vec<Period>,
}

/// The time in which one version of the cluster map was the newest.
#[derive(Clone, Debug, Default)]
pub struct Period {
    /// When the first node received the map.
    pub from: Duration,
    /// The replicas of each bucket, by datacenter index. During a change, this is the lower number of the two
    /// placements, because a node may use either. A lost datacenter has none.
    pub replicas: Vec<usize>,
    /// Whether a change has switched and has not ended. The primaries change in this time.
    pub is_switched: bool,
}

/// The lowest redundancy that the cluster had in some span of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redundancy {
    /// The number of replicas of each bucket.
    pub replicas: usize,
    /// The number of datacenters.
    pub datacenters: usize,
}

impl Redundancy {
    /// Returns the number of stores that must have an acknowledged message.
    pub fn stores_min(self) -> usize {
        self.replicas.min(2)
    }

    /// Returns the number of datacenters that must have an ordered message.
    pub fn datacenters_min(self) -> usize {
        self.datacenters.min(2)
    }
}

impl Deployment {
    /// Creates the deployment of a cluster that starts with `map`. `names` has all datacenters that it may use.
    pub fn new(names: Vec<String>, map: &ClusterMap) -> Self {
        let mut deployment = Self { names, periods: Vec::new() };
        deployment.record_map(Duration::ZERO, map);
        deployment
    }

    /// Records that `map` is the newest map from `now` on.
    pub fn record_map(&mut self, now: Duration, map: &ClusterMap) {
        let replicas_in = |placement: PlacementRef<'_>, name: &DatacenterName| {
            let stores = placement.nodes_in(Role::MessageStore, name).count();
            let is_lost = placement.datacenter(name).is_some_and(|datacenter| datacenter.lost);
            if is_lost { 0 } else { stores.min(placement.replicas_per_datacenter.into()) }
        };
        let (own, other) = (map.placement(), map.other().unwrap_or(map.placement()));
        let names = self.names.iter().map(|name| DatacenterName::from(name.as_str()));
        let replicas = names.map(|name| replicas_in(own, &name).min(replicas_in(other, &name))).collect();
        self.periods.push(Period {
            from: now,
            replicas,
            is_switched: map.phase().is_some_and(Phase::is_switched),
        });
    }

    /// Returns the periods that overlap `from..=until`. There is at least one.
    fn during(&self, from: Duration, until: Duration) -> &[Period] {
        let index_at = |time| self.periods.partition_point(|period| period.from <= time).saturating_sub(1);
        &self.periods[index_at(from)..=index_at(until.max(from))]
    }

    /// Returns the lowest redundancy in `from..=until`.
    pub fn redundancy(&self, from: Duration, until: Duration) -> Redundancy {
        let lowest = |of: fn(&[usize]) -> usize| {
            self.during(from, until).iter().map(|period| of(&period.replicas)).min().unwrap_or(0)
        };
        Redundancy {
            replicas: lowest(|replicas| replicas.iter().sum()),
            datacenters: lowest(|replicas| replicas.iter().filter(|count| **count > 0).count()),
        }
    }

    /// Returns the redundancy of the newest map.
    pub fn last_redundancy(&self) -> Redundancy {
        self.redundancy(Duration::MAX, Duration::MAX)
    }

    /// Returns the lowest number of replicas that a datacenter had in `from..=until`. It is 0 if the datacenter was
    /// absent, joining, leaving or lost.
    pub fn local_replicas(&self, datacenter: usize, from: Duration, until: Duration) -> usize {
        self.during(from, until).iter().map(|period| period.replicas[datacenter]).min().unwrap_or(0)
    }

    /// Returns whether a change was past its switch at any time in `from..=until`.
    pub fn is_switching(&self, from: Duration, until: Duration) -> bool {
        self.during(from, until).iter().any(|period| period.is_switched)
    }

    /// Returns the index of `node`, or `None` if it is not a store. A store that reuses a name reuses its index.
    pub fn store_index(&self, node: &Node) -> Option<StoreIndex> {
        let datacenter = self.names.iter().position(|name| *name == node.datacenter.0)?;
        let number: usize = node.name.rsplit('-').next()?.parse().ok()?;
        (node.role == Role::MessageStore).then_some((datacenter, number - 1))
    }
}

/// The observations of the changes of the placement.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Descriptions of the requests and changes that had not ended long after the last fault.
    pub overdue: Vec<String>,
    /// Descriptions of the requests whose change ended with a placement that does not satisfy them.
    pub unsatisfied: Vec<String>,
    /// The messages that replicas lacked at the moment when a change ended, or at the end of the run.
    pub missing: Vec<MissingCopies>,
    /// Descriptions of what a node still had from an earlier placement at the end of the run.
    pub leftovers: Vec<String>,
}

/// Messages that were not on the disks that must have them.
#[derive(Clone, Debug)]
pub struct MissingCopies {
    /// When the disks were read.
    pub at: Duration,
    /// A description of the disks, such as the name of a store.
    pub place: String,
    /// The messages, in ascending order.
    pub messages: Vec<MessageNumber>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redundancy_is_the_lowest_of_a_span() {
        let secs = Duration::from_secs;
        let period = |from, replicas: [usize; 2]| Period {
            from: secs(from),
            replicas: replicas.into(),
            is_switched: false,
        };
        let periods = vec![period(0, [2, 2]), period(10, [1, 0]), period(20, [3, 3])];
        let deployment = Deployment { names: Vec::new(), periods };
        for (from, until, replicas, datacenters) in
            [(0, 9, 4, 2), (9, 10, 1, 1), (19, 25, 1, 1), (20, 25, 6, 2)]
        {
            assert_eq!(deployment.redundancy(secs(from), secs(until)), Redundancy { replicas, datacenters });
        }
        assert_eq!(deployment.last_redundancy().replicas, 6);
    }
}
