//! The state machine that turns a probe's observations into measurements and violations.

mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::indicator::{Indicator, Operation, Violation};
use crate::ledger::{Answer, Finding, Fresh, Heard, Ledger};
use crate::mark::Marks;
use crate::pulse::Pulse;
use crate::schedule::{Beat, Schedule};
use crate::tally::Tally;
use crate::windows::Count;

pub use report::{LargeMessages, Line, Messages, Report, Wrong};

/// The number of recent incidents that are kept for display.
const INCIDENTS_MAX: usize = 20;

/// An observation that the probe reports to the [`SloEvaluator`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The probe process is running. Sent every [`crate::HEARTBEAT_INTERVAL`].
    Awake,
    /// The probe was too late to run this tick, and skipped it.
    Missed(Beat),
    /// A timed call has finished.
    Done(Done),
    /// An event in the topic with the given index.
    Topic(usize, Heard),
    /// The transfer of a message of [`crate::schedule::LARGEST`] bytes between two datacenters has finished.
    Large(Large),
}

/// The result of a timed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done {
    /// The index of the client that made the call.
    pub datacenter: usize,
    /// The operation that was called.
    pub operation: Operation,
    /// The time at which the call was scheduled to start.
    pub since: Duration,
    /// The reason code if the call failed, or `None` if it succeeded.
    pub failed: Option<String>,
    /// The trace number. See [`PayloadCodec::trace_id`].
    pub trace: u64,
}

/// The result of pushing a maximum-size message in one datacenter and fetching it in another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Large {
    /// The datacenter of the push.
    pub from: usize,
    /// The time at which the push started.
    pub since: Duration,
    /// The reason code if the transfer failed, or `None` if it succeeded.
    pub failed: Option<String>,
    /// The trace number. See [`PayloadCodec::trace_id`].
    pub trace: u64,
}

/// An action that the [`SloEvaluator`] requests from the probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Record a measurement in the metrics.
    Measured(Measured),
    /// Record the outcome of a large transfer in the metrics.
    Large(Outcome),
        /// Log a violation and record it in the metrics.
    Violated {
        /// The index of the topic.
        topic: usize,
        /// The kind of violation.
        violation: Violation,
        /// A human-readable description.
        what: String,
        /// The trace ID of the push, if the message is known.
        trace: Option<String>,
    },
    /// Look up a receipt, and report the result as a receipt event of the topic.
    Ask {
        /// The index of the topic.
        topic: usize,
        /// The probe's number for the message.
        number: u64,
        /// The receipt that the push returned.
        receipt: String,
    },
}

/// One classified event of an indicator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Measured {
    /// The indicator to which the event belongs.
    pub indicator: Indicator,
    /// The classification of the event.
    pub outcome: Outcome,
    /// The latency, if the event succeeded and could be measured.
    pub took: Option<Duration>,
    /// The reason code, if the call failed.
    pub reason: Option<String>,
}

/// The classification of one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outcome {
    /// The event succeeded within its target.
    Good,
    /// The event succeeded, but took longer than its target.
    Late,
    /// The call returned an error.
    Failed,
    /// The event is inconclusive, for example because the probe itself was stalled.
    NotMeasured,
}

impl Outcome {
    /// Returns the name used in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Late => "late",
            Self::Failed => "failed",
            Self::NotMeasured => "not_measured",
        }
    }

    fn count(self) -> Count {
        let mut count = Count::default();
        match self {
            Self::Good => count.good = 1,
            Self::Late | Self::Failed => count.bad = 1,
            Self::NotMeasured => count.missed = 1,
        }
        count
    }
}

/// A human-readable record of a bad event or violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    /// The time at which it was observed.
    pub at: Duration,
    /// A description of the problem.
    pub what: String,
    /// The ID of the related trace. The trace exists only if the servers record traces.
    pub trace: Option<String>,
}

/// Evaluates a probe's observations against the SLOs. Pass events to [`SloEvaluator::step`] in time order.
#[derive(Clone, Debug)]
pub struct Judge {
    marks: Marks,
    datacenters: Vec<String>,
    topics: Vec<String>,
    pulse: Pulse,
    ledgers: Vec<Ledger>,
    tallies: BTreeMap<Indicator, Tally>,
    /// The count and the time of the last occurrence of each kind of violation.
    violations: BTreeMap<Violation, (u64, Duration)>,
    messages: Messages,
    large: LargeMessages,
    incidents: VecDeque<Incident>,
}

impl Judge {
    /// Creates an evaluator. `datacenters` and `topics` are the names for the client and topic indexes of
    /// `schedule`.
    pub fn new(schedule: &Schedule, marks: Marks, datacenters: Vec<String>, topics: Vec<String>) -> Self {
        let operations = schedule.timed.iter().flat_map(|&datacenter| {
            Operation::ALL.map(|operation| Indicator::Operation { datacenter, operation })
        });
        let all = 0..schedule.datacenters;
        let pairs = all.clone().flat_map(|from| all.clone().map(move |to| Indicator::Fresh { from, to }));
        Self {
            marks,
            pulse: Pulse::default(),
            ledgers: vec![Ledger::new(schedule.places); topics.len()],
            tallies: operations.chain(pairs).map(|indicator| (indicator, Tally::default())).collect(),
            violations: BTreeMap::new(),
            messages: Messages::default(),
            large: LargeMessages::default(),
            incidents: VecDeque::new(),
            datacenters,
            topics,
        }
    }

    /// Processes an event that occurred at `now`, and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Duration, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Awake => self.pulse.beat(now),
            Event::Missed(beat) => {
                let Beat { push, call } = beat;
                self.missed(now, push.datacenter, push.operation, effects);
                // The precondition of an occasional call may not have been met, so it does not count as
                // missed.
                if !call.operation.is_occasional() {
                    self.missed(now, call.datacenter, call.operation, effects);
                }
            }
            Event::Done(done) => self.done(now, done, effects),
            Event::Large(large) => self.large(now, large, effects),
            Event::Topic(topic, heard) => {
                self.count(&heard);
                let mut findings = Vec::new();
                self.ledgers[topic].step(now, heard, &mut findings);
                for finding in findings {
                    self.found(now, topic, finding, effects);
                }
            }
        }
    }

    fn count(&mut self, heard: &Heard) {
        let Heard::Pushed { answer, .. } = heard else { return };
        match answer {
            Answer::Stored { .. } => self.messages.stored += 1,
            Answer::Refused => self.messages.refused += 1,
            Answer::Unknown => self.messages.unknown += 1,
        }
    }

    fn missed(&mut self, now: Duration, datacenter: usize, operation: Operation, effects: &mut Vec<Effect>) {
        let indicator = Indicator::Operation { datacenter, operation };
        let outcome = Outcome::NotMeasured;
        self.measured(now, Measured { indicator, outcome, took: None, reason: None }, None, effects);
    }

    fn done(&mut self, now: Duration, done: Done, effects: &mut Vec<Effect>) {
        let Done { datacenter, operation, since, failed: reason, trace } = done;
        let indicator = Indicator::Operation { datacenter, operation };
        let (took, slept) = (now.saturating_sub(since), self.pulse.slept(since, now));
        let outcome = match &reason {
            None if took <= indicator.within() => Outcome::Good,
            None if took > indicator.within() + slept => Outcome::Late,
            Some(_) if slept.is_zero() => Outcome::Failed,
            _ => Outcome::NotMeasured,
        };
        let took = reason.is_none().then_some(took);
        self.measured(now, Measured { indicator, outcome, took, reason }, Some(trace), effects);
    }

    /// Records a large transfer. Every failure counts, because transfers are rare and the client has already
    /// retried for a long time.
    fn large(&mut self, now: Duration, large: Large, effects: &mut Vec<Effect>) {
        let Large { from, since, failed, trace } = large;
        let Some(why) = failed else {
            (self.large.whole, self.large.last_failed) = (self.large.whole + 1, false);
            return effects.push(Effect::Large(Outcome::Good));
        };
        if !self.pulse.slept(since, now).is_zero() {
            return effects.push(Effect::Large(Outcome::NotMeasured));
        }
        (self.large.failed, self.large.last_failed) = (self.large.failed + 1, true);
        self.remember(now, format!("a large message from {}: {why}", self.datacenters[from]), Some(trace));
        effects.push(Effect::Large(Outcome::Failed));
    }

    /// Records a freshness measurement. A message counts as late only if its reader was reading when it was
    /// due.
    fn fresh(&mut self, now: Duration, fresh: Fresh, effects: &mut Vec<Effect>) {
        let Fresh { number, from, to, since, watched } = fresh;
        let indicator = Indicator::Fresh { from, to };
        let (took, due) = (now.saturating_sub(since), since + indicator.within());
        let outcome = if now <= due {
            Outcome::Good
        } else if watched.is_none_or(|watched| watched > due) || now <= due + self.pulse.slept(since, now) {
            Outcome::NotMeasured
        } else {
            Outcome::Late
        };
        let measured = Measured { indicator, outcome, took: Some(took), reason: None };
        self.measured(now, measured, Some(number), effects);
    }

    fn found(&mut self, now: Duration, topic: usize, finding: Finding, effects: &mut Vec<Effect>) {
        match finding {
            Finding::Fresh(fresh) => self.fresh(now, fresh, effects),
            Finding::Ask { number, receipt } => effects.push(Effect::Ask { topic, number, receipt }),
            Finding::Wrong { violation, number, what } => {
                let (times, last) = self.violations.entry(violation).or_default();
                (*times, *last) = (*times + 1, now);
                self.remember(now, format!("{violation}, {}: {what}", self.topics[topic]), number);
                let trace = number.map(|number| self.marks.trace(number));
                effects.push(Effect::Violated { topic, violation, what, trace });
            }
        }
    }

    fn measured(
        &mut self,
        now: Duration,
        mut measured: Measured,
        trace: Option<u64>,
        effects: &mut Vec<Effect>,
    ) {
        let Measured { indicator, outcome, .. } = measured;
        // Operations in remote datacenters are not timed, so they have no stats.
        let Some(tally) = self.tallies.get_mut(&indicator) else { return };
        measured.took = measured.took.filter(|_| outcome != Outcome::NotMeasured);
        tally.add(now, outcome.count(), measured.took);
        if let Outcome::Late | Outcome::Failed = outcome {
            let took = || format!("{} ms", measured.took.unwrap_or_default().as_millis());
            let why = measured.reason.clone().unwrap_or_else(took);
            self.remember(now, format!("{}: {why}", self.name(indicator)), trace);
        }
        effects.push(Effect::Measured(measured));
    }

    fn remember(&mut self, at: Duration, what: String, trace: Option<u64>) {
        let trace = trace.map(|trace| self.marks.trace(trace));
        self.incidents.push_back(Incident { at, what, trace });
        if self.incidents.len() > INCIDENTS_MAX {
            self.incidents.pop_front();
        }
    }

    fn name(&self, indicator: Indicator) -> String {
        match indicator {
            Indicator::Operation { datacenter, operation } => {
                format!("{operation} at {}", self.datacenters[datacenter])
            }
            Indicator::Fresh { from, to } => {
                format!("fresh from {} to {}", self.datacenters[from], self.datacenters[to])
            }
        }
    }
}
