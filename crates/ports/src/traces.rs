//! Trace spans for work on shared streams, which has no RPC of its own to carry a span.

use std::fmt;
use std::sync::Arc;

/// The backend that creates trace spans for [`Traces`]. The process's telemetry implements it.
pub trait TracesPort: Send + Sync + 'static {
    /// Starts a child span of a W3C `traceparent`. Returns `None` if that trace is not sampled.
    fn child_span(&self, traceparent: &str, name: &'static str) -> Option<Span>;
}

/// The operations on a trace [`Span`]. The process's telemetry implements them.
pub trait SpanPort: fmt::Debug + Send + Sync + 'static {
    /// Returns the W3C `traceparent` for children of this span.
    fn traceparent(&self) -> String;
    /// Sets an attribute of the span.
    fn attribute(&self, name: &'static str, value: String);
    /// Adds an event at the current time.
    fn event(&self, name: &'static str);
}

/// A span of a distributed trace that is being recorded. It ends when its last clone is dropped.
pub type Span = Arc<dyn SpanPort>;

/// Creates trace spans. Cheap to clone. The default value records nothing.
#[derive(Clone, Default)]
pub struct Traces(Option<Arc<dyn TracesPort>>);

impl Traces {
    /// Creates a handle that records its spans through `port`.
    pub fn new(port: impl TracesPort) -> Self {
        Self(Some(Arc::new(port)))
    }

    /// Starts a span whose parent is given by `traceparent`, a W3C trace context header. Returns `None` if tracing
    /// is off, there is no parent, or the parent is not sampled.
    pub fn child_span(&self, traceparent: Option<&str>, name: &'static str) -> Option<Span> {
        self.0.as_ref()?.child_span(traceparent?, name)
    }
}

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Traces")
    }
}
