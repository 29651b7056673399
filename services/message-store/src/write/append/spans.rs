//! The tracing spans of appended batches.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_api::status;
use trunkline_ordering::store::{AppendProgress, AppendStage, AppendUpdate};
use trunkline_ports::Span;

use super::open_streams::PushId;

#[derive(Debug)]
struct OpenSpan {
    span: Span,
    level: AppendStage,
    deadline: Duration,
    /// The number of records that have not had their final result.
    unfinished: u64,
}

/// The spans of pushes that still wait for their final result, by push. Empty while tracing is off.
#[derive(Debug, Default)]
pub(super) struct PushSpans {
    waiting: BTreeMap<PushId, OpenSpan>,
}

impl PushSpans {
    /// Keeps `span` open until the push's `count` records reach `level`, or `deadline` passes.
    pub(super) fn begin(
        &mut self,
        push: PushId,
        count: u64,
        span: Span,
        level: AppendStage,
        deadline: Duration,
    ) {
        self.waiting.insert(push, OpenSpan { span, level, deadline, unfinished: count });
    }

    /// Adds a result to the push's span as an event. The final result ends the span.
    pub(super) fn on_result(&mut self, result: &AppendUpdate<PushId>) {
        let Some(waiting) = self.waiting.get_mut(&result.push) else { return };
        let (level, event) = match result.progress {
            AppendProgress::Stored { .. } => (AppendStage::Stored, "stored"),
            AppendProgress::Ordered(_) => (AppendStage::Ordered, "ordered"),
            AppendProgress::Everywhere => (AppendStage::Everywhere, "everywhere"),
            AppendProgress::Duplicate => (AppendStage::Everywhere, "duplicate"),
            AppendProgress::Conflict { .. } => (AppendStage::Everywhere, "conflict"),
        };
        waiting.span.event(event);
        if level >= waiting.level {
            waiting.unfinished = waiting.unfinished.saturating_sub(result.offsets.end - result.offsets.start);
        }
        if waiting.unfinished == 0 {
            self.waiting.remove(&result.push);
        }
    }

    /// Fails the spans of pushes that have timed out or whose stream has closed.
    pub(super) fn expire(&mut self, now: Duration, is_closed: impl Fn(&PushId) -> bool) {
        self.waiting.retain(|push, waiting| {
            let is_waiting = waiting.deadline > now && !is_closed(push);
            if !is_waiting {
                waiting.span.fail(&status::cancelled());
            }
            is_waiting
        });
    }
}
