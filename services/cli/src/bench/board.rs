//! Records the counters and latencies of a benchmark run, and which messages each reader and subscriber
//! received.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::sync::watch;
use trunkline_types::IntervalSet;

use super::payload::Mark;
use super::report::{Latency, Pair, Report, Surroundings};
use crate::output::round;

/// The largest recorded latency: two minutes in microseconds. Histograms keep three significant digits.
const MICROS_MAX: u64 = 120_000_000;

/// A set of messages, stored as one set of sequence numbers per (origin datacenter, topic).
#[derive(Clone, Debug)]
struct Marks {
    topics: usize,
    sets: Vec<IntervalSet>,
    /// Total number of messages. It is cached because it is polled often and there can be thousands of sets.
    len: u64,
    /// Number of insertions of a message that was already in the set.
    again: u64,
}

impl Marks {
    fn new(origins: usize, topics: usize) -> Self {
        Self { topics, sets: vec![IntervalSet::new(); origins * topics], len: 0, again: 0 }
    }

    fn insert(&mut self, mark: &Mark) {
        let Some(set) = self.sets.get_mut(mark.origin * self.topics + mark.topic) else { return };
        let new = set.insert(mark.sequence..mark.sequence + 1);
        self.len += new;
        self.again += 1 - new;
    }

    fn len(&self) -> u64 {
        self.len
    }

    /// Adds to `lost` every message of `self` that is not in `seen`.
    fn missing_in(&self, seen: &Self, lost: &mut Self) {
        for (place, set) in self.sets.iter().enumerate() {
            for range in set.iter() {
                for gap in seen.sets[place].missing(range) {
                    lost.len += lost.sets[place].insert(gap);
                }
            }
        }
    }

    fn all_in(&self, seen: &Self) -> bool {
        let held =
            |(set, seen): (&IntervalSet, &IntervalSet)| set.iter().all(|range| seen.contains_range(range));
        self.len <= seen.len && self.sets.iter().zip(&seen.sets).all(held)
    }
}

/// A snapshot taken when the push phase ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pushed {
    /// The duration of the push phase.
    pub(super) after: Duration,
    /// Number of messages popped after the warm-up, in which every subscription pops once. See
    /// [`Recorder::popped_count`].
    pub(super) popped: u64,
    /// The duration of the push phase after the warm-up.
    pub(super) popped_for: Duration,
}

/// The counters, histograms and message sets of a run.
#[derive(Debug)]
struct Board {
    datacenters: usize,
    sent: u64,
    failed: u64,
    pops_failed: u64,
    acked: Marks,
    /// Push latencies, indexed by datacenter.
    push: Vec<Histogram<u64>>,
    pop: Vec<Histogram<u64>>,
    /// Push-to-read latencies, indexed by origin datacenter and then by the reader's datacenter.
    visible: Vec<Histogram<u64>>,
    read: Vec<Marks>,
    /// Popped messages, indexed by subscription slot (see the `subscribers` module).
    popped: Vec<Marks>,
    deliveries: u64,
    /// The first error message, for the report.
    first_failure: Option<String>,
    first_pop_failure: Option<String>,
}

/// A shared handle for recording the events of a run. It also notifies poppers when messages become readable.
/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Shared {
    board: Arc<Mutex<Board>>,
    /// Number of messages read so far, indexed by datacenter and then by topic.
    readable: Arc<Vec<watch::Sender<u64>>>,
    topics: usize,
}

impl Shared {
    pub(super) fn new(datacenters: usize, topics: usize, places: usize) -> Self {
        let histograms = |count| vec![histogram(); count];
        let marks = |count| vec![Marks::new(datacenters, topics); count];
        let board = Board {
            datacenters,
            sent: 0,
            failed: 0,
            pops_failed: 0,
            acked: Marks::new(datacenters, topics),
            push: histograms(datacenters),
            pop: histograms(datacenters),
            visible: histograms(datacenters * datacenters),
            read: marks(datacenters),
            popped: marks(places),
            deliveries: 0,
            first_failure: None,
            first_pop_failure: None,
        };
        let bells = (0..datacenters * topics).map(|_| watch::channel(0).0).collect();
        Self { board: Arc::new(Mutex::new(board)), readable: Arc::new(bells), topics }
    }

    fn board(&self) -> MutexGuard<'_, Board> {
        self.board.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn sent(&self) {
        self.board().sent += 1;
    }

    pub(super) fn acked(&self, mark: &Mark, took: Duration) {
        let mut board = self.board();
        board.acked.insert(mark);
        record(&mut board.push[mark.origin], took);
    }

    pub(super) fn acked_count(&self) -> u64 {
        self.board().acked.len()
    }

    /// Returns the number of distinct messages popped, summed over all subscribers.
    pub(super) fn popped_count(&self) -> u64 {
        self.board().popped.iter().map(Marks::len).sum()
    }

    pub(super) fn failed(&self, why: &str) {
        let mut board = self.board();
        board.failed += 1;
        board.first_failure.get_or_insert_with(|| why.to_owned());
    }

    /// Records that a reader in `datacenter` received `messages`, each with its latency.
    pub(super) fn read(&self, datacenter: usize, topic: usize, messages: &[(Mark, Duration)]) {
        let mut board = self.board();
        for (mark, age) in messages {
            board.read[datacenter].insert(mark);
            let pair = mark.origin * board.datacenters + datacenter;
            if let Some(visible) = board.visible.get_mut(pair) {
                record(visible, *age);
            }
        }
        drop(board);
        self.bell(datacenter, topic).send_modify(|read| *read += messages.len() as u64);
    }

    /// Records messages that the final sweep read in `datacenter`. Their latency is unknown.
    pub(super) fn swept(&self, datacenter: usize, marks: &[Mark]) {
        let mut board = self.board();
        marks.iter().for_each(|mark| board.read[datacenter].insert(mark));
    }

    /// Watches the number of messages of `topic` that have been read in `datacenter`.
    pub(super) fn readable(&self, datacenter: usize, topic: usize) -> watch::Receiver<u64> {
        self.bell(datacenter, topic).subscribe()
    }

    fn bell(&self, datacenter: usize, topic: usize) -> &watch::Sender<u64> {
        &self.readable[datacenter * self.topics + topic]
    }

    pub(super) fn pop_failed(&self, why: &str) {
        let mut board = self.board();
        board.pops_failed += 1;
        board.first_pop_failure.get_or_insert_with(|| why.to_owned());
    }

    /// Records a pop's messages, and its latency `took` if that was measured.
    pub(super) fn popped(&self, datacenter: usize, place: usize, marks: &[Mark], took: Option<Duration>) {
        let mut board = self.board();
        if let Some(took) = took {
            record(&mut board.pop[datacenter], took);
        }
        board.deliveries += marks.len() as u64;
        marks.iter().for_each(|mark| board.popped[place].insert(mark));
    }

    /// Returns whether every reader and subscriber has received every acknowledged message.
    pub(super) fn complete(&self) -> bool {
        let board = self.board();
        board.read.iter().chain(&board.popped).all(|seen| board.acked.all_in(seen))
    }

    /// Returns the number of distinct messages received, summed over all readers and subscribers.
    pub(super) fn seen(&self) -> u64 {
        let board = self.board();
        board.read.iter().chain(&board.popped).map(Marks::len).sum()
    }

    pub(super) fn progress(&self) -> String {
        let board = self.board();
        let acked = board.acked.len();
        format!(
            "{} sent, {acked} acknowledged, {} popped, {} failed",
            board.sent, board.deliveries, board.failed
        )
    }

    pub(super) fn report(
        &self,
        datacenters: &[String],
        Pushed { after: pushed_for, popped, popped_for }: Pushed,
        replicated_for: Option<Duration>,
        surroundings: Surroundings,
    ) -> Report {
        let board = self.board();
        let acked = board.acked.len();
        let mut lost = Marks::new(board.datacenters, self.topics);
        board.read.iter().chain(&board.popped).for_each(|seen| board.acked.missing_in(seen, &mut lost));
        let named = |histograms: &[Histogram<u64>]| -> Vec<(String, Latency)> {
            let of = |(name, histogram): (&String, &Histogram<u64>)| {
                (name.clone(), latency(histogram, pushed_for))
            };
            datacenters.iter().zip(histograms).map(of).collect()
        };
        let pairs = board.visible.iter().enumerate().map(|(place, histogram)| Pair {
            from: datacenters[place / board.datacenters].clone(),
            to: datacenters[place % board.datacenters].clone(),
            latency: latency(histogram, pushed_for),
        });
        // A message with two IDs appears twice in every datacenter, so take the maximum. Redeliveries are
        // local, so take the sum.
        let duplicated = board.read.iter().map(|seen| seen.again).max().unwrap_or(0);
        let redelivered: u64 = board.popped.iter().map(|seen| seen.again).sum();
        let pop = sum(&board.pop);
        let failed = board.sent.saturating_sub(acked) + board.pops_failed;
        Report {
            push: latency(&sum(&board.push), pushed_for),
            pop: latency(&pop, pushed_for),
            visible: latency(&sum(&board.visible), pushed_for),
            push_by_datacenter: named(&board.push),
            pop_by_datacenter: named(&board.pop),
            visible_by_pair: pairs.collect(),
            sent: board.sent,
            acked,
            failed: board.failed,
            pops_failed: board.pops_failed,
            unanswered: board.sent.saturating_sub(acked + board.failed),
            first_failure: board.first_failure.clone(),
            first_pop_failure: board.first_pop_failure.clone(),
            popped: board.deliveries,
            popped_rate: per_second(popped, popped_for),
            failed_share: share(failed, board.sent + pop.len() + board.pops_failed),
            lost: lost.len(),
            duplicated,
            redelivered,
            replicated_rate: replicated_for.map(|time| per_second(acked, time)),
            wrong: board.contradictions(datacenters),
            surroundings,
        }
    }
}

impl Board {
    /// Returns descriptions of impossible counts: repeated acknowledgements, or more messages received than
    /// sent.
    fn contradictions(&self, datacenters: &[String]) -> Vec<String> {
        let mut found = Vec::new();
        if self.acked.again > 0 {
            found.push(format!("{} messages were acknowledged twice", self.acked.again));
        }
        for (seen, name) in self.read.iter().zip(datacenters) {
            if seen.len() > self.sent {
                found.push(format!("{} of {} messages were read in {name}", seen.len(), self.sent));
            }
        }
        for (place, seen) in self.popped.iter().enumerate() {
            if seen.len() > self.sent {
                found.push(format!(
                    "subscribers of slot {place} popped {} of {} messages",
                    seen.len(),
                    self.sent
                ));
            }
        }
        found
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MICROS_MAX, 3).expect("valid bounds")
}

fn record(histogram: &mut Histogram<u64>, took: Duration) {
    histogram.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1));
}

fn sum(histograms: &[Histogram<u64>]) -> Histogram<u64> {
    let mut all = histogram();
    for one in histograms {
        all.add(one).expect("the same bounds");
    }
    all
}

#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn per_second(count: u64, over: Duration) -> f64 {
    round(count as f64 / over.as_secs_f64().max(0.001))
}

#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn share(part: u64, of: u64) -> f64 {
    part as f64 / of.max(1) as f64
}

#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn latency(histogram: &Histogram<u64>, over: Duration) -> Latency {
    let at = |quantile| round(histogram.value_at_quantile(quantile) as f64 / 1_000.0);
    if histogram.is_empty() {
        return Latency::default();
    }
    Latency { rate: per_second(histogram.len(), over), p50_ms: at(0.5), p99_ms: at(0.99), p999_ms: at(0.999) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(origin: usize, sequence: u64) -> Mark {
        Mark { origin, topic: 0, sequence, at: Duration::ZERO }
    }

    fn board() -> Shared {
        Shared::new(2, 1, 2)
    }

    fn report(board: &Shared) -> Report {
        let names = ["nyc".to_owned(), "sea".to_owned()];
        board.report(
            &names,
            Pushed { after: Duration::from_secs(2), popped: 6, popped_for: Duration::from_secs(1) },
            Some(Duration::from_secs(4)),
            Surroundings::default(),
        )
    }

    fn see(board: &Shared, marks: &[Mark]) {
        let ages: Vec<_> = marks.iter().map(|&mark| (mark, Duration::from_millis(9))).collect();
        for datacenter in 0..2 {
            board.read(datacenter, 0, &ages);
            board.popped(datacenter, datacenter, marks, Some(Duration::from_millis(2)));
        }
    }

    #[test]
    fn what_was_acknowledged_and_is_missing_for_anyone_is_lost_once() {
        let board = board();
        for sequence in 0..5 {
            board.acked(&mark(0, sequence), Duration::from_millis(3));
        }
        see(&board, &[mark(0, 0), mark(0, 1), mark(0, 3)]);
        assert!(!board.complete());
        board.read(1, 0, &[(mark(0, 4), Duration::ZERO)]);
        assert_eq!(report(&board).lost, 2);
        see(&board, &[mark(0, 2), mark(0, 4)]);
        assert!(board.complete());
        let last = report(&board);
        assert_eq!((last.lost, last.acked, last.duplicated), (0, 5, 1), "4 was read twice at sea");
        board.popped(0, 0, &[mark(0, 1), mark(0, 2)], None);
        let again = report(&board);
        assert_eq!((last.redelivered, again.redelivered, again.duplicated), (0, 2, 1));
        assert!((last.popped_rate - 6.0).abs() < 0.1, "the warm-up is excluded");
    }

    #[test]
    fn what_was_seen_and_not_acknowledged_is_no_loss_and_no_duplicate() {
        let board = board();
        see(&board, &[mark(1, 7)]);
        let report = report(&board);
        assert_eq!((report.lost, report.duplicated, report.popped), (0, 0, 2));
        assert_eq!(report.wrong.len(), 4, "the message was never sent: {:?}", report.wrong);
        assert!((report.visible_by_pair[2].latency.p50_ms - 9.0).abs() < 0.1, "sea to nyc");
    }

    #[test]
    fn what_was_sent_is_acknowledged_failed_or_unanswered() {
        let board = board();
        (0..6).for_each(|_| board.sent());
        (0..4).for_each(|sequence| board.acked(&mark(0, sequence), Duration::from_millis(3)));
        board.failed("no");
        board.swept(0, &[mark(0, 0), mark(0, 1)]);
        let last = report(&board);
        assert_eq!((last.sent, last.acked, last.failed, last.unanswered), (6, 4, 1, 1));
        assert_eq!(
            (last.replicated_rate, last.visible.rate),
            (Some(1.0), 0.0),
            "swept messages are not timed"
        );
        assert_eq!(last.lost, 4, "each lost message counts once");
        assert_eq!(last.wrong, Vec::<String>::new());
        board.acked(&mark(0, 0), Duration::from_millis(3));
        assert_eq!(report(&board).wrong.len(), 1);
    }

    #[test]
    fn a_bell_rings_for_its_datacenter_and_topic() {
        let board = board();
        let bell = board.readable(1, 0);
        board.read(1, 0, &[(mark(0, 0), Duration::ZERO)]);
        assert_eq!(*bell.borrow(), 1);
    }
}
