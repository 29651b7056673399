//! Run-length encoded descriptions of a log's unordered records. All replicas report the same content, so the
//! leader keeps one copy per log.

use std::collections::BTreeMap;

use trunkline_types::Sequence;

use crate::group::report::Run;
use crate::group::run_window::RunWindow;

/// The runs that stores have reported for one log, merged into contiguous pieces.
///
/// There is normally one piece. Gaps occur briefly when stores with different event indexes start reporting.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportedRuns {
    /// The pieces, keyed by their first sequence.
    pieces: BTreeMap<Sequence, RunWindow>,
}

impl ReportedRuns {
    fn piece_at(&self, sequence: Sequence) -> Option<&RunWindow> {
        self.pieces
            .range(..=sequence)
            .next_back()
            .map(|(_, piece)| piece)
            .filter(|piece| sequence < piece.end())
    }

    /// Drops the records below `sequence`.
    pub(super) fn drop_below(&mut self, sequence: Sequence) {
        while let Some(first) = self.pieces.first_entry().filter(|first| *first.key() < sequence) {
            let mut piece = first.remove();
            if piece.end() > sequence {
                piece.drop_below(sequence);
                self.pieces.insert(sequence, piece);
            }
        }
    }

    /// Merges reported runs that start at sequence `from`. Records that are already covered are ignored.
    pub(super) fn add(&mut self, from: Sequence, runs: &[Run]) {
        if runs.iter().all(|run| run.count == 0) {
            return;
        }
        let before = self.pieces.range(..=from).next_back().filter(|(_, piece)| from <= piece.end());
        let begins_at = before.map_or(from, |(start, _)| *start);
        self.pieces.entry(begins_at).or_insert_with(|| RunWindow::new(from, usize::MAX)).extend(from, runs);
        self.join(begins_at);
    }

    /// Merges the later pieces that touch or overlap the piece starting at `from`.
    fn join(&mut self, from: Sequence) {
        while let Some(next) = self.pieces.range(from + 1..).next().map(|(&next, _)| next) {
            if self.pieces[&from].end() < next {
                return;
            }
            let later = self.pieces.remove(&next).expect("it was found above");
            let piece = self.pieces.get_mut(&from).expect("a piece starts at `from`");
            piece.extend(next, &later.slice(next, later.end(), usize::MAX).0);
        }
    }

    /// Returns at most `runs_max` runs that cover `from..upto`, stopping at the first gap.
    pub(super) fn between(&self, from: Sequence, upto: Sequence, runs_max: usize) -> Vec<Run> {
        self.piece_at(from).map(|piece| piece.slice(from, upto, runs_max).0).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use trunkline_types::{ProducerId, ProducerSeq, TopicId};

    use super::*;

    impl ReportedRuns {
        fn covers(&self, sequence: Sequence) -> bool {
            self.piece_at(sequence).is_some()
        }
    }

    fn runs(pairs: &[(u64, u64)]) -> Vec<Run> {
        pairs.iter().map(|&(topic, count)| Run { count, ..Run::single(TopicId(topic), None) }).collect()
    }

    fn producer_run(producer: u8, sequence: u64, count: u64) -> Run {
        let producer_seq = Some(ProducerSeq { producer: ProducerId([producer; 16]), sequence });
        Run { count, ..Run::single(TopicId(1), producer_seq) }
    }

    #[test]
    fn merges_only_consecutive_producer_sequences() {
        let mut log = ReportedRuns::default();
        let reported = [
            producer_run(7, 1, 2),
            producer_run(7, 3, 1),
            producer_run(7, 5, 1),
            producer_run(8, 6, 1),
            runs(&[(1, 1)])[0],
        ];
        log.add(Sequence(1), &reported);
        assert_eq!(
            log.between(Sequence(1), Sequence(9), 9),
            [producer_run(7, 1, 3), reported[2], reported[3], reported[4]]
        );
        assert_eq!(log.between(Sequence(2), Sequence(4), 9), [producer_run(7, 2, 2)]);
        log.drop_below(Sequence(3));
        assert_eq!(
            (log.between(Sequence(1), Sequence(9), 1), log.between(Sequence(3), Sequence(4), 1).pop()),
            (vec![], Some(producer_run(7, 3, 1)))
        );
        assert_eq!(log.between(Sequence(3), Sequence(5), 9), [producer_run(7, 3, 1), reported[2]]);
    }

    #[test]
    fn runs_of_a_continuing_batch_are_not_merged() {
        let continuing = |run| Run { batch_continues: true, ..run };
        let reported = [producer_run(7, 1, 2), continuing(producer_run(7, 3, 2)), producer_run(7, 5, 1)];
        let mut log = ReportedRuns::default();
        log.add(Sequence(1), &reported);
        assert_eq!(log.between(Sequence(1), Sequence(9), 9), reported);
        assert_eq!(log.between(Sequence(4), Sequence(5), 9), [continuing(producer_run(7, 4, 1))]);
        assert_eq!(log.between(Sequence(3), Sequence(4), 9), [producer_run(7, 3, 1)]);
    }

    #[test]
    fn merges_overlaps_and_preserves_gaps() {
        let mut log = ReportedRuns::default();
        log.add(Sequence(4), &runs(&[(1, 2), (2, 2)]));
        log.add(Sequence(6), &runs(&[(2, 2), (3, 1)]));
        assert_eq!(log.between(Sequence(4), Sequence(100), 9), runs(&[(1, 2), (2, 2), (3, 1)]));
        log.add(Sequence(1), &runs(&[(7, 2)]));
        log.add(Sequence(3), &[]);
        assert_eq!(log.between(Sequence(1), Sequence(100), 9), runs(&[(7, 2)]), "3 is not known");
        assert!(log.covers(Sequence(8)), "runs beyond the gap are kept");
        log.add(Sequence(3), &runs(&[(7, 1)]));
        assert_eq!(log.between(Sequence(1), Sequence(100), 9), runs(&[(7, 3), (1, 2), (2, 2), (3, 1)]));
        assert_eq!(log.between(Sequence(2), Sequence(5), 9), runs(&[(7, 2), (1, 1)]));
        assert_eq!(log.between(Sequence(2), Sequence(100), 2), runs(&[(7, 2), (1, 2)]));
        log.drop_below(Sequence(5));
        assert_eq!(
            (log.between(Sequence(5), Sequence(6), 9), log.between(Sequence(5), Sequence(100), 9).len()),
            (runs(&[(1, 1)]), 3)
        );
        assert!(!log.covers(Sequence(4)) && log.covers(Sequence(5)));
        log.drop_below(Sequence(50));
        assert!(log.pieces.is_empty());
    }

    proptest! {
        /// The stored runs match the log's content for any pieces in any order.
        #[test]
        fn merged_runs_match_the_log(
            pieces in prop::collection::vec((1u64..40, 0u64..20), 1..20), from in 1u64..40, below in 1u64..20,
        ) {
            // Every fifth record has no producer; the others' sequences have gaps.
            let kind = |sequence: u64| {
                let producer = ProducerId([u8::from(sequence % 7 > 2); 16]);
                let produced = ProducerSeq { producer, sequence: sequence + sequence / 4 };
                Run::single(TopicId(sequence / 6), (!sequence.is_multiple_of(5)).then_some(produced))
            };
            let mut log = ReportedRuns::default();
            for (start, length) in pieces {
                let mut piece: Vec<Run> = Vec::new();
                for one in (start..start + length).map(kind) {
                    match piece.last_mut() {
                        Some(last) if last.continues_with(&one) => last.count += 1,
                        _ => piece.push(one),
                    }
                }
                log.add(Sequence(start), &piece);
            }
            log.drop_below(Sequence(below));
            let mut at = from;
            for run in log.between(Sequence(from), Sequence(60), 100) {
                for nth in 0..run.count {
                    prop_assert_eq!(Run { count: 1, ..run.skip(nth) }, kind(at + nth));
                }
                at += run.count;
            }
            prop_assert!(!log.covers(Sequence(at)), "all contiguous runs are returned");
        }
    }
}
