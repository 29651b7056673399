//! The shared recorder through which all probe tasks report events. It timestamps them, runs the evaluator
//! and applies its effects.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_slo::{Effect, Event, Heard, Judge, Marks, Report, Schedule};

use crate::metrics::Metrics;

/// A handle to the probe's evaluator, clock and metrics. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Board(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    judge: Mutex<Judge>,
    metrics: Metrics,
    datacenters: Vec<String>,
    topics: Vec<String>,
    begins: Instant,
}

/// A request to look up the receipt of an acknowledged message that readers have not seen.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) topic: usize,
    pub(crate) number: u64,
    pub(crate) receipt: String,
}

impl Board {
    /// Creates a recorder whose clock starts at `starts_at`. Earlier events are recorded at time zero.
    pub(crate) fn new(
        schedule: &Schedule,
        marks: Marks,
        datacenters: Vec<String>,
        topics: Vec<String>,
        metrics: Metrics,
        begins: Instant,
    ) -> Self {
        let judge = Mutex::new(Judge::new(schedule, marks, datacenters.clone(), topics.clone()));
        Self(Arc::new(Inner { judge, metrics, datacenters, topics, begins }))
    }

    /// Returns the names of all clients, by index.
    pub(crate) fn datacenters(&self) -> &[String] {
        &self.0.datacenters
    }

    /// Converts a time on the probe's clock to an instant.
    pub(crate) fn at(&self, time: Duration) -> Instant {
        self.0.begins + time
    }

    /// Returns the time since the schedule started.
    pub(crate) fn now(&self) -> Duration {
        Instant::now().saturating_duration_since(self.0.begins)
    }

    /// Returns the SLO status over the last `window`.
    pub(crate) fn report(&self, window: Duration) -> Report {
        self.judge().report(self.now(), window)
    }

    /// Returns the ID of an old, unexpired message in `topic`.
    pub(crate) fn old(&self, topic: usize) -> Option<u64> {
        self.judge().old(self.now(), topic)
    }

    /// Returns whether any push still awaits its response or a reader.
    pub(crate) fn is_waiting(&self) -> bool {
        self.judge().is_waiting()
    }

    /// Records an event, and returns the receipts that the caller must look up. Only a topic's periodic tick
    /// returns any.
    pub(crate) fn tell(&self, event: Event) -> Vec<Asked> {
        if let Event::Topic(_, Heard::Pushed { answer, .. }) = &event {
            self.0.metrics.pushed(answer);
        }
        let mut effects = Vec::new();
        let mut judge = self.judge();
        judge.step(self.now(), event, &mut effects);
        drop(judge);
        effects.into_iter().filter_map(|effect| self.apply(effect)).collect()
    }

    /// Updates the gauge of overdue messages.
    pub(crate) fn count_overdue(&self) {
        let overdue = self.judge().overdue(self.now());
        self.0.metrics.overdue(overdue);
    }

    fn apply(&self, effect: Effect) -> Option<Asked> {
        let Inner { metrics, datacenters, topics, .. } = &*self.0;
        match effect {
            Effect::Measured(measured) => {
                metrics.measured(datacenters, measured);
                None
            }
            Effect::Large(outcome) => {
                metrics.large(outcome);
                None
            }
            Effect::Violated { topic, violation, what, trace } => {
                tracing::warn!(topic = %topics[topic], %violation, what, trace, "a guarantee is violated");
                metrics.violated(violation);
                None
            }
            Effect::Ask { topic, number, receipt } => Some(Asked { topic, number, receipt }),
        }
    }

    fn judge(&self) -> MutexGuard<'_, Judge> {
        self.0.judge.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
