//! Records the counters and latencies of a benchmark run, and which messages each reader and subscriber
//! received.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::sync::watch;
use trunkline_types::{IntervalSet, MutexExt as _};

use super::payload::PayloadHeader;
use super::report::{Latency, PairLatency, Report};
use crate::output::round;

/// The largest recorded latency: two minutes in microseconds. Histograms keep three significant digits.
const MICROS_MAX: u64 = 120_000_000;

/// A set of messages, stored as one set of sequence numbers per (origin datacenter, topic).
#[derive(Clone, Debug)]
struct MessageSet {
    topics: usize,
    sets: Vec<IntervalSet>,
    /// Total number of messages. It is cached because it is polled often and there can be thousands of sets.
    len: u64,
    /// Number of insertions of a message that was already in the set.
    repeats: u64,
}

impl MessageSet {
    fn new(origins: usize, topics: usize) -> Self {
        Self { topics, sets: vec![IntervalSet::new(); origins * topics], len: 0, repeats: 0 }
    }

    fn insert(&mut self, mark: &PayloadHeader) {
        let Some(set) = self.sets.get_mut(mark.origin * self.topics + mark.topic) else { return };
        let new = set.insert(mark.sequence..mark.sequence + 1);
        self.len += new;
        self.repeats += 1 - new;
    }

    fn len(&self) -> u64 {
        self.len
    }

    /// Adds to `lost` every message of `self` that is not in `seen`.
    fn missing_in(&self, seen: &Self, lost: &mut Self) {
        for (slot, set) in self.sets.iter().enumerate() {
            for range in set.iter() {
                for gap in seen.sets[slot].missing(range) {
                    lost.len += lost.sets[slot].insert(gap);
                }
            }
        }
    }

    fn all_in(&self, seen: &Self) -> bool {
        let is_covered =
            |(set, seen): (&IntervalSet, &IntervalSet)| set.iter().all(|range| seen.contains_range(range));
        self.len <= seen.len && self.sets.iter().zip(&seen.sets).all(is_covered)
    }
}

/// A snapshot taken when the push phase ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct PushPhase {
    /// The duration of the push phase.
    pub(super) elapsed: Duration,
    /// Number of messages popped after the warm-up, in which every subscription pops once. See
    /// [`Recorder::popped_count`].
    pub(super) popped: u64,
    /// The duration of the push phase after the warm-up.
    pub(super) popped_for: Duration,
}

/// The counters, histograms and message sets of a run.
#[derive(Debug)]
struct Counters {
    datacenters: usize,
    sent: u64,
    failed: u64,
    pops_failed: u64,
    /// Number of pushes and failed pops that were scheduled outside the excluded period.
    pushes_and_failed_pops: u64,
    acked: MessageSet,
    /// Push latencies, indexed by datacenter.
    push: Vec<Histogram<u64>>,
    pop: Vec<Histogram<u64>>,
    /// Push-to-read latencies, indexed by origin datacenter and then by the reader's datacenter.
    visible: Vec<Histogram<u64>>,
    read: Vec<MessageSet>,
    /// Popped messages, indexed by subscription slot (see the `subscribers` module).
    popped: Vec<MessageSet>,
    deliveries: u64,
    /// The first error message, for the report.
    first_failure: Option<String>,
    first_pop_failure: Option<String>,
}

/// A shared handle for recording the events of a run. It also notifies poppers when messages become readable.
/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Recorder {
    counters: Arc<Mutex<Counters>>,
    /// Number of messages read so far, indexed by datacenter and then by topic.
    readable: Arc<Vec<watch::Sender<u64>>>,
    topics: usize,
    excluded: Range<Duration>,
}

impl Recorder {
    pub(super) fn new(datacenters: usize, topics: usize, slots: usize, excluded: Range<Duration>) -> Self {
        let histograms = |count| vec![histogram(); count];
        let marks = |count| vec![MessageSet::new(datacenters, topics); count];
        let counters = Counters {
            datacenters,
            sent: 0,
            failed: 0,
            pops_failed: 0,
            pushes_and_failed_pops: 0,
            acked: MessageSet::new(datacenters, topics),
            push: histograms(datacenters),
            pop: histograms(datacenters),
            visible: histograms(datacenters * datacenters),
            read: marks(datacenters),
            popped: marks(slots),
            deliveries: 0,
            first_failure: None,
            first_pop_failure: None,
        };
        let notifiers = (0..datacenters * topics).map(|_| watch::channel(0).0).collect();
        Self { counters: Arc::new(Mutex::new(counters)), readable: Arc::new(notifiers), topics, excluded }
    }

    /// Returns whether a call or message that is scheduled `at` counts toward the latencies and the failure ratio.
    pub(super) fn is_measured(&self, at: Duration) -> bool {
        !self.excluded.contains(&at)
    }

    pub(super) fn sent(&self, at: Duration) {
        let mut counters = self.counters.locked();
        counters.sent += 1;
        counters.pushes_and_failed_pops += u64::from(self.is_measured(at));
    }

    pub(super) fn acked(&self, mark: &PayloadHeader, took: Duration) {
        let mut counters = self.counters.locked();
        counters.acked.insert(mark);
        if self.is_measured(mark.at) {
            record(&mut counters.push[mark.origin], took);
        }
    }

    pub(super) fn acked_count(&self) -> u64 {
        self.counters.locked().acked.len()
    }

    /// Returns the number of distinct messages popped, summed over all subscribers.
    pub(super) fn popped_count(&self) -> u64 {
        self.counters.locked().popped.iter().map(MessageSet::len).sum()
    }

    pub(super) fn failed(&self, why: &str) {
        let mut counters = self.counters.locked();
        counters.failed += 1;
        counters.first_failure.get_or_insert_with(|| why.to_owned());
    }

    /// Records that a reader in `datacenter` received `messages`, each with its latency.
    pub(super) fn read(&self, datacenter: usize, topic: usize, messages: &[(PayloadHeader, Duration)]) {
        let mut counters = self.counters.locked();
        for (mark, age) in messages {
            counters.read[datacenter].insert(mark);
            let pair = mark.origin * counters.datacenters + datacenter;
            if let Some(visible) = counters.visible.get_mut(pair).filter(|_| self.is_measured(mark.at)) {
                record(visible, *age);
            }
        }
        drop(counters);
        self.notifier(datacenter, topic).send_modify(|read| *read += messages.len() as u64);
    }

    /// Records messages that the final sweep read in `datacenter`. Their latency is unknown.
    pub(super) fn swept(&self, datacenter: usize, marks: &[PayloadHeader]) {
        let mut counters = self.counters.locked();
        marks.iter().for_each(|mark| counters.read[datacenter].insert(mark));
    }

    /// Watches the number of messages of `topic` that have been read in `datacenter`.
    pub(super) fn readable(&self, datacenter: usize, topic: usize) -> watch::Receiver<u64> {
        self.notifier(datacenter, topic).subscribe()
    }

    fn notifier(&self, datacenter: usize, topic: usize) -> &watch::Sender<u64> {
        &self.readable[datacenter * self.topics + topic]
    }

    pub(super) fn pop_failed(&self, why: &str, at: Duration) {
        let mut counters = self.counters.locked();
        counters.pops_failed += 1;
        counters.pushes_and_failed_pops += u64::from(self.is_measured(at));
        counters.first_pop_failure.get_or_insert_with(|| why.to_owned());
    }

    /// Records a pop's messages, and its latency `took` if that was measured.
    pub(super) fn popped(
        &self,
        datacenter: usize,
        slot: usize,
        marks: &[PayloadHeader],
        took: Option<Duration>,
    ) {
        let mut counters = self.counters.locked();
        if let Some(took) = took {
            record(&mut counters.pop[datacenter], took);
        }
        counters.deliveries += marks.len() as u64;
        marks.iter().for_each(|mark| counters.popped[slot].insert(mark));
    }

    /// Returns whether every reader and subscriber has received every acknowledged message.
    pub(super) fn complete(&self) -> bool {
        let counters = self.counters.locked();
        counters.read.iter().chain(&counters.popped).all(|seen| counters.acked.all_in(seen))
    }

    /// Returns the number of distinct messages received, summed over all readers and subscribers.
    pub(super) fn seen(&self) -> u64 {
        let counters = self.counters.locked();
        counters.read.iter().chain(&counters.popped).map(MessageSet::len).sum()
    }

    pub(super) fn progress(&self) -> String {
        let counters = self.counters.locked();
        let acked = counters.acked.len();
        format!(
            "{} sent, {acked} acknowledged, {} popped, {} failed",
            counters.sent, counters.deliveries, counters.failed
        )
    }

    pub(super) fn report(
        &self,
        datacenters: &[String],
        PushPhase { elapsed: pushed_for, popped, popped_for }: PushPhase,
        replicated_for: Option<Duration>,
    ) -> Report {
        let counters = self.counters.locked();
        let acked = counters.acked.len();
        let mut lost = MessageSet::new(counters.datacenters, self.topics);
        counters
            .read
            .iter()
            .chain(&counters.popped)
            .for_each(|seen| counters.acked.missing_in(seen, &mut lost));
        let named = |histograms: &[Histogram<u64>]| -> Vec<(String, Latency)> {
            let of = |(name, histogram): (&String, &Histogram<u64>)| {
                (name.clone(), latency(histogram, pushed_for))
            };
            datacenters.iter().zip(histograms).map(of).collect()
        };
        let pairs = counters.visible.iter().enumerate().map(|(slot, histogram)| PairLatency {
            from: datacenters[slot / counters.datacenters].clone(),
            to: datacenters[slot % counters.datacenters].clone(),
            latency: latency(histogram, pushed_for),
        });
        // A message with two IDs appears twice in every datacenter, so take the maximum. Redeliveries are
        // local, so take the sum.
        let duplicated = counters.read.iter().map(|seen| seen.repeats).max().unwrap_or(0);
        let redelivered: u64 = counters.popped.iter().map(|seen| seen.repeats).sum();
        let (push, pop) = (sum(&counters.push), sum(&counters.pop));
        let failed = counters.pushes_and_failed_pops.saturating_sub(push.len());
        Report {
            push: latency(&push, pushed_for),
            pop: latency(&pop, pushed_for),
            visible: latency(&sum(&counters.visible), pushed_for),
            push_by_datacenter: named(&counters.push),
            pop_by_datacenter: named(&counters.pop),
            visible_by_pair: pairs.collect(),
            sent: counters.sent,
            acked,
            failed: counters.failed,
            pops_failed: counters.pops_failed,
            unanswered: counters.sent.saturating_sub(acked + counters.failed),
            first_failure: counters.first_failure.clone(),
            first_pop_failure: counters.first_pop_failure.clone(),
            popped: counters.deliveries,
            popped_rate: per_second(popped, popped_for),
            failure_ratio: ratio(failed, counters.pushes_and_failed_pops + pop.len()),
            lost: lost.len(),
            duplicated,
            redelivered,
            replicated_rate: replicated_for.map(|time| per_second(acked, time)),
            inconsistencies: counters.contradictions(datacenters),
            ..Report::default()
        }
    }
}

impl Counters {
    /// Returns descriptions of impossible counts: repeated acknowledgements, or more messages received than
    /// sent.
    fn contradictions(&self, datacenters: &[String]) -> Vec<String> {
        let mut found = Vec::new();
        if self.acked.repeats > 0 {
            found.push(format!("{} messages were acknowledged twice", self.acked.repeats));
        }
        for (seen, name) in self.read.iter().zip(datacenters) {
            if seen.len() > self.sent {
                found.push(format!("{} of {} messages were read in {name}", seen.len(), self.sent));
            }
        }
        for (slot, seen) in self.popped.iter().enumerate() {
            if seen.len() > self.sent {
                found.push(format!(
                    "subscribers of slot {slot} popped {} of {} messages",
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
    for histogram in histograms {
        all.add(histogram).expect("the same bounds");
    }
    all
}

#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn per_second(count: u64, over: Duration) -> f64 {
    round(count as f64 / over.as_secs_f64().max(0.001))
}

#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn ratio(part: u64, of: u64) -> f64 {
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

    fn mark(origin: usize, sequence: u64) -> PayloadHeader {
        PayloadHeader { origin, topic: 0, sequence, at: Duration::ZERO }
    }

    fn new_recorder() -> Recorder {
        Recorder::new(2, 1, 2, Duration::from_secs(1)..Duration::from_secs(2))
    }

    fn report(recorder: &Recorder) -> Report {
        let names = ["nyc".to_owned(), "sea".to_owned()];
        recorder.report(
            &names,
            PushPhase { elapsed: Duration::from_secs(2), popped: 6, popped_for: Duration::from_secs(1) },
            Some(Duration::from_secs(4)),
        )
    }

    fn see(recorder: &Recorder, marks: &[PayloadHeader]) {
        let ages: Vec<_> = marks.iter().map(|&mark| (mark, Duration::from_millis(9))).collect();
        for datacenter in 0..2 {
            recorder.read(datacenter, 0, &ages);
            recorder.popped(datacenter, datacenter, marks, Some(Duration::from_millis(2)));
        }
    }

    #[test]
    fn missing_message_counts_as_lost_once() {
        let recorder = new_recorder();
        for sequence in 0..5 {
            recorder.acked(&mark(0, sequence), Duration::from_millis(3));
        }
        see(&recorder, &[mark(0, 0), mark(0, 1), mark(0, 3)]);
        assert!(!recorder.complete());
        recorder.read(1, 0, &[(mark(0, 4), Duration::ZERO)]);
        assert_eq!(report(&recorder).lost, 2);
        see(&recorder, &[mark(0, 2), mark(0, 4)]);
        assert!(recorder.complete());
        let last = report(&recorder);
        assert_eq!((last.lost, last.acked, last.duplicated), (0, 5, 1), "4 was read twice at sea");
        recorder.popped(0, 0, &[mark(0, 1), mark(0, 2)], None);
        let again = report(&recorder);
        assert_eq!((last.redelivered, again.redelivered, again.duplicated), (0, 2, 1));
        assert!((last.popped_rate - 6.0).abs() < 0.1, "the warm-up is excluded");
    }

    #[test]
    fn unacknowledged_message_is_not_lost() {
        let recorder = new_recorder();
        see(&recorder, &[mark(1, 7)]);
        let report = report(&recorder);
        assert_eq!((report.lost, report.duplicated, report.popped), (0, 0, 2));
        assert_eq!(
            report.inconsistencies.len(),
            4,
            "the message was never sent: {:?}",
            report.inconsistencies
        );
        assert!((report.visible_by_pair[2].latency.p50_ms - 9.0).abs() < 0.1, "sea to nyc");
    }

    #[test]
    fn send_outcomes_add_up() {
        let recorder = new_recorder();
        (0..6).for_each(|_| recorder.sent(Duration::ZERO));
        (0..4).for_each(|sequence| recorder.acked(&mark(0, sequence), Duration::from_millis(3)));
        recorder.failed("no");
        recorder.swept(0, &[mark(0, 0), mark(0, 1)]);
        let last = report(&recorder);
        assert_eq!((last.sent, last.acked, last.failed, last.unanswered), (6, 4, 1, 1));
        assert_eq!(
            (last.replicated_rate, last.visible.rate),
            (Some(1.0), 0.0),
            "swept messages are not timed"
        );
        assert_eq!(last.lost, 4, "each lost message counts once");
        assert_eq!(last.inconsistencies, Vec::<String>::new());
        recorder.acked(&mark(0, 0), Duration::from_millis(3));
        assert_eq!(report(&recorder).inconsistencies.len(), 1);
    }

    #[test]
    fn excluded_period_is_checked_only_for_lost_messages() {
        let (recorder, at) = (new_recorder(), Duration::from_secs(1));
        let header = PayloadHeader { at, ..mark(0, 0) };
        (0..2).for_each(|_| recorder.sent(at));
        recorder.acked(&header, at);
        recorder.read(0, 0, &[(header, at)]);
        recorder.pop_failed("no", at);
        let Report { push, visible, failure_ratio, lost, .. } = report(&recorder);
        assert_eq!((push.rate, visible.rate, failure_ratio, lost), (0.0, 0.0, 0.0, 1));
    }

    #[test]
    fn read_notifies_watchers() {
        let recorder = new_recorder();
        let notifier = recorder.readable(1, 0);
        recorder.read(1, 0, &[(mark(0, 0), Duration::ZERO)]);
        assert_eq!(*notifier.borrow(), 1);
    }
}
