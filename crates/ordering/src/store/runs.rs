//! A bounded window of runs that describes a log's next unordered records. It is refilled from disk as
//! ordering advances.

use std::collections::VecDeque;

use crate::group::Run;

/// The topics and producers of a contiguous range of a log's records, run-length encoded and limited in size.
#[derive(Clone, Debug)]
pub struct RunWindow {
    start: u64,
    end: u64,
    /// Consecutive runs, each with its first sequence.
    runs: VecDeque<(u64, Run)>,
    max: usize,
}

impl RunWindow {
    /// Creates an empty window that starts at sequence `at` and holds at most `max` runs.
    pub fn new(at: u64, max: usize) -> Self {
        Self { start: at, end: at, runs: VecDeque::new(), max }
    }

    /// Returns the window's exclusive end.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of runs in the window.
    pub fn len(&self) -> usize {
        self.runs.len()
    }

    /// Returns `true` if the window has no runs.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Returns `true` if at least half of the window is free, so that a refill from disk is worthwhile.
    pub fn needs_refill(&self) -> bool {
        self.runs.len() <= self.max / 2
    }

    /// Appends a run that starts at sequence `from`, skipping any overlap. A run that would leave a gap or
    /// does not fit is ignored, and is loaded by a later refill.
    pub fn push(&mut self, from: u64, run: Run) {
        let last = from + run.count;
        if from > self.end || last <= self.end {
            return;
        }
        let fresh = run.skip(self.end - from);
        let full = self.runs.len() >= self.max;
        match self.runs.back_mut() {
            Some((_, before)) if before.continues_with(&fresh) => before.count += fresh.count,
            _ if full => return,
            _ => self.runs.push_back((self.end, fresh)),
        }
        self.end = last;
    }

    /// Drops the records below `bound`, and moves the window's start up to it.
    pub fn drop_below(&mut self, bound: u64) {
        while let Some((first, run)) = self.runs.front_mut() {
            let end = *first + run.count;
            if end > bound {
                if *first < bound {
                    *run = run.skip(bound - *first);
                    *first = bound;
                }
                break;
            }
            self.runs.pop_front();
        }
        self.start = self.start.max(bound);
        self.end = self.end.max(bound);
    }

    /// Drops the records at or above `bound`.
    pub fn drop_from(&mut self, bound: u64) {
        while let Some((first, run)) = self.runs.back_mut() {
            if *first < bound {
                run.count = run.count.min(bound - *first);
                break;
            }
            self.runs.pop_back();
        }
        self.end = self.end.min(bound.max(self.start));
    }

    /// Returns the number of runs that start below `end`.
    pub fn count_below(&self, end: u64) -> usize {
        self.runs.partition_point(|&(first, _)| first < end)
    }

    /// Returns at most `max` runs that cover the part of `from..until` within the window, and the exclusive
    /// end of the last one. The window is not modified.
    pub fn slice(&self, from: u64, until: u64, max: usize) -> (Vec<Run>, u64) {
        let from = from.max(self.start);
        let mut taken = Vec::new();
        let mut at = from;
        let begin = self.runs.partition_point(|&(first, run)| first + run.count <= from);
        for &(first, run) in self.runs.range(begin..) {
            if taken.len() >= max || first.max(at) >= until {
                break;
            }
            let end = (first + run.count).min(until);
            taken.push(Run { count: end - at, ..run.skip(at - first) });
            at = end;
        }
        (taken, at)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use trunkline_types::{ProducerId, ProducerSeq, TopicId};

    use super::*;

    fn run(topic: u64, count: u64) -> Run {
        Run { topic: TopicId(topic), count, producer_seq: None }
    }

    fn single(topic: u64) -> Run {
        run(topic, 1)
    }

    #[test]
    fn full_window_stops_at_run_boundary() {
        let mut window = RunWindow::new(1, 2);
        for (from, topic) in [(1, 7), (2, 7), (3, 8), (4, 9), (5, 9)] {
            window.push(from, single(topic));
        }
        assert_eq!(window.slice(1, 100, 10), (vec![run(7, 2), run(8, 1)], 4));
        assert_eq!(window.end(), 4, "4 and 5 are left for a later fill");
        window.drop_below(3);
        assert!(window.needs_refill());
        window.push(3, single(8));
        window.push(4, run(9, 2));
        assert_eq!(window.slice(1, 5, 10), (vec![run(8, 1), run(9, 1)], 5));
        assert_eq!(window.count_below(4), 1);
    }

    #[allow(clippy::cast_possible_truncation, reason = "small numbers")]
    fn index(seq: u64) -> usize {
        seq as usize
    }

    proptest! {
        #[test]
        fn matches_list_model(
            kinds in prop::collection::vec((1u64..3, 0u8..3, 0u64..2), 1..40),
            below in 1u64..40, from in 1u64..50, until in 1u64..50,
        ) {
            // Some records have a producer, whose sequence numbers have gaps.
            let record = |(at, &(topic, producer, gap)): (usize, &(u64, u8, u64))| {
                let produced = ProducerSeq { producer: ProducerId([producer; 16]), sequence: at as u64 + 1 + gap };
                Run::single(TopicId(topic), (producer > 0).then_some(produced))
            };
            let records: Vec<Run> = kinds.iter().enumerate().map(record).collect();
            let mut window = RunWindow::new(1, 1_000);
            for (at, record) in records.iter().enumerate() {
                window.push(at as u64 + 1, *record);
            }
            window.drop_below(below);
            let end = records.len() as u64 + 1;
            prop_assert_eq!(window.end(), end.max(below));
            let (runs, last) = window.slice(from, until, 1_000);
            let each = |run: &Run| (0..run.count).map(|nth| Run { count: 1, ..run.skip(nth) }).collect::<Vec<_>>();
            let told: Vec<Run> = runs.iter().flat_map(each).collect();
            let first = from.max(below);
            let expected: Vec<Run> = (first..until.min(end)).map(|seq| records[index(seq) - 1]).collect();
            prop_assert_eq!(last, first + expected.len() as u64);
            prop_assert_eq!(told, expected);
        }
    }
}
