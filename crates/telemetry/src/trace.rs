//! Records the spans of [`trunkline_rpc::spans`] with OpenTelemetry's SDK, and limits their rate per principal.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind as OtelKind, Status, TraceContextExt as _,
    TraceFlags, TraceId, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span as SdkSpan};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use trunkline_api::trace::TraceContext;
use trunkline_rpc::spans::{SpanKind, SpanPort, TracesPort};
use trunkline_rpc::{Span, Traces};
use trunkline_types::{MutexExt as _, RateLimiter};

use crate::options::Options;

/// A principal can record the spans of this much time at once.
pub(crate) const BURST: Duration = Duration::from_secs(5);

/// Records the spans of all nodes of a process. Cheap to clone. The default value records nothing.
#[derive(Clone, Debug, Default)]
pub struct Tracer {
    recorder: Option<Arc<Recorder>>,
    limited: Counter,
}

#[derive(Debug)]
struct Recorder {
    sdk: SdkTracer,
    sample_ratio: f64,
    rates: Mutex<SpanRates>,
}

impl Tracer {
    pub(crate) fn new(provider: &SdkTracerProvider, options: &Options) -> Self {
        let recorder = Recorder {
            sdk: provider.tracer("trunkline"),
            sample_ratio: options.trace_sample_ratio,
            rates: Mutex::new(SpanRates::new(options.trace_spans_per_second, now())),
        };
        Self { recorder: Some(Arc::new(recorder)), limited: Counter::default() }
    }

    /// Returns the handle with which a node starts spans. They have `node` in the attribute of that name.
    pub fn traces(&self, node: &str) -> Traces {
        let Some(recorder) = self.recorder.clone() else { return Traces::default() };
        Traces::new(NodeTraces { recorder, limited: self.limited.clone(), node: node.into() })
    }

    /// Adds the counter of the spans that exceed their principal's limit to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Sampled spans that were not recorded, because their principal had reached \
                    `telemetry.trace-spans-per-second`";
        registry.register("trace_spans_limited", help, self.limited.clone());
    }
}

#[allow(clippy::disallowed_methods, reason = "the simulator does not use this tracer")]
fn now() -> Instant {
    Instant::now()
}

/// The rate limits of the principals that have recently recorded spans.
#[derive(Debug)]
struct SpanRates {
    per_second: u64,
    by_principal: BTreeMap<Option<NonZeroU64>, RateLimiter<Instant>>,
    pruned_at: Instant,
}

impl SpanRates {
    fn new(per_second: u64, now: Instant) -> Self {
        Self { per_second, by_principal: BTreeMap::new(), pruned_at: now }
    }

    fn admit(&mut self, principal: Option<NonZeroU64>, now: Instant) -> bool {
        if now.saturating_duration_since(self.pruned_at) >= BURST {
            self.by_principal.retain(|_, limiter| !limiter.is_full(now));
            self.pruned_at = now;
        }
        let unused = || RateLimiter::new(self.per_second, BURST, now).filled();
        let limiter = self.by_principal.entry(principal).or_insert_with(unused);
        limiter.charge(1, now);
        let is_admitted = limiter.wait(now).is_zero();
        if !is_admitted {
            limiter.refund(1, now);
        }
        is_admitted
    }
}

struct NodeTraces {
    recorder: Arc<Recorder>,
    limited: Counter,
    node: Arc<str>,
}

impl TracesPort for NodeTraces {
    fn samples_new_trace(&self) -> bool {
        rand::random_bool(self.recorder.sample_ratio)
    }

    fn admit(&self, principal: Option<NonZeroU64>) -> bool {
        let now = now();
        let is_admitted = lock(&self.recorder.rates).admit(principal, now);
        if !is_admitted {
            self.limited.inc();
        }
        is_admitted
    }

    fn start(&self, name: String, kind: SpanKind, parent: Option<&TraceContext>) -> Span {
        let kind = match kind {
            SpanKind::Server => OtelKind::Server,
            SpanKind::Producer => OtelKind::Producer,
            SpanKind::Consumer => OtelKind::Consumer,
            SpanKind::Internal => OtelKind::Internal,
        };
        let within = parent
            .map_or_else(Context::new, |parent| Context::new().with_remote_span_context(to_sdk(parent)));
        let sdk =
            SpanBuilder::from_name(name).with_kind(kind).start_with_context(&self.recorder.sdk, &within);
        let context = TraceContext {
            trace_id: sdk.span_context().trace_id().to_bytes(),
            span_id: sdk.span_context().span_id().to_bytes(),
            is_sampled: true,
            state: parent.map(|parent| parent.state.clone()).unwrap_or_default(),
        };
        let attributes = BTreeMap::from([("node", Value::from(self.node.clone()))]);
        Arc::new(RecordedSpan { context, open: Mutex::new(Some(OpenSpan { sdk, attributes, error: None })) })
    }
}

#[derive(Debug)]
struct RecordedSpan {
    context: TraceContext,
    /// `None` once the span has ended.
    open: Mutex<Option<OpenSpan>>,
}

/// The SDK gets the attributes and the error only at the end, because it does not replace earlier ones.
#[derive(Debug)]
struct OpenSpan {
    sdk: SdkSpan,
    attributes: BTreeMap<&'static str, Value>,
    error: Option<String>,
}

impl RecordedSpan {
    fn change(&self, change: impl FnOnce(&mut OpenSpan)) {
        if let Some(open) = lock(&self.open).as_mut() {
            change(open);
        }
    }
}

impl SpanPort for RecordedSpan {
    fn context(&self) -> &TraceContext {
        &self.context
    }

    fn attribute(&self, name: &'static str, value: String) {
        self.change(|open| _ = open.attributes.insert(name, value.into()));
    }

    fn number(&self, name: &'static str, value: i64) {
        self.change(|open| _ = open.attributes.insert(name, value.into()));
    }

    fn event(&self, name: &'static str) {
        self.change(|open| open.sdk.add_event(name, Vec::new()));
    }

    fn link(&self, to: &TraceContext) {
        self.change(|open| open.sdk.add_link(to_sdk(to), Vec::new()));
    }

    fn set_error(&self, description: String) {
        self.change(|open| open.error = Some(description));
    }

    fn end(&self) {
        let Some(OpenSpan { mut sdk, attributes, error }) = lock(&self.open).take() else { return };
        sdk.set_attributes(attributes.into_iter().map(|(name, value)| KeyValue::new(name, value)));
        if let Some(description) = error {
            sdk.set_status(Status::error(description));
        }
        sdk.end();
    }
}

impl Drop for RecordedSpan {
    fn drop(&mut self) {
        self.end();
    }
}

fn to_sdk(context: &TraceContext) -> SpanContext {
    SpanContext::new(
        TraceId::from_bytes(context.trace_id),
        SpanId::from_bytes(context.span_id),
        TraceFlags::default().with_sampled(context.is_sampled),
        true,
        context.state.parse().unwrap_or_default(),
    )
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.locked()
}

#[cfg(test)]
mod tests;
