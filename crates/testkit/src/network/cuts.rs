//! Tracks which links are cut, and since when.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_types::{DatacenterName, hash64};

/// A network endpoint: a node's name and datacenter.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) name: String,
    pub(crate) datacenter: DatacenterName,
    /// Hash of `name`.
    pub(crate) hash: u64,
    /// Interned ID of (name, datacenter). It keeps the lookups for each message cheap.
    pub(crate) number: u32,
    /// Interned ID of the datacenter.
    pub(crate) datacenter_number: u32,
}

/// Interns the endpoints and datacenters of a network.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    endpoints: Vec<Arc<Endpoint>>,
    datacenters: Vec<DatacenterName>,
}

impl Endpoints {
    pub(crate) fn intern(&mut self, name: &str, datacenter: &DatacenterName) -> Arc<Endpoint> {
        let same = |place: &&Arc<Endpoint>| place.name == name && place.datacenter == *datacenter;
        if let Some(place) = self.endpoints.iter().find(same) {
            return place.clone();
        }
        let place = Arc::new(Endpoint {
            name: name.to_owned(),
            datacenter: datacenter.clone(),
            hash: hash64(name.as_bytes()),
            number: count(self.endpoints.len()),
            datacenter_number: self.datacenter(datacenter),
        });
        self.endpoints.push(place.clone());
        place
    }

    pub(crate) fn datacenter(&mut self, name: &DatacenterName) -> u32 {
        let index = self.datacenters.iter().position(|datacenter| datacenter == name);
        count(index.unwrap_or_else(|| {
            self.datacenters.push(name.clone());
            self.datacenters.len() - 1
        }))
    }
}

fn count(places: usize) -> u32 {
    u32::try_from(places).expect("the number of endpoints fits in u32")
}

/// The set of nodes on one side of a link fault.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The node with this name.
    Node(String),
    /// All nodes of a datacenter.
    Datacenter(DatacenterName),
    /// All nodes that are not on the opposite side.
    Others,
}

impl Side {
    /// Selects the node with this name.
    pub fn node(name: impl Into<String>) -> Self {
        Self::Node(name.into())
    }

    /// Selects all nodes of the named datacenter.
    pub fn datacenter(name: &str) -> Self {
        Self::Datacenter(name.into())
    }

    /// Returns whether `from` is on side `a` and `to` is on side `b`.
    pub(crate) fn matches_link(a: &Self, b: &Self, from: &Endpoint, to: &Endpoint) -> bool {
        a.contains(from, b) && b.contains(to, a)
    }

    fn contains(&self, place: &Endpoint, other: &Self) -> bool {
        match self {
            Self::Node(name) => place.name == *name,
            Self::Datacenter(datacenter) => place.datacenter == *datacenter,
            Self::Others => !matches!(other, Self::Others) && !other.contains(place, self),
        }
    }
}

/// The active cuts, by direction.
#[derive(Debug, Default)]
pub(crate) struct Cuts {
    since: BTreeMap<(Side, Side), Instant>,
    /// Caches the result of [`Cuts::since`] by endpoint numbers, because every message needs it.
    links: RefCell<FxHashMap<(u32, u32), Option<Instant>>>,
}

impl Cuts {
    pub(crate) fn cut(&mut self, from: &Side, to: &Side, now: Instant) {
        self.since.entry((from.clone(), to.clone())).or_insert(now);
        self.links.get_mut().clear();
    }

    pub(crate) fn heal(&mut self, predicate: impl Fn(&Side, &Side) -> bool) {
        self.since.retain(|(from, to), _| !predicate(from, to));
        self.links.get_mut().clear();
    }

    /// Returns when traffic from `from` to `to` was cut, or `None` if it is not cut.
    pub(crate) fn since(&self, from: &Endpoint, to: &Endpoint) -> Option<Instant> {
        let cut = |(a, b): &(Side, Side)| Side::matches_link(a, b, from, to);
        let first = || self.since.iter().filter(|(ends, _)| cut(ends)).map(|(_, since)| *since).min();
        *self.links.borrow_mut().entry((from.number, to.number)).or_insert_with(first)
    }

    /// Returns the earliest time at which either direction was cut.
    pub(crate) fn since_either_way(&self, a: &Endpoint, b: &Endpoint) -> Option<Instant> {
        [self.since(a, b), self.since(b, a)].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_datacenter_keeps_internal_links() {
        let mut places = Endpoints::default();
        let mut place = |name: &str, datacenter: &str| places.intern(name, &datacenter.into());
        let (a, b, c) = (place("sea-1", "sea"), place("sea-2", "sea"), place("nyc-1", "nyc"));
        let mut cuts = Cuts::default();
        cuts.cut(&Side::datacenter("sea"), &Side::Others, Instant::now());
        assert!(cuts.since(&a, &c).is_some() && cuts.since(&a, &b).is_none() && cuts.since(&c, &a).is_none());
        assert!(cuts.since_either_way(&c, &a).is_some());
        cuts.heal(|from, _| *from == Side::datacenter("sea"));
        assert!(cuts.since(&a, &c).is_none());
        cuts.cut(&Side::node("sea-1"), &Side::Others, Instant::now());
        assert!(cuts.since(&a, &b).is_some() && cuts.since(&b, &c).is_none());
    }
}
