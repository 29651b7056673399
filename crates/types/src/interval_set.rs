//! Exact sets of integers as sorted, disjoint, non-adjacent half-open ranges.

mod ranges;

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize};

use ranges::Ranges;

/// A set of `u64` kept as half-open ranges. Memory grows with the number of ranges, never with their length.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct IntervalSet {
    /// Maps each range's start to its exclusive end. Ranges neither overlap nor touch.
    ranges: Ranges,
}

impl IntervalSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns `true` if the set contains no integers.
    pub fn is_empty(&self) -> bool {
        self.range_count() == 0
    }

    /// Returns the number of disjoint ranges in the set.
    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the number of integers in the set.
    pub fn len(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }

    /// Returns the ranges in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> + '_ {
        self.ranges.iter().map(|(start, end)| start..end)
    }

    /// Returns `true` if `value` is in the set.
    pub fn contains(&self, value: u64) -> bool {
        self.ranges.at_or_below(value).is_some_and(|(_, end)| value < end)
    }

    /// Returns `true` if every integer of `range` is in the set, or if `range` is empty.
    pub fn contains_range(&self, range: Range<u64>) -> bool {
        range.is_empty() || self.ranges.at_or_below(range.start).is_some_and(|(_, end)| range.end <= end)
    }

    /// Returns the first integer at or above `from` that is not in the set.
    pub fn first_missing(&self, from: u64) -> u64 {
        match self.ranges.at_or_below(from) {
            Some((_, end)) if from < end => end,
            _ => from,
        }
    }

    /// Returns the largest integer in the set.
    pub fn last(&self) -> Option<u64> {
        self.ranges.iter().next_back().map(|(_, end)| end - 1)
    }

    /// Adds `range` and returns the number of integers that were not yet in the set.
    pub fn insert(&mut self, range: Range<u64>) -> u64 {
        if range.is_empty() {
            return 0;
        }
        let before = self.ranges.at_or_below(range.start).filter(|&(_, end)| end >= range.start);
        let (start, before_end) = before.unwrap_or((range.start, range.start));
        let (mut end, mut overlap) = (range.end.max(before_end), before_end.min(range.end) - range.start);
        while let Some((next, next_end)) = self.ranges.at_or_above(start + 1).filter(|&(next, _)| next <= end)
        {
            self.ranges.remove(next);
            overlap += next_end.min(range.end) - next;
            end = end.max(next_end);
        }
        self.ranges.insert(start, end);
        (range.end - range.start) - overlap
    }

    /// Removes every integer below `bound`.
    pub fn remove_below(&mut self, bound: u64) {
        self.remove(0..bound);
    }

    /// Removes every integer of `range`.
    pub fn remove(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let before = range.start.checked_sub(1).and_then(|last| self.ranges.at_or_below(last));
        if let Some((start, end)) = before.filter(|&(_, end)| end > range.start) {
            self.ranges.insert(start, range.start);
            if end > range.end {
                self.ranges.insert(range.end, end);
            }
        }
        while let Some((start, end)) =
            self.ranges.at_or_above(range.start).filter(|&(start, _)| start < range.end)
        {
            self.ranges.remove(start);
            if end > range.end {
                self.ranges.insert(range.end, end);
            }
        }
    }

    /// Returns the parts of `range` that are not in the set, in ascending order.
    pub fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.gaps(range).collect()
    }

    /// Like [`Self::missing`], but finds each part only when the iterator reaches it.
    pub fn gaps(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let mut at = range.start;
        std::iter::from_fn(move || {
            if at >= range.end {
                return None;
            }
            let from = Some(self.first_missing(at)).filter(|&from| from < range.end)?;
            at = self.ranges.at_or_above(from).map_or(range.end, |(start, _)| start.min(range.end));
            Some(from..at)
        })
    }
}

impl FromIterator<Range<u64>> for IntervalSet {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        let mut set = Self::new();
        for range in ranges {
            set.insert(range);
        }
        set
    }
}

/// Drops empty ranges and merges overlapping ones, because the other methods rely on there being none.
impl<'de> Deserialize<'de> for IntervalSet {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::<u64, u64>::deserialize(from)?.into_iter().map(|(start, end)| start..end).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use serde::de::value::{self, MapDeserializer};

    use super::*;

    proptest! {
        #[test]
        fn matches_btree_set_model(
            ranges in prop::collection::vec((0u64..60, 0u64..12), 0..30), bound in 0u64..80, probe in 0u64..80,
            removed in (0u64..70, 0u64..20),
        ) {
            let (mut set, mut plain) = (IntervalSet::new(), BTreeSet::new());
            for (start, length) in ranges {
                let fresh = (start..start + length).filter(|n| plain.insert(*n)).count() as u64;
                prop_assert_eq!(set.insert(start..start + length), fresh);
            }
            let gaps: Vec<u64> = set.missing(5..50).into_iter().flatten().collect();
            let expected: Vec<u64> = (5..50).filter(|n| !plain.contains(n)).collect();
            prop_assert_eq!(gaps, expected);
            prop_assert_eq!(set.contains(probe), plain.contains(&probe));
            prop_assert_eq!(set.first_missing(probe), (probe..).find(|n| !plain.contains(n)).unwrap());
            prop_assert_eq!(set.len(), plain.len() as u64);
            prop_assert_eq!(set.last(), plain.last().copied());
            set.remove(probe..bound);
            plain.retain(|n| !(probe..bound).contains(n));
            prop_assert_eq!(set.iter().flatten().collect::<Vec<_>>(), plain.iter().copied().collect::<Vec<_>>());
            set.remove_below(bound);
            plain.retain(|n| *n >= bound);
            prop_assert_eq!(set.iter().flatten().collect::<Vec<_>>(), plain.into_iter().collect::<Vec<_>>());
            let mut rest = set.clone();
            rest.remove(removed.0..removed.0 + removed.1);
            let kept = |n: &u64| !(removed.0..removed.0 + removed.1).contains(n);
            let expected: Vec<u64> = set.iter().flatten().filter(kept).collect();
            prop_assert_eq!(rest.iter().flatten().collect::<Vec<_>>(), expected);
            let starts: Vec<_> = set.iter().collect();
            prop_assert!(starts.windows(2).all(|pair| pair[0].end < pair[1].start));
        }
    }

    #[test]
    fn contains_range_requires_whole_range() {
        let set: IntervalSet = [1..4, 6..9].into_iter().collect();
        assert!(set.contains_range(1..4) && set.contains_range(7..9) && set.contains_range(5..5));
        assert!(!set.contains_range(3..7) && !set.contains_range(0..2));
    }

    #[test]
    fn decoding_normalizes_ranges() {
        let stored = [(1_u64, 5_u64), (3, 8), (9, 0)].into_iter();
        let set = IntervalSet::deserialize(MapDeserializer::<_, value::Error>::new(stored)).unwrap();
        assert_eq!((set.range_count(), set.len(), set.last()), (1, 7, Some(7)));
    }
}
