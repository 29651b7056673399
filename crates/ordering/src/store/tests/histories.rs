//! Compares the catalog with a simple model over random histories.

use proptest::prelude::*;

use super::*;

/// One step of a history of two logs and three topics.
#[derive(Clone, Debug)]
enum Step {
    Accept { log: u64, topic: u64, count: usize },
    Write { log: u64, back: u64 },
    Order { log: u64, count: u64 },
    Publish,
    Report,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (1u64..3, 1u64..4, 1usize..5).prop_map(|(log, topic, count)| Step::Accept { log, topic, count }),
        (1u64..3, 0u64..3).prop_map(|(log, back)| Step::Write { log, back }),
        (1u64..3, 1u64..7).prop_map(|(log, count)| Step::Order { log, count }),
        Just(Step::Publish),
        Just(Step::Report),
    ]
}

/// A model of the state that a voter builds from reports.
#[derive(Default)]
struct Voter {
    durable_ends: BTreeMap<LogId, Sequence>,
    topics: BTreeMap<(LogId, Sequence), TopicId>,
}

impl Voter {
    fn receive(&mut self, report: Report) {
        for log in report.logs {
            self.durable_ends.insert(log.log, log.durable_end);
            let mut seq = log.from;
            for run in log.runs {
                for _ in 0..run.count {
                    self.topics.insert((log.log, seq), run.topic);
                    seq += 1;
                }
            }
            assert!(seq <= log.durable_end, "a run extends beyond the durable end");
        }
    }
}

proptest! {
    #[test]
    fn watermarks_and_reports_match_model(
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut store = Store::new();
        store.stage(vec![created(1), created(2), created(3), opened(1, log_id(1, 1)), opened(2, log_id(2, 1))]);
        // The records that the group has ordered, and how many of them this store has published.
        let (mut next_id, mut ordered_ends) = (BTreeMap::new(), BTreeMap::from([(1, 1), (2, 1)]));
        let (mut sequenced, mut published): (Vec<(TopicId, u64, u64, u64)>, usize) = (Vec::new(), 0);
        let (mut reports, mut voter) = (Reporter::new(GROUP), Voter::default());
        reports.restart(&store.catalog);
        for step in steps {
            match step {
                Step::Accept { log, topic: counter, count } => {
                    store.accept(log_id(log, 1), &vec![topic(counter); count]);
                }
                Step::Write { log, back } => if let Some(no) = store.catalog.logs().find(&log_id(log, 1)) {
                    let end = store.catalog.log(no).accepted_end().saturating_sub(back).max(Sequence(1));
                    store.written(no, end.0);
                    reports.touch(no);
                },
                Step::Order { log, count } => {
                    let no = store.catalog.logs().find(&log_id(log, 1)).unwrap();
                    // Only records that this store has accepted are ordered, but they may not be durable yet.
                    let from = ordered_ends[&log];
                    let known = store.records.get(&no).cloned().unwrap_or_default();
                    let of: Vec<TopicId> = (from..from + count).map_while(|seq| known.get(index(seq - 1)).copied()).collect();
                    let mut runs: Vec<OrderedRun> = Vec::new();
                    for (seq, id) in (from..).zip(&of) {
                        let next = next_id.entry(*id).or_insert(1);
                        sequenced.push((*id, *next, log, seq));
                        runs.push(OrderedRun { topic: *id, first_id: MessageId(*next), count: 1, producer_seq: None });
                        *next += 1;
                    }
                    ordered_ends.insert(log, from + of.len() as u64);
                    if !of.is_empty() {
                        let number = u32::try_from(log).unwrap();
                        store.stage(vec![ordered(number, from, runs)]);
                    }
                }
                Step::Publish => {
                    store.publish();
                    published = sequenced.len();
                    for log in 1..3 {
                        reports.touch(store.catalog.logs().find(&log_id(log, 1)).unwrap());
                    }
                }
                Step::Report => while let Some(report) = reports.next(&store.catalog) {
                    voter.receive(report);
                },
            }
            for counter in 1..4 {
                let durable = |log: u64| store.catalog.log(store.catalog.logs().find(&log_id(log, 1)).unwrap()).durable_end();
                let ids = sequenced[..published].iter().filter(|(id, ..)| *id == topic(counter));
                let readable = ids.take_while(|&&(_, _, log, seq)| seq < durable(log).0).count() as u64;
                prop_assert_eq!(store.watermark(counter), readable);
            }
        }
        while let Some(report) = reports.next(&store.catalog) {
            voter.receive(report);
        }
        for log in 1..3 {
            let no = store.catalog.logs().find(&log_id(log, 1)).unwrap();
            let known = store.catalog.log(no);
            for seq in known.ordered_end().up_to(known.durable_end()) {
                prop_assert_eq!(voter.topics.get(&(known.log_id, seq)), Some(&store.records[&no][index(seq.0 - 1)]));
            }
        }
        let (_, store_digest, logs) = reports.digest();
        prop_assert_eq!(store_digest, digest(voter.durable_ends.iter().map(|(&log, &end)| (log, end))));
        prop_assert_eq!(logs, voter.durable_ends.len());
    }
}
