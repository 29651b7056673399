//! Adds the node's name to each log line, and limits the rate of each log statement.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde_json::Value;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
use trunkline_rpc::Process;
use trunkline_rpc::caller::AUDIT_TARGET;
use trunkline_types::MutexExt as _;

use crate::options::LogFormat;

/// One log statement writes at most [`LINES_PER_WINDOW`] lines in this time.
const WINDOW: Duration = Duration::from_secs(60);
const LINES_PER_WINDOW: u32 = 30;

/// Wraps a format, and appends two fields to its lines:
///
/// - `node` is the node whose task logs the line, unless the line already has this field.
/// - `suppressed` is the number of lines of the same statement that the rate limit has dropped since the previous one.
///
/// The rate limit does not apply to the levels DEBUG and TRACE. Audit records pass unchanged.
#[derive(Debug)]
pub(crate) struct NodeFormat<F> {
    inner: F,
    format: LogFormat,
    /// The key is the name of a statement, which consists of its file and line.
    windows: Mutex<BTreeMap<&'static str, Window>>,
}

impl<F> NodeFormat<F> {
    /// Wraps `inner`, which must write lines in `format`.
    pub(crate) fn new(inner: F, format: LogFormat) -> Self {
        Self { inner, format, windows: Mutex::default() }
    }

    /// Returns `None` if the line must be dropped, and otherwise the number of lines dropped before it.
    #[allow(clippy::disallowed_methods, reason = "the simulator does not use this format")]
    fn admit(&self, statement: &Metadata<'static>) -> Option<u64> {
        if matches!(*statement.level(), Level::DEBUG | Level::TRACE) {
            return Some(0);
        }
        let now = Instant::now();
        let mut windows = self.windows.locked();
        windows.entry(statement.name()).or_insert_with(|| Window::new(now)).admit(now)
    }
}

impl<S, N, F> FormatEvent<S, N> for NodeFormat<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let statement = event.metadata();
        if statement.target() == AUDIT_TARGET {
            return self.inner.format_event(context, writer, event);
        }
        let Some(suppressed) = self.admit(statement) else { return Ok(()) };
        let process = Process::current().filter(|_| statement.fields().field("node").is_none());
        let node = process.as_ref().and_then(Process::node_name).map(|name| ("node", Value::from(name)));
        let suppressed = (suppressed > 0).then(|| ("suppressed", Value::from(suppressed)));

        let mut line = String::new();
        self.inner.format_event(context, Writer::new(&mut line), event)?;
        let end = match self.format {
            LogFormat::Text => "\n",
            LogFormat::Json => "}\n",
        };
        writer.write_str(line.strip_suffix(end).unwrap_or(&line))?;
        for (key, value) in node.into_iter().chain(suppressed) {
            match self.format {
                LogFormat::Text => write!(writer, " {key}={value}")?,
                LogFormat::Json => write!(writer, ",\"{key}\":{value}")?,
            }
        }
        writer.write_str(end)
    }
}

/// The recent lines of one log statement.
#[derive(Debug)]
struct Window {
    began: Instant,
    written: u32,
    suppressed: u64,
}

impl Window {
    fn new(now: Instant) -> Self {
        Self { began: now, written: 0, suppressed: 0 }
    }

    fn admit(&mut self, now: Instant) -> Option<u64> {
        if now.saturating_duration_since(self.began) >= WINDOW {
            (self.began, self.written) = (now, 0);
        }
        if self.written == LINES_PER_WINDOW {
            self.suppressed += 1;
            return None;
        }
        self.written += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    fn next_window_reports_suppressed_lines_once() {
        let now = Instant::now();
        let mut window = Window::new(now);
        let admitted = (0..LINES_PER_WINDOW + 7).filter_map(|_| window.admit(now + WINDOW / 2));
        assert_eq!(admitted.collect::<Vec<_>>(), [0; LINES_PER_WINDOW as usize]);
        assert_eq!([window.admit(now + WINDOW), window.admit(now + WINDOW)], [Some(7), Some(0)]);
    }
}
