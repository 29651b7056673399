//! The lanes and dependencies that a primary chooses, and their way into its reports.

use trunkline_types::LogPrefix;

use super::*;

const REMOTE: u64 = 9;

/// The primary with the node ID 1.
struct Primary {
    store: Store,
    planner: DependencyPlanner,
    /// The ordinal of its log in lane 0.
    ordinal: u32,
    /// The end up to which its logs have a second copy.
    stored_end: Sequence,
}

impl Primary {
    fn new() -> Self {
        let mut store = Store::new();
        store.stage(vec![created(1), created(2)]);
        Self { store, planner: DependencyPlanner::default(), ordinal: 1, stored_end: Sequence::MAX }
    }

    /// Appends a small message to a topic. Returns its lane and its dependencies.
    fn push(&mut self, counter: u64) -> (Lane, Vec<(LogId, u64)>) {
        let (own, stored_end) = (log_id(1, self.ordinal), self.stored_end);
        let writer = Writer {
            node: own.node,
            incarnation: own.incarnation,
            datacenter: 0,
            is_remote: &|node| node == NodeId(REMOTE),
            stored_end: &|log: &LogState| stored_end.min(log.accepted_end()),
        };
        let logs = self.store.catalog.logs();
        let earlier = self.planner.earlier_records(logs, writer, topic(counter));
        let lane = self.planner.lane_for_small(logs, &earlier);
        let log = if lane == Lane::SMALL { own } else { in_lane(1, lane) };
        let batch = logs.find(&log).map_or(Sequence::FIRST, |no| logs.log(no).accepted_end());
        let awaited = self.planner.declare(logs, log, batch, earlier);
        self.store.accept(log, &[topic(counter)]);
        (lane, awaited.into_iter().map(|prefix| (prefix.log, prefix.end.0)).collect())
    }
}

fn in_lane(node: u64, lane: Lane) -> LogId {
    LogId { lane, ..log_id(node, 1) }
}

#[test]
fn batch_follows_only_its_own_partition_in_its_own_datacenter() {
    let mut primary = Primary::new();
    primary.store.accept(log_id(REMOTE, 1), &[topic(1), topic(2)]);
    primary.store.accept(log_id(2, 1), &[topic(1), topic(1), topic(3)]);
    assert_eq!(primary.push(2), (Lane::SMALL, vec![]));
    assert_eq!(primary.push(1), (Lane::SMALL, vec![(log_id(2, 1), 3)]));
    assert_eq!(primary.push(1), (Lane::SMALL, vec![]), "it is behind the previous batch");
    primary.store.accept(log_id(2, 1), &[topic(1)]);
    assert_eq!(primary.push(1), (Lane::SMALL, vec![(log_id(2, 1), 5)]));
}

#[test]
fn partition_uses_the_waiting_lane_while_a_stored_large_message_has_no_id() {
    let (mut primary, large, waiting) = (Primary::new(), in_lane(1, Lane::LARGE), in_lane(1, Lane::WAITING));
    primary.store.accept(large, &[topic(1)]);
    primary.stored_end = Sequence::FIRST;
    assert_eq!(primary.push(1), (Lane::SMALL, vec![]), "the large message is not acknowledged");
    primary.stored_end = Sequence::MAX;
    assert_eq!(primary.push(1), (Lane::WAITING, vec![(log_id(1, 1), 2), (large, 2)]));
    assert_eq!(primary.push(2), (Lane::SMALL, vec![]));

    primary.store.stage(vec![opened(1, log_id(1, 1)), ordered(1, 1, vec![run(1, 1, 1)])]);
    primary.store.stage(vec![opened(2, large), ordered(2, 1, vec![run(1, 2, 1)])]);
    assert_eq!(primary.push(1), (Lane::WAITING, vec![]), "its log may hold a backlog");
    primary.store.stage(vec![opened(3, waiting), ordered(3, 1, vec![run(1, 3, 1)])]);
    assert_eq!(primary.push(1), (Lane::SMALL, vec![(waiting, 3)]));
}

#[test]
fn only_partitions_without_a_backlog_overtake_it() {
    let mut primary = Primary::new();
    primary.push(1);
    primary.planner.on_outage_ended(primary.store.catalog.logs(), Bucket(0));
    primary.ordinal = 2;
    assert_eq!(primary.push(1), (Lane::WAITING, vec![(log_id(1, 1), 2)]));
    assert_eq!(primary.push(2), (Lane::SMALL, vec![]));
}

#[test]
fn records_of_unknown_topics_precede_every_partition() {
    let (mut primary, recovered, absent) = (Primary::new(), log_id(2, 1), log_id(3, 1));
    primary.store.catalog.logs_mut().recover_log(recovered, None, None, Sequence(4), Sequence(1));
    primary.planner.on_acknowledged(LogPrefix { log: absent, end: Sequence(7) });
    primary.planner.forget_ordered(primary.store.catalog.logs());
    assert_eq!(primary.push(1), (Lane::SMALL, vec![(recovered, 4), (absent, 7)]));

    // The batch gets its ID without those records only if they are lost.
    primary.store.stage(vec![opened(1, log_id(1, 1)), ordered(1, 1, vec![run(1, 1, 1)])]);
    primary.planner.forget_ordered(primary.store.catalog.logs());
    assert_eq!(primary.push(1), (Lane::SMALL, vec![(recovered, 4)]));
}

#[test]
fn report_has_the_dependencies_of_its_runs() {
    let mut store = Store::new();
    let no = store.accept(log_id(1, 1), &[topic(1)]);
    let awaited = LogPrefix { log: log_id(2, 1), end: Sequence(9) };
    let dependencies = [2, 3].map(|batch| Dependency { batch: Sequence(batch), awaited });
    for dependency in dependencies {
        store.catalog.logs_mut().accept(no, dependency.batch, &[Run::single(topic(1), None)], &[dependency]);
    }
    let mut reporter = Reporter::new(GROUP);
    reporter.restart(&store.catalog);
    for dependency in dependencies {
        store.written(no, dependency.batch.0 + 1);
        reporter.touch(no);
        assert_eq!(reporter.next(&store.catalog).unwrap().logs[0].dependencies, [dependency]);
    }
}
