use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as Exporter};

use super::*;
use crate::trace::{MissingParent, current_traceparent, server_span, traces};

/// Serializes the tests, because `tracing` caches per call site and process whether a span is enabled.
static SERIAL: Mutex<()> = Mutex::new(());

fn serialize() -> MutexGuard<'static, ()> {
    SERIAL.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Clone, Debug, Default)]
struct Recorded(Arc<Mutex<Vec<SpanData>>>);

impl Exporter for Recorded {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

/// Runs `work` with logging and tracing on, and returns the exported spans.
fn record(sample_ratio: f64, work: impl FnOnce()) -> Vec<SpanData> {
    let _serial = serialize();
    let recorded = Recorded::default();
    let provider =
        provider_builder(sample_ratio, "trunkline-test").with_simple_exporter(recorded.clone()).build();
    let subscriber = tracing_subscriber::registry()
        .with(log_layer(LogFormat::Text, EnvFilter::new("off"), true))
        .with(trace_layer(&provider, "trunkline-test"));
    tracing::subscriber::with_default(subscriber, work);
    provider.shutdown().unwrap();
    recorded.0.lock().unwrap().clone()
}

#[test]
fn trace_propagates_between_services() {
    let recorded = record(1.0, || {
        let call =
            server_span(None, MissingParent::StartTrace, "push", "nyc-push").in_scope(current_traceparent);
        let call = server_span(call.as_deref(), MissingParent::Ignore, "append", "store");
        assert!(call.in_scope(current_traceparent).is_some());
    });
    let [push, append] = &recorded[..] else { panic!("{recorded:?}") };
    assert_eq!((push.name.as_ref(), append.name.as_ref()), ("push", "append"));
    assert_eq!(push.span_context.trace_id(), append.span_context.trace_id());
    assert_eq!(append.parent_span_id, push.span_context.span_id());
}

#[test]
fn internal_calls_start_no_trace() {
    let recorded = record(1.0, || {
        assert!(server_span(None, MissingParent::Ignore, "knows", "nyc-message-id").is_none());
        assert!(traces("store").child_span(Some(""), "append").is_none());
    });
    assert!(recorded.is_empty(), "{recorded:?}");
}

#[test]
fn stream_span_ends_when_dropped() {
    let recorded = record(1.0, || {
        let call =
            server_span(None, MissingParent::StartTrace, "push", "nyc-push").in_scope(current_traceparent);
        let sender = traces("nyc-push").child_span(call.as_deref(), "append").unwrap();
        let receiver = traces("nyc-store-1").child_span(Some(&sender.traceparent()), "append").unwrap();
        receiver.event("stored");
        sender.attribute("records", "3".to_owned());
    });
    let [push, receiver, sender] = &recorded[..] else { panic!("{recorded:?}") };
    assert_eq!(sender.parent_span_id, push.span_context.span_id());
    assert_eq!(receiver.parent_span_id, sender.span_context.span_id());
    assert!(receiver.end_time <= sender.end_time && receiver.events.events[0].name == "stored");
    let attribute = |span: &SpanData, key: &str| {
        let found = span.attributes.iter().find(|pair| pair.key.as_str() == key);
        found.map(|pair| pair.value.to_string())
    };
    assert_eq!(attribute(receiver, "node").as_deref(), Some("nyc-store-1"));
    assert_eq!(attribute(sender, "records").as_deref(), Some("3"));
}

#[test]
fn unsampled_trace_stays_unsampled() {
    let recorded = record(0.0, || {
        let call = server_span(None, MissingParent::StartTrace, "push", "nyc-push")
            .in_scope(current_traceparent)
            .unwrap();
        assert!(call.ends_with("-00"), "{call}");
        assert!(server_span(Some(&call), MissingParent::StartTrace, "append", "store").is_none());
        assert!(traces("store").child_span(Some(&call), "append").is_none());
    });
    assert!(recorded.is_empty(), "{recorded:?}");
}

#[test]
fn exports_only_trace_spans() {
    let recorded = record(1.0, || {
        tracing::info_span!("a library's own").in_scope(|| tracing::info!("a line"));
    });
    assert!(recorded.is_empty(), "{recorded:?}");
}

#[test]
fn disabled_tracing_creates_no_spans() {
    let _serial = serialize();
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let subscriber =
        tracing_subscriber::registry().with(log_layer(LogFormat::Json, EnvFilter::new("trace"), true));
    tracing::subscriber::with_default(subscriber, || {
        let span = server_span(Some(parent), MissingParent::StartTrace, "push", "nyc-push");
        assert!(span.is_disabled());
        assert!(traces("store").child_span(Some(parent), "append").is_none());
        span.in_scope(|| assert_eq!(current_traceparent(), None));
        tracing::info_span!("of the logs").in_scope(|| assert_eq!(current_traceparent(), None));
    });
}

#[test]
fn audit_records_bypass_the_log_filter() {
    let _serial = serialize();
    for (filter, has_audit) in [("off", true), ("trace", false)] {
        let subscriber = tracing_subscriber::registry().with(log_layer(
            LogFormat::Text,
            EnvFilter::new(filter),
            has_audit,
        ));
        let is_logged = || tracing::enabled!(target: AUDIT_TARGET, tracing::Level::INFO);
        assert_eq!(tracing::subscriber::with_default(subscriber, is_logged), has_audit);
    }
}

#[test]
fn audit_file_has_one_line_per_record_and_follows_rotation() {
    let _serial = serialize();
    let directory = tempfile::tempdir().unwrap();
    let [path, rotated] = ["audit.log", "audit.log.1"].map(|name| directory.path().join(name));
    let subscriber =
        tracing_subscriber::registry().with(audit_layer(Arc::new(AuditFile::open(&path).unwrap())));
    tracing::subscriber::with_default(subscriber, || {
        tracing::warn!("not an audit record");
        trunkline_rpc::Caller::UNRESTRICTED.audit("first", "two\nlines", Ok(()));
        std::fs::rename(&path, &rotated).unwrap();
        trunkline_rpc::Caller::UNRESTRICTED.audit("second", "", Ok(()));
    });
    for (file, action) in [(rotated, r#""action":"first""#), (path, r#""action":"second""#)] {
        let text = std::fs::read_to_string(file).unwrap();
        assert!(text.lines().count() == 1 && text.contains(action), "{text}");
    }
}
