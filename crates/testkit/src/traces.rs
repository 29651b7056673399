//! Records the spans that nodes start, so tests can inspect them.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};

use trunkline_api::trace::TraceContext;
use trunkline_rpc::spans::{SpanKind, SpanPort, TracesPort};
use trunkline_rpc::{Span, Traces};
use trunkline_types::MutexExt as _;

/// An in-memory collector of spans from any number of nodes. Cheap to clone.
///
/// It samples no new traces, so only calls and messages with a sampled context have spans.
#[derive(Clone, Debug, Default)]
pub struct RecordedTraces(Arc<Mutex<Vec<RecordedSpan>>>);

/// A span that a node has started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedSpan {
    /// Name of the node that started the span.
    pub node: String,
    /// Name of the span.
    pub name: String,
    /// W3C `traceparent` of the parent span.
    pub parent: String,
    /// W3C `traceparent` of this span.
    pub traceparent: String,
    /// W3C `traceparent` of each span to which this one links.
    pub links: Vec<String>,
    /// The span's attributes. Numbers are converted to text.
    pub attributes: BTreeMap<&'static str, String>,
    /// Names of the span's events, in order.
    pub events: Vec<&'static str>,
    /// The description of the span's error, such as `NOT_FOUND`.
    pub error: Option<String>,
    /// Whether the span has ended.
    pub ended: bool,
}

impl RecordedTraces {
    /// Returns the tracing port for the named node.
    pub fn for_node(&self, node: &str) -> Traces {
        Traces::new(NodeTraces { all: self.clone(), name: node.to_owned() })
    }

    /// Returns all spans in the order in which they started.
    pub fn spans(&self) -> Vec<RecordedSpan> {
        self.0.locked().clone()
    }

    /// Like [`Self::spans`], but only those with this name.
    pub fn named(&self, name: &str) -> Vec<RecordedSpan> {
        self.0.locked().iter().filter(|span| span.name == name).cloned().collect()
    }
}

struct NodeTraces {
    all: RecordedTraces,
    name: String,
}

impl TracesPort for NodeTraces {
    fn samples_new_trace(&self) -> bool {
        false
    }

    fn admit(&self, _principal: Option<NonZeroU64>) -> bool {
        true
    }

    fn start(&self, name: String, _kind: SpanKind, parent: Option<&TraceContext>) -> Span {
        let parent = parent.expect("no new trace is sampled");
        let mut all = self.all.0.locked();
        let index = all.len();
        let context = TraceContext { span_id: (index as u64 + 1).to_be_bytes(), ..parent.clone() };
        all.push(RecordedSpan {
            node: self.name.clone(),
            name,
            parent: parent.traceparent(),
            traceparent: context.traceparent(),
            ..RecordedSpan::default()
        });
        Arc::new(OpenSpan { all: self.all.clone(), index, context })
    }
}

#[derive(Debug)]
struct OpenSpan {
    all: RecordedTraces,
    index: usize,
    context: TraceContext,
}

impl SpanPort for OpenSpan {
    fn context(&self) -> &TraceContext {
        &self.context
    }

    fn attribute(&self, name: &'static str, value: String) {
        self.all.0.locked()[self.index].attributes.insert(name, value);
    }

    fn number(&self, name: &'static str, value: i64) {
        self.attribute(name, value.to_string());
    }

    fn event(&self, name: &'static str) {
        self.all.0.locked()[self.index].events.push(name);
    }

    fn link(&self, to: &TraceContext) {
        self.all.0.locked()[self.index].links.push(to.traceparent());
    }

    fn set_error(&self, description: String) {
        self.all.0.locked()[self.index].error = Some(description);
    }

    fn end(&self) {
        self.all.0.locked()[self.index].ended = true;
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        self.end();
    }
}
