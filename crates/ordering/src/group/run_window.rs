//! A bounded window of runs that describes a log's next unordered records. A store refills it from disk as
//! ordering advances, and a leader from the reports of stores.

use std::collections::VecDeque;

use trunkline_types::Sequence;

use super::report::{Dependency, Run};

/// The topics and producers of a contiguous range of a log's records, run-length encoded and limited in size.
///
/// The window and its slices can end inside a batch. The leader then waits for the batch's other runs.
#[derive(Clone, Debug)]
pub(crate) struct RunWindow {
    start: Sequence,
    end: Sequence,
    /// Consecutive runs, each with its first sequence.
    runs: VecDeque<(Sequence, Run)>,
    /// The dependencies of the batches in the window, in log order. Each such batch starts a run, so `max` limits them too.
    dependencies: VecDeque<Dependency>,
    max: usize,
}

impl RunWindow {
    /// Creates an empty window that starts at sequence `at` and holds at most `max` runs.
    pub(crate) fn new(at: Sequence, max: usize) -> Self {
        Self { start: at, end: at, runs: VecDeque::new(), dependencies: VecDeque::new(), max }
    }

    /// Appends consecutive `runs` that start at `from`, with [`Self::push`].
    pub(crate) fn extend(&mut self, mut from: Sequence, runs: &[Run]) {
        for &run in runs {
            self.push(from, run);
            from += run.count;
        }
    }

    /// Returns the window's exclusive end.
    pub(crate) fn end(&self) -> Sequence {
        self.end
    }

    /// Returns `true` if at least half of the window is free, so that a refill from disk is worthwhile.
    pub(crate) fn needs_refill(&self) -> bool {
        self.runs.len() <= self.max / 2
    }

    /// Appends a run that starts at sequence `from`, skipping any overlap. A run that would leave a gap or
    /// does not fit is ignored, and is loaded by a later refill.
    pub(crate) fn push(&mut self, from: Sequence, run: Run) {
        self.push_with_dependencies(from, run, &[]);
    }

    /// Like [`Self::push`], and also keeps those of `dependencies` that belong to a batch at `from`. They must be in log
    /// order, and no other batch of the run may have any.
    pub(crate) fn push_with_dependencies(&mut self, from: Sequence, run: Run, dependencies: &[Dependency]) {
        let last = from + run.count;
        if from > self.end || last <= self.end {
            return;
        }
        let fresh = run.skip(self.end - from);
        let full = self.runs.len() >= self.max;
        let later = &dependencies[dependencies.partition_point(|dependency| dependency.batch < self.end)..];
        let own = &later[..later.partition_point(|dependency| dependency.batch == from)];
        match self.runs.back_mut() {
            Some((_, before)) if own.is_empty() && before.continues_with(&fresh) => {
                before.count += fresh.count
            }
            _ if full => return,
            _ => self.runs.push_back((self.end, fresh)),
        }
        self.dependencies.extend(own);
        self.end = last;
    }

    /// Drops the records below `bound`, and moves the window's start up to it.
    pub(crate) fn drop_below(&mut self, bound: Sequence) {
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
        self.dependencies.drain(..self.dependencies_below(bound));
        self.start = self.start.max(bound);
        self.end = self.end.max(bound);
    }

    /// Drops the records at or above `bound`.
    pub(crate) fn drop_from(&mut self, bound: Sequence) {
        while let Some((first, run)) = self.runs.back_mut() {
            if *first < bound {
                *run = run.take(run.count.min(bound - *first));
                break;
            }
            self.runs.pop_back();
        }
        self.dependencies.truncate(self.dependencies_below(bound));
        self.end = self.end.min(bound.max(self.start));
    }

    /// Returns the dependencies of the batches that start in `from..until`.
    pub(crate) fn dependencies(&self, from: Sequence, until: Sequence) -> Vec<Dependency> {
        let later = self.dependencies.range(self.dependencies_below(from)..);
        later.take_while(|dependency| dependency.batch < until).copied().collect()
    }

    fn dependencies_below(&self, end: Sequence) -> usize {
        self.dependencies.partition_point(|dependency| dependency.batch < end)
    }

    /// Returns the number of runs that start below `end`.
    pub(crate) fn count_below(&self, end: Sequence) -> usize {
        self.runs.partition_point(|&(first, _)| first < end)
    }

    /// Returns at most `max` runs that cover the part of `from..until` within the window, and the exclusive
    /// end of the last one. The window is not modified.
    pub(crate) fn slice(&self, from: Sequence, until: Sequence, max: usize) -> (Vec<Run>, Sequence) {
        let from = from.max(self.start);
        let mut taken = Vec::new();
        let mut at = from;
        let begin = self.runs.partition_point(|&(first, run)| first + run.count <= from);
        for &(first, run) in self.runs.range(begin..) {
            if taken.len() >= max || first.max(at) >= until {
                break;
            }
            let end = (first + run.count).min(until);
            taken.push(run.skip(at - first).take(end - at));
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
        Run { count, ..Run::single(TopicId(topic), None) }
    }

    fn single(topic: u64) -> Run {
        run(topic, 1)
    }

    #[test]
    fn full_window_stops_at_run_boundary() {
        let mut window = RunWindow::new(Sequence(1), 2);
        for (from, topic) in [(1, 7), (2, 7), (3, 8), (4, 9), (5, 9)] {
            window.push(Sequence(from), single(topic));
        }
        assert_eq!(window.slice(Sequence(1), Sequence(100), 10), (vec![run(7, 2), run(8, 1)], Sequence(4)));
        assert_eq!(window.end(), Sequence(4), "4 and 5 are left for a later fill");
        window.drop_below(Sequence(3));
        assert!(window.needs_refill());
        window.push(Sequence(3), single(8));
        window.push(Sequence(4), run(9, 2));
        assert_eq!(window.slice(Sequence(1), Sequence(5), 10), (vec![run(8, 1), run(9, 1)], Sequence(5)));
        assert_eq!(window.count_below(Sequence(4)), 1);
    }

    #[test]
    fn limits_inside_a_batch_keep_it_marked_as_unfinished() {
        let continuing = Run { batch_continues: true, ..run(7, 2) };
        let mut window = RunWindow::new(Sequence(1), 3);
        for (from, run) in [(1, single(7)), (2, continuing), (4, continuing), (6, single(7))] {
            window.push(Sequence(from), run);
        }
        let slice = |window: &RunWindow, from, max| window.slice(Sequence(from), Sequence(7), max);
        assert_eq!(slice(&window, 1, 2), (vec![single(7), continuing], Sequence(4)));
        assert_eq!(slice(&window, 4, 9), (vec![continuing], Sequence(6)));
        window.drop_below(Sequence(2));
        window.push(Sequence(6), single(7));
        assert_eq!(slice(&window, 2, 9), (vec![continuing, continuing, single(7)], Sequence(7)));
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
            let mut window = RunWindow::new(Sequence(1), 1_000);
            for (at, record) in records.iter().enumerate() {
                window.push(Sequence(at as u64 + 1), *record);
            }
            window.drop_below(Sequence(below));
            let end = records.len() as u64 + 1;
            prop_assert_eq!(window.end().0, end.max(below));
            let (runs, last) = window.slice(Sequence(from), Sequence(until), 1_000);
            let each = |run: &Run| (0..run.count).map(|nth| Run { count: 1, ..run.skip(nth) }).collect::<Vec<_>>();
            let sliced: Vec<Run> = runs.iter().flat_map(each).collect();
            let first = from.max(below);
            let expected: Vec<Run> = (first..until.min(end)).map(|seq| records[index(seq) - 1]).collect();
            prop_assert_eq!(last.0, first + expected.len() as u64);
            prop_assert_eq!(sliced, expected);
        }
    }
}
