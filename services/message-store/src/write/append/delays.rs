//! Measures how long this store's new records wait for another datacenter, and for their IDs.
//!
//! Only a queue that moves is a sign of overload. If a step completes nothing for a while, a link is cut or a group has
//! no leader. The records that have piled up by then are *excused*: they cause no pressure, during the outage or while
//! they drain (I7).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use trunkline_ordering::store::LogNo;
use trunkline_ports::{Batching, Load, Resource};
use trunkline_types::Sequence;
use trunkline_types::limits::BACKGROUND_LINGER;

use crate::state::StoreState;

/// The shortest time between two measurements.
const INTERVAL: Duration = Duration::from_millis(50);
/// A step that completes nothing for this much longer than it normally takes has an outage.
const OUTAGE_AFTER: Duration = Duration::from_secs(1);
/// Fewer waiting records are no queue: they are slow for another reason than their number.
const QUEUE_MIN: u64 = 16;
/// A wait counts as latency if it stays above its limit for this long although the queue shrinks.
const LATENCY_AFTER: Duration = Duration::from_secs(5);
/// The most latency that is tolerated beyond the round trips of the cluster map. A longer wait can be that of a long queue
/// that is still draining.
const EXTRA_LATENCY_MAX: Duration = Duration::from_millis(1_500);
/// The maximum number of remembered arrival times per log.
const ARRIVALS_MAX: usize = 1_024;

/// Records the pressure on the WAN and on ordering.
#[derive(Debug, Default)]
pub(super) struct Delays {
    /// The queues of the two steps, by ordering group, because each group can have its own outage.
    groups: BTreeMap<u16, [Queue; 2]>,
    measured_at: Duration,
}

impl Delays {
    /// Notes that the records of `log` from `first` on have just been appended.
    pub(super) fn on_appended(&mut self, store: &StoreState, log: LogNo, first: Sequence, now: Duration) {
        let group = store.catalog.groups().group_of(store.catalog.log(log).log_id.bucket);
        self.groups.entry(group).or_default().iter_mut().for_each(|queue| queue.on_appended(log, first, now));
    }

    /// Returns when [`Self::measure`] must be called, if there is a queue.
    pub(super) fn due(&self) -> Option<Duration> {
        self.groups.values().flatten().any(|queue| queue.is_long).then_some(self.measured_at + INTERVAL)
    }

    /// Updates `load`, unless that has just been done. `wan_delay` is the queue delay of the slowest datacenter, and
    /// `stretch` is [`Batching::stretch`].
    pub(super) fn measure(&mut self, store: &StoreState, wan_delay: Duration, stretch: u32, load: &Load) {
        let now = store.now();
        if now < self.measured_at + INTERVAL {
            return;
        }
        self.measured_at = now;
        let (topology, logs) = (store.topology(), store.catalog.logs());
        let round_trip = topology.peers().iter().map(|peer| peer.round_trip).max().unwrap_or_default();
        let awaited = |log| logs.get(log).filter(|log| !log.is_withholding());
        let replicated = |log| {
            let log = awaited(log).filter(|_| store.layout.datacenters > 1)?;
            // An ID proves a second copy, also if its acknowledgement has no route back.
            Some((log.remote_end(topology.local_datacenter()).max(log.staged_end()), log.accepted_end()))
        };
        let ordered = |log| awaited(log).map(|log| (log.staged_end(), log.accepted_end()));
        let (wan_limit, ordering_limit) = (load.queue_delay() * 3 / 2, load.queue_delay() * 2);
        let (mut wan, mut ordering) = (wan_delay, Duration::ZERO);
        for [to_replicate, to_order] in self.groups.values_mut() {
            let normal = round_trip + BACKGROUND_LINGER * stretch;
            wan = wan.max(to_replicate.measure(now, normal, wan_limit, replicated));
            let normal = round_trip * 5 / 2 + Batching::assignment_linger(&store.layout.map) * stretch;
            ordering = ordering.max(to_order.measure(now, normal, ordering_limit, ordered));
        }
        load.record(Resource::Wan, wan, wan_limit);
        load.record(Resource::Ordering, ordering, ordering_limit);
    }
}

/// The records that wait for one step.
#[derive(Debug, Default)]
struct Queue {
    logs: BTreeMap<LogNo, Waiting>,
    /// When the step last completed a record, or when the first of the waiting ones arrived.
    progress_at: Duration,
    /// The number of records that an outage has left. It shrinks with the queue.
    excused: u64,
    /// The shortest wait of the records that each of the last two measurements with progress has found complete.
    waits: [Duration; 2],
    is_long: bool,
    latency: ExtraLatency,
}

/// The part of a wait that does not depend on the load, such as a longer route. Throttling cannot shorten it.
#[derive(Debug, Default)]
struct ExtraLatency {
    estimate: Duration,
    /// Since when all waits have exceeded the limit, and the most records that have waited in that time.
    late: Option<(Duration, u64)>,
}

impl ExtraLatency {
    /// Notes that a record has waited `delay` longer than normal, and that `waiting` others still wait.
    fn record(&mut self, now: Duration, delay: Duration, limit: Duration, waiting: u64) {
        self.estimate = self.estimate.min(delay);
        if delay < self.estimate + limit {
            self.late = None;
            return;
        }
        let (since, most) = self.late.get_or_insert((now, waiting));
        *most = waiting.max(*most);
        if now >= *since + LATENCY_AFTER && waiting <= *most * 3 / 4 && delay <= EXTRA_LATENCY_MAX {
            self.estimate = delay;
        }
    }
}

#[derive(Debug)]
struct Waiting {
    /// The first record that is not complete.
    next: Sequence,
    /// The arrival times of some of the records, in ascending order.
    arrivals: VecDeque<(Sequence, Duration)>,
}

impl Queue {
    fn on_appended(&mut self, log: LogNo, first: Sequence, now: Duration) {
        if self.logs.is_empty() {
            self.progress_at = now;
        }
        let arrivals =
            &mut self.logs.entry(log).or_insert(Waiting { next: first, arrivals: VecDeque::new() }).arrivals;
        if arrivals.len() < ARRIVALS_MAX && arrivals.back().is_none_or(|(_, at)| now >= *at + INTERVAL / 2) {
            arrivals.push_back((first, now));
        }
    }

    /// Returns how much longer than `normal` the records have waited. `ends` returns the end of a log's complete records
    /// and that of all its records, or `None` if none waits.
    fn measure(
        &mut self,
        now: Duration,
        normal: Duration,
        limit: Duration,
        ends: impl Fn(LogNo) -> Option<(Sequence, Sequence)>,
    ) -> Duration {
        let (mut waiting, mut newest, mut has_progress) = (0, None, false);
        self.logs.retain(|&log, Waiting { next, arrivals }| {
            let Some((complete, end)) = ends(log) else { return false };
            has_progress |= complete > *next;
            *next = complete.max(*next);
            while let Some((_, at)) = arrivals.pop_front_if(|(seq, _)| *seq < complete) {
                newest = newest.max(Some(at));
            }
            waiting += end.saturating_since(complete);
            complete < end
        });
        if now > self.progress_at + normal + OUTAGE_AFTER {
            self.excused = waiting;
            self.logs.values_mut().for_each(|log| log.arrivals.clear());
        }
        if has_progress {
            self.progress_at = now;
        }
        self.excused = self.excused.min(waiting);
        self.is_long = waiting - self.excused >= QUEUE_MIN.max(self.excused / 4);
        if let Some(at) = newest {
            self.latency.record(now, now.saturating_sub(at + normal), limit, waiting);
        }
        if !self.is_long {
            self.waits = [Duration::ZERO; 2];
        } else if let Some(at) = newest {
            self.waits = [self.waits[1], now.saturating_sub(at)];
        }
        self.waits[0].min(self.waits[1]).saturating_sub(normal + self.latency.estimate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NORMAL: Duration = Duration::from_millis(100);
    const LIMIT: Duration = Duration::from_millis(300);

    /// Runs phases of (intervals, records appended per interval, most records completed per interval). Returns the
    /// longest delay of each phase, in milliseconds.
    fn delays_ms<const N: usize>(phases: [(u32, u64, u64); N]) -> [u128; N] {
        let (mut queue, mut now) = (Queue::default(), Duration::ZERO);
        let (mut complete, mut end) = (Sequence::FIRST, Sequence::FIRST);
        phases.map(|(intervals, appended, completed)| {
            let step = |_| {
                now += INTERVAL;
                complete = end.min(complete + completed);
                if appended > 0 {
                    queue.on_appended(LogNo(1), end, now);
                    end += appended;
                }
                queue.measure(now, NORMAL, LIMIT, |_| Some((complete, end))).as_millis()
            };
            (0..intervals).map(step).max().unwrap()
        })
    }

    #[test]
    fn delay_grows_only_while_more_arrives_than_completes() {
        let [normal, overloaded, _, drained] =
            delays_ms([(40, 20, 20), (40, 40, 20), (50, 0, 20), (40, 20, 20)]);
        assert_eq!([normal, drained], [0, 0]);
        assert!((800..=1_000).contains(&overloaded), "{overloaded}");
    }

    #[test]
    fn backlog_of_an_outage_causes_no_delay() {
        assert_eq!(delays_ms([(40, 20, 20), (600, 20, 0), (2_000, 20, 30)]), [0, 0, 0]);
        assert_eq!(delays_ms([(40, 20, 20), (10, 20, 0), (40, 20, 1_000)]), [0, 0, 0], "a short pause");
    }

    #[test]
    fn latency_stops_counting_when_throttling_does_not_shorten_it() {
        let (mut queue, mut ends) = (Queue::default(), vec![Sequence::FIRST]);
        let delays_ms: Vec<u128> = (0..200)
            .map(|step| {
                // Each record takes 16 intervals. The throttle halves the rate.
                let (now, end) = (INTERVAL * step, ends[ends.len() - 1]);
                queue.on_appended(LogNo(1), end, now);
                ends.push(end + if step < 40 { 20 } else { 10 });
                let state = (ends[ends.len().saturating_sub(17)], ends[ends.len() - 1]);
                queue.measure(now, NORMAL, LIMIT, |_| Some(state)).as_millis()
            })
            .collect();
        assert_eq!([delays_ms[100], delays_ms[199]], [700, 0]);
    }

    #[test]
    fn overload_after_an_outage_causes_a_delay() {
        let [_, _, overloaded] = delays_ms([(40, 20, 20), (60, 20, 0), (200, 40, 20)]);
        assert!(overloaded > 1_000, "{overloaded}");
    }
}
