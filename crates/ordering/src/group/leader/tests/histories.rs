//! Random histories of four stores that replicate two logs.

use proptest::prelude::*;

use super::*;

/// Returns the (topic, count) runs of a log's records, which depend only on their sequences.
fn content(log: usize, from: u64, upto: u64) -> Vec<(u64, u64)> {
    (from..upto).map(|sequence| ((sequence + log as u64) / 3 % 2 + 1, 1)).collect()
}

/// One step of a history: a store reports or sends a digest, a proposal completes, or a new leader is
/// elected.
#[derive(Clone, Debug)]
enum Step {
    Append { store: usize, log: usize, more: u64 },
    RestartSession { store: usize },
    Digest { store: usize },
    Commit { which: usize },
    Lose { which: usize },
    Elect,
}

fn step() -> impl Strategy<Value = Step> {
    let (store, log) = (0..STORES.len(), 0usize..2);
    prop_oneof![
        6 => (store.clone(), log, 1u64..9).prop_map(|(store, log, more)| Step::Append { store, log, more }),
        1 => store.clone().prop_map(|store| Step::RestartSession { store }),
        1 => store.prop_map(|store| Step::Digest { store }),
        5 => (0usize..3).prop_map(|which| Step::Commit { which }),
        2 => (0usize..3).prop_map(|which| Step::Lose { which }),
        1 => Just(Step::Elect),
    ]
}

/// Four stores, and their durable ends for two logs.
struct History {
    group: Group,
    durable_ends: [[u64; 2]; 4],
    sessions: [u64; 4],
    proposals: Vec<Proposal>,
}

impl History {
    fn logs() -> [LogId; 2] {
        [log(1, 1, 1), log(3, 1, 1)]
    }

    fn report(&mut self, store: usize, only: Option<usize>) {
        let logs = (0..2).filter(|log| only.is_none_or(|only| only == *log));
        let report_of = |log: usize| {
            let (name, durable_end) = (Self::logs()[log], self.durable_ends[store][log]);
            let from = self.group.ordered(name).min(durable_end);
            log_report(name, from, durable_end, &content(log, from, durable_end))
        };
        let logs = logs.map(report_of).collect();
        let (first, session) = (only.is_none(), self.sessions[store]);
        let outcome = match first {
            true => self.group.first_report(STORES[store], session, logs),
            false => self.group.next_report(STORES[store], session, logs),
        };
        if outcome == ReportOutcome::Restart {
            self.restart_session(store);
        }
    }

    fn restart_session(&mut self, store: usize) {
        self.sessions[store] += 1;
        self.report(store, None);
    }

    fn run_step(&mut self, step: Step) {
        match step {
            Step::Append { store, log, more } => {
                self.durable_ends[store][log] += more;
                self.report(store, Some(log));
            }
            Step::RestartSession { store } => self.restart_session(store),
            Step::Digest { store } => {
                let store_digest =
                    digest(Self::logs().into_iter().zip(self.durable_ends[store].map(Sequence)));
                let source = source(STORES[store]);
                let outcome = self.group.leader.check_digest(
                    &self.group.state,
                    source,
                    self.sessions[store],
                    store_digest,
                );
                if outcome == ReportOutcome::Restart {
                    self.restart_session(store);
                }
            }
            Step::Commit { which } if which < self.proposals.len() => {
                let proposal = self.proposals.remove(which);
                self.group.commit(&proposal);
            }
            Step::Lose { which } if which < self.proposals.len() => {
                let lost = self.proposals.remove(which);
                self.group.leader.completed(&self.group.state, lost.id, false);
            }
            Step::Commit { .. } | Step::Lose { .. } => {}
            Step::Elect => self.group.leader = Leader::new(self.group.leader.replicas.clone()),
        }
        self.proposals.extend(self.group.assign());
        self.check();
    }

    /// I2: only records that are durable in two datacenters are ordered.
    fn check(&self) {
        for (log, name) in Self::logs().into_iter().enumerate() {
            let here = self.durable_ends[0][log].max(self.durable_ends[1][log]);
            let there = self.durable_ends[2][log].max(self.durable_ends[3][log]);
            assert!(self.group.ordered(name) <= here.min(there));
        }
    }
}

proptest! {
    /// I4: all records that are durable in two datacenters are eventually ordered, despite lost and reordered
    /// proposals.
    #[test]
    fn durable_records_are_eventually_ordered(steps in prop::collection::vec(step(), 1..120)) {
        let mut group = Group::new();
        group.create("two");
        let mut history =
            History { group, durable_ends: [[1; 2]; 4], sessions: [0; 4], proposals: Vec::new() };
        (0..STORES.len()).for_each(|store| history.restart_session(store));
        steps.into_iter().for_each(|step| history.run_step(step));
        for _ in 0..3 {
            (0..STORES.len()).for_each(|store| history.run_step(Step::Digest { store }));
            while !history.proposals.is_empty() {
                history.run_step(Step::Commit { which: 0 });
            }
        }
        for (log, name) in History::logs().into_iter().enumerate() {
            let here = history.durable_ends[0][log].max(history.durable_ends[1][log]);
            let there = history.durable_ends[2][log].max(history.durable_ends[3][log]);
            prop_assert_eq!(history.group.ordered(name), here.min(there));
        }
    }
}
