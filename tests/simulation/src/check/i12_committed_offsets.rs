//! I12: a read returns the last confirmed commit or one with an unknown outcome, and no member of an earlier group
//! generation can commit. A group generation also has one group leader and one set of assignments.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Findings;
use crate::oracle::{Commit, CommitOutcome, ConsumerGroupHistory, OffsetRead, RunRecord};

pub(super) fn check(record: &RunRecord) -> Findings {
    let history = &record.consumer_group;
    let mut findings = Findings::from_iter(history.reads.iter().filter_map(|read| check_read(history, read)));
    for (index, commit) in history.commits.iter().enumerate() {
        let mut earlier = history.generations.iter().filter(|seen| seen.at <= commit.sent);
        if confirmed_at(commit).is_some()
            && let Some(seen) = earlier.find(|seen| seen.generation > commit.generation)
        {
            let (old, new) = (commit.generation, seen.generation);
            findings.push(format!("commit {index} of generation {old} was confirmed after {new} had begun"));
        }
    }
    let (mut leaders, mut assignments) = (BTreeMap::new(), BTreeMap::new());
    for seen in &history.generations {
        let generation = seen.generation;
        if *leaders.entry(generation).or_insert(&seen.leader) != &seen.leader {
            findings.push(format!("generation {generation} has two leaders"));
        }
        if let Some(assignment) = &seen.assignment
            && *assignments.entry(generation).or_insert(assignment) != assignment
        {
            findings.push(format!("generation {generation} has two sets of assignments"));
        }
    }
    findings
}

fn confirmed_at(commit: &Commit) -> Option<Duration> {
    if let CommitOutcome::Confirmed(at) = commit.outcome { Some(at) } else { None }
}

fn check_read(history: &ConsumerGroupHistory, read: &OffsetRead) -> Option<String> {
    let describe = |problem: &str| {
        format!("a read at {} ms returned {:?}, {problem}", read.sent.as_millis(), read.commit)
    };
    // `None` is before any time.
    let stored_by = match read.commit.map(|index| history.commits.get(index).map(|commit| commit.outcome)) {
        None => None,
        Some(Some(CommitOutcome::Confirmed(at))) => Some(at),
        Some(Some(CommitOutcome::Unknown)) => return None,
        Some(Some(CommitOutcome::Rejected) | None) => {
            return Some(describe("which was rejected or never sent"));
        }
    };
    // A member reads in the instant in which its commit is confirmed.
    let replaces = |commit: &Commit| {
        stored_by < Some(commit.sent) && confirmed_at(commit).is_some_and(|at| at <= read.sent)
    };
    let later = history.commits.iter().rposition(replaces)?;
    Some(describe(&format!("although the later commit {later} was confirmed")))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ms, record};
    use super::*;
    use crate::oracle::GenerationSeen;

    fn seen(generation: i32, at: u64, leader: &str, assignment: &'static str) -> GenerationSeen {
        GenerationSeen {
            generation,
            at: ms(at),
            leader: leader.to_owned(),
            assignment: Some(assignment.into()),
        }
    }

    /// Counts the findings. Generation 1 has commits at 10, 30, 50 and 70 ms: two confirmed, a rejected and an unknown one.
    fn count(read: Option<(u64, Option<usize>)>, generations: &[GenerationSeen]) -> usize {
        use CommitOutcome::{Confirmed, Rejected, Unknown};
        let commits = [(10, Confirmed(ms(20))), (30, Confirmed(ms(40))), (50, Rejected), (70, Unknown)];
        let mut record = record();
        record.consumer_group = ConsumerGroupHistory {
            commits: commits.map(|(sent, outcome)| Commit { generation: 1, sent: ms(sent), outcome }).into(),
            reads: Vec::from_iter(read.map(|(sent, commit)| OffsetRead { sent: ms(sent), commit })),
            generations: generations.to_vec(),
        };
        check(&record).len()
    }

    #[test]
    fn detects_reads_of_replaced_and_rejected_commits() {
        for valid in [(15, None), (35, Some(0)), (35, Some(1)), (90, Some(1)), (90, Some(3))] {
            assert_eq!(count(Some(valid), &[]), 0, "{valid:?}");
        }
        for invalid in [(25, None), (45, Some(0)), (90, Some(2)), (90, Some(4))] {
            assert_eq!(count(Some(invalid), &[]), 1, "{invalid:?}");
        }
    }

    #[test]
    fn detects_a_late_commit_and_a_reused_generation() {
        assert_eq!(count(None, &[seen(1, 0, "a", "x"), seen(1, 1, "a", "x"), seen(2, 35, "b", "y")]), 0);
        assert_eq!(count(None, &[seen(2, 25, "a", "x")]), 1);
        assert_eq!(count(None, &[seen(1, 0, "a", "x"), seen(1, 1, "b", "x")]), 1);
        assert_eq!(count(None, &[seen(1, 0, "a", "x"), seen(1, 1, "a", "y")]), 1);
    }
}
