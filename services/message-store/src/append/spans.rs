//! The tracing spans of traced pushes.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_api::status;
use trunkline_ordering::store::{AppendStage, AppendUpdate};
use trunkline_ports::Span;

#[derive(Debug)]
struct OpenSpan {
    span: Span,
    level: AppendStage,
    deadline: Duration,
}

/// The spans of pushes that still wait for their final result, by push. Empty while tracing is off.
#[derive(Debug)]
pub(super) struct PushSpans<P> {
    waiting: BTreeMap<P, OpenSpan>,
}

impl<P: Ord> PushSpans<P> {
    pub(super) fn new() -> Self {
        Self { waiting: BTreeMap::new() }
    }

    /// Keeps `span` open until the push reaches `level` or `deadline` passes.
    pub(super) fn begin(&mut self, push: P, span: Span, level: AppendStage, deadline: Duration) {
        self.waiting.insert(push, OpenSpan { span, level, deadline });
    }

    /// Adds a result to the push's span as an event. The final result ends the span.
    pub(super) fn on_result(&mut self, result: &AppendUpdate<P>) {
        let (push, level, event) = match result {
            AppendUpdate::Stored { push, .. } => (push, AppendStage::Stored, "stored"),
            AppendUpdate::Ordered { push, .. } => (push, AppendStage::Ordered, "ordered"),
            AppendUpdate::Everywhere { push } => (push, AppendStage::Everywhere, "everywhere"),
            AppendUpdate::Duplicate { push } => (push, AppendStage::Everywhere, "duplicate"),
        };
        let Some(waiting) = self.waiting.get(push) else { return };
        waiting.span.event(event);
        if level >= waiting.level {
            self.waiting.remove(push);
        }
    }

    /// Fails the spans of pushes that have timed out or whose stream has closed.
    pub(super) fn expire(&mut self, now: Duration, is_closed: impl Fn(&P) -> bool) {
        self.waiting.retain(|push, waiting| {
            let is_waiting = waiting.deadline > now && !is_closed(push);
            if !is_waiting {
                waiting.span.fail(&status::cancelled());
            }
            is_waiting
        });
    }
}
