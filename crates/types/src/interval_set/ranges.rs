//! A map from the start of each range to its end, which allocates only for a second range.
//!
//! Most sets have one range, and a subscription's commit has one set for each partition.

use std::collections::BTreeMap;
use std::fmt;

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

/// Compares, prints and serializes like a `BTreeMap<u64, u64>`.
#[derive(Clone, Default)]
pub(super) enum Ranges {
    #[default]
    Empty,
    One(u64, u64),
    /// May have shrunk to any size.
    #[allow(clippy::box_collection, reason = "the other variants are smaller, and more common")]
    Many(Box<BTreeMap<u64, u64>>),
}

impl Ranges {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::One(..) => 1,
            Self::Many(map) => map.len(),
        }
    }

    /// Returns the starts and ends in ascending order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, u64)> + '_ {
        let (one, many) = match self {
            Self::Empty => (None, None),
            Self::One(start, end) => (Some((*start, *end)), None),
            Self::Many(map) => (None, Some(map.iter())),
        };
        one.into_iter().chain(many.into_iter().flatten().map(|(&start, &end)| (start, end)))
    }

    /// Returns the last range that starts at or below `value`.
    pub(super) fn at_or_below(&self, value: u64) -> Option<(u64, u64)> {
        match self {
            Self::Empty => None,
            Self::One(start, end) => (*start <= value).then_some((*start, *end)),
            Self::Many(map) => map.range(..=value).next_back().map(|(&start, &end)| (start, end)),
        }
    }

    /// Returns the first range that starts at or above `value`.
    pub(super) fn at_or_above(&self, value: u64) -> Option<(u64, u64)> {
        match self {
            Self::Empty => None,
            Self::One(start, end) => (*start >= value).then_some((*start, *end)),
            Self::Many(map) => map.range(value..).next().map(|(&start, &end)| (start, end)),
        }
    }

    /// Adds a range, or replaces the end of the one with this `start`.
    pub(super) fn insert(&mut self, start: u64, end: u64) {
        match self {
            Self::Many(map) => _ = map.insert(start, end),
            Self::One(other, other_end) if *other != start => {
                let mut map = BTreeMap::new();
                map.extend([(*other, *other_end), (start, end)]);
                *self = Self::Many(Box::new(map));
            }
            Self::Empty | Self::One(..) => *self = Self::One(start, end),
        }
    }

    pub(super) fn remove(&mut self, start: u64) {
        match self {
            Self::Many(map) => _ = map.remove(&start),
            Self::One(only, _) if *only == start => *self = Self::Empty,
            Self::Empty | Self::One(..) => {}
        }
    }
}

impl PartialEq for Ranges {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl Eq for Ranges {}

impl fmt::Debug for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for Ranges {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut map = to.serialize_map(Some(self.len()))?;
        for (start, end) in self.iter() {
            map.serialize_entry(&start, &end)?;
        }
        map.end()
    }
}
