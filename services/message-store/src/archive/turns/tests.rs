use std::collections::BTreeSet;

use trunkline_testkit::MapBuilder;
use trunkline_types::{Bucket, Role};

use super::*;

const DELAY: Duration = Duration::from_secs(100);
const A: TopicId = TopicId(1 << 16);
const B: TopicId = TopicId(2 << 16);

/// A replica that has the same rank in all partitions. Times are in seconds.
struct Replica {
    turns: Turns,
    rank: u32,
    started: Instant,
}

impl Replica {
    fn new(rank: u32) -> Self {
        Self { turns: Turns::new(NodeId(rank.into()), DELAY), rank, started: Instant::now() }
    }

    fn at(&self, second: u64) -> Instant {
        self.started + Duration::from_secs(second)
    }

    /// Each entry has a partition, the end of its archive, and its due bytes.
    fn scan(&mut self, second: u64, partitions: &[(TopicId, u64, u64)]) {
        let place = Place { first: NodeId(0), rank: self.rank };
        let observe = |&(topic, below, due_bytes): &(TopicId, u64, u64)| {
            (topic, Observed { place, archived_below: MessageId(below), due_bytes })
        };
        let scanned = partitions.iter().map(observe).collect();
        self.turns.observe((Bound::Unbounded, Bound::Unbounded), &scanned, self.at(second));
    }

    fn start(&mut self, second: u64) -> Option<TopicId> {
        self.turns.start(self.at(second))
    }

    /// Returns the first second from `from` on at which a turn starts.
    fn next_start(&mut self, from: u64) -> u64 {
        (from..100_000).find(|second| self.start(*second).is_some()).unwrap()
    }

    fn finish(&mut self, second: u64, topic: TopicId, outcome: Outcome) {
        self.turns.finish(topic, outcome, self.at(second));
    }
}

#[test]
fn each_replica_waits_one_step_longer() {
    for (rank, is_disk_short, expected) in [(0, false, 0), (1, false, 102), (3, false, 306), (3, true, 36)] {
        let mut replica = Replica::new(rank);
        replica.turns.set_conditions(is_disk_short, Duration::from_secs(1));
        replica.scan(0, &[(A, 0, 10)]);
        assert_eq!(replica.next_start(0), expected, "rank {rank}");
    }
}

#[test]
fn largest_partition_comes_first_and_has_one_turn_at_a_time() {
    let mut first = Replica::new(0);
    first.scan(0, &[(A, 0, 10), (B, 0, 20)]);
    assert_eq!([first.start(0), first.start(0), first.start(0)], [Some(B), Some(A), None]);
    first.scan(1, &[]);
    first.finish(1, A, Outcome::Committed(MessageId(5)));
    first.finish(1, B, Outcome::Outdated);
    assert_eq!([first.start(1), first.start(1)], [Some(A), None]);
}

#[test]
fn commits_of_the_partition_postpone_a_takeover() {
    let mut second = Replica::new(1);
    for round in 0..20 {
        second.scan(round * 90, &[(A, round, 10)]);
        assert_eq!(second.start(round * 90 + 89), None);
    }
    assert_eq!(second.next_start(19 * 90), 19 * 90 + 100);
}

#[test]
fn backlog_of_the_first_replica_postpones_a_takeover_for_a_limited_time() {
    let mut second = Replica::new(1);
    let start = (0..20).find(|round| {
        second.scan(round * 50, &[(A, 0, 10), (B, *round, 0)]);
        second.start(round * 50).is_some()
    });
    assert_eq!(start.map(|round| round * 50), Some(400));
}

#[test]
fn replicas_take_over_a_backlog_in_different_orders() {
    let backlog = Vec::from_iter((1..=1_000).map(|counter| (TopicId::new(counter, Bucket(0)), 0, 10)));
    let mut selected = BTreeSet::new();
    for rank in 1..=5 {
        let mut replica = Replica::new(rank);
        replica.scan(0, &backlog);
        selected.extend((0..4).map(|_| replica.start(1_000).unwrap()));
    }
    assert!(selected.len() >= 19, "{selected:?}");
}

#[test]
fn replica_that_has_taken_over_continues_while_the_first_one_waits() {
    let [mut first, mut second] = [0, 1].map(Replica::new);
    second.scan(0, &[(A, 0, 10)]);
    assert_eq!(second.start(100), Some(A));
    second.scan(105, &[(A, 5, 10)]);
    second.finish(110, A, Outcome::Committed(MessageId(5)));
    second.scan(111, &[(A, 5, 0)]);
    second.scan(150, &[(A, 5, 10)]);
    assert_eq!(second.start(150), Some(A));

    first.scan(105, &[(A, 0, 0)]);
    first.scan(110, &[(A, 5, 10)]);
    assert_eq!(first.next_start(110), 185);
}

#[test]
fn lost_races_make_a_replica_wait_for_a_slow_one() {
    let (mut second, mut starts) = (Replica::new(1), Vec::new());
    second.scan(0, &[(A, 0, 10)]);
    // Each upload of the first replica takes 300 s.
    for round in 0..6 {
        let end = (round + 1) * 300;
        if let Some(start) = (round * 300..end).find(|at| second.start(*at).is_some()) {
            starts.push(start);
            second.finish(end, A, Outcome::Lost(MessageId(round + 1)));
        }
        second.scan(end, &[(A, round + 1, 10)]);
    }
    assert_eq!(starts, [100, 500]);
    second.scan(2_000, &[(A, 6, 0)]);
    second.scan(10_000, &[(A, 6, 10)]);
    assert_eq!(second.next_start(10_000), 10_100);
}

#[test]
fn failures_pause_only_their_partition() {
    let (mut first, mut now, mut pauses) = (Replica::new(0), 0, Vec::new());
    first.scan(0, &[(A, 0, 20)]);
    first.start(0);
    for took in [0, 0, 0, 0, 0, 0, 5, 50] {
        first.finish(now + took, A, Outcome::Failed);
        let next = first.next_start(now + took);
        pauses.push(next - now - took);
        now = next;
    }
    assert_eq!(pauses, [1, 2, 4, 8, 16, 16, 50, 100]);
    first.finish(now, A, Outcome::Failed);
    first.scan(now, &[(A, 0, 20), (B, 0, 10)]);
    assert_eq!(first.start(now + 100), Some(B));
}

#[test]
fn replicas_agree_on_an_order_that_rotates_and_omits_lost_datacenters() {
    let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 2).buckets(1).build();
    let lost = map.set_lost(&"sea".into(), true).unwrap().unwrap();
    for (map, count) in [(map, 6), (lost, 4)] {
        let mut firsts = BTreeSet::new();
        for topic in (1..=100).map(|counter| TopicId::new(counter, Bucket(0))) {
            let stores = map.nodes_of(Role::MessageStore);
            let places = BTreeSet::from_iter(stores.filter_map(|store| Place::of(&map, topic, store.id)));
            let first = places.first().unwrap().first;
            assert_eq!(places, (0..count).map(|rank| Place { first, rank }).collect());
            firsts.insert(first);
        }
        assert_eq!(firsts.len(), count as usize);
    }
}
