//! Records the spans that nodes start, so tests can inspect them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use trunkline_ports::Traces;
use trunkline_ports::traces::{Span, SpanPort, TracesPort};

/// An in-memory collector of spans from any number of nodes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RecordedTraces(Arc<Mutex<Vec<RecordedSpan>>>);

/// A span that a node has started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedSpan {
    /// Name of the node that started the span.
    pub node: String,
    /// Name of the span.
    pub name: &'static str,
    /// W3C `traceparent` of the parent span.
    pub parent: String,
    /// W3C `traceparent` of this span.
    pub traceparent: String,
    /// Names of the span's events, in order.
    pub events: Vec<&'static str>,
    /// Whether the span has been dropped.
    pub ended: bool,
}

impl RecordedTraces {
    /// Returns the tracing port for the named node.
    pub fn for_node(&self, node: &str) -> Traces {
        Traces::new(NodeTraces { all: self.clone(), name: node.to_owned() })
    }

    /// Returns all spans in the order in which they started.
    pub fn spans(&self) -> Vec<RecordedSpan> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<RecordedSpan>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct NodeTraces {
    all: RecordedTraces,
    name: String,
}

impl TracesPort for NodeTraces {
    fn child_span(&self, traceparent: &str, name: &'static str) -> Option<Span> {
        let (rest, flags) = traceparent.rsplit_once('-')?;
        let (trace, _) = rest.rsplit_once('-').filter(|_| flags == "01")?;
        let mut all = self.all.lock();
        let index = all.len();
        all.push(RecordedSpan {
            node: self.name.clone(),
            name,
            parent: traceparent.to_owned(),
            traceparent: format!("{trace}-{:016x}-01", index + 1),
            events: Vec::new(),
            ended: false,
        });
        Some(Arc::new(OpenSpan { all: self.all.clone(), index }))
    }
}

#[derive(Debug)]
struct OpenSpan {
    all: RecordedTraces,
    index: usize,
}

impl SpanPort for OpenSpan {
    fn traceparent(&self) -> String {
        self.all.lock()[self.index].traceparent.clone()
    }

    fn attribute(&self, _name: &'static str, _value: String) {}

    fn event(&self, name: &'static str) {
        self.all.lock()[self.index].events.push(name);
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        self.all.lock()[self.index].ended = true;
    }
}
