//! The tracing spans of traced pushes.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_ordering::store::{Answer, Level};
use trunkline_ports::Span;

use super::Push;

#[derive(Debug)]
struct Waiting {
    span: Span,
    level: Level,
    until: Duration,
}

/// The spans of pushes that still wait for their final result. Empty while tracing is off.
#[derive(Debug, Default)]
pub(super) struct Recorded {
    waiting: BTreeMap<Push, Waiting>,
}

impl Recorded {
    /// Keeps `span` open until the push reaches `level` or `deadline` passes.
    pub(super) fn begin(&mut self, push: Push, span: Span, level: Level, until: Duration) {
        self.waiting.insert(push, Waiting { span, level, until });
    }

    /// Adds a result to the push's span as an event. The final result ends the span.
    pub(super) fn answered(&mut self, answer: &Answer<Push>) {
        let (push, level, event) = match answer {
            Answer::Stored { push, .. } => (push, Level::Stored, "stored"),
            Answer::Ordered { push, .. } => (push, Level::Ordered, "ordered"),
            Answer::Everywhere { push } => (push, Level::Everywhere, "everywhere"),
            Answer::Duplicate { push } => (push, Level::Everywhere, "duplicate"),
        };
        let Some(waiting) = self.waiting.get(push) else { return };
        waiting.span.event(event);
        if level >= waiting.level {
            self.waiting.remove(push);
        }
    }

    /// Ends the spans of pushes that have timed out or whose stream has closed.
    pub(super) fn expire(&mut self, now: Duration, gone: impl Fn(&Push) -> bool) {
        self.waiting.retain(|push, waiting| waiting.until > now && !gone(push));
    }
}
