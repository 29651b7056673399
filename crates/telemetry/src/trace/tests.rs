use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use trunkline_api::status;
use trunkline_api::trace::TRACEPARENT;
use trunkline_api::v1::Message;
use trunkline_rpc::spans::Operation;

use super::*;
use crate::setup::provider_builder;

const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const UNSAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
const PUSHED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const PUSHED_UNSAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";

#[derive(Clone, Debug, Default)]
struct Exported(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for Exported {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        lock(&self.0).extend(batch);
        Ok(())
    }
}

/// Returns the spans that `work` records, in the order in which they end.
fn record(options: &Options, work: impl FnOnce(&Traces)) -> Vec<SpanData> {
    let exported = Exported::default();
    let provider = provider_builder("trunkline-test").with_simple_exporter(exported.clone()).build();
    work(&Tracer::new(&provider, options).traces("nyc-pop"));
    provider.shutdown().unwrap();
    lock(&exported.0).clone()
}

fn attribute(span: &SpanData, name: &str) -> Option<String> {
    span.attributes.iter().find(|pair| pair.key.as_str() == name).map(|pair| pair.value.to_string())
}

fn context(traceparent: &str) -> TraceContext {
    TraceContext::parse(traceparent).unwrap()
}

fn span_id(traceparent: &str) -> SpanId {
    SpanId::from_bytes(context(traceparent).span_id)
}

#[test]
fn context_passes_from_a_call_to_other_nodes() {
    let spans = record(&Options::default(), |traces| {
        let parent = context(SAMPLED).with_state(Some("vendor=1"));
        let call = traces.client_call("/a.B/Pop", true, Some(&parent), None).1.unwrap();
        let forwarded = traces.node_call(call.downstream().as_deref(), "/a.B/ForwardPop").unwrap();
        traces.child_span(Some(&forwarded.traceparent()), "read").unwrap().event("found");
    });
    let [read, forwarded, call] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!(
        [call.parent_span_id, forwarded.parent_span_id, read.parent_span_id],
        [span_id(SAMPLED), call.span_context.span_id(), forwarded.span_context.span_id()]
    );
    assert!(spans.iter().all(|span| span.span_context.trace_id().to_bytes() == context(SAMPLED).trace_id));
    assert_eq!(call.span_context.trace_state().header(), "vendor=1");
    assert_eq!(attribute(read, "node").as_deref(), Some("nyc-pop"));
    assert_eq!(read.events.events[0].name, "found");
}

#[test]
fn streams_and_nodes_start_no_work_spans() {
    let spans = record(&Options::default(), |traces| {
        let stream = traces.client_call("/a.B/Consume", false, Some(&context(SAMPLED)), None).1.unwrap();
        assert_eq!(stream.downstream(), None);
        for traceparent in [None, Some(""), Some(UNSAMPLED)] {
            assert!(traces.node_call(traceparent, "/a.B/Ping").is_none());
            assert!(traces.child_span(traceparent, "append").is_none());
        }
    });
    assert_eq!(spans.len(), 1);
}

#[test]
fn message_follows_its_call_or_else_its_own_context() {
    #[derive(Debug, PartialEq)]
    enum Parent {
        Call,
        Push,
        Root,
    }
    // (sample ratio, whether the call is unary, its header, the message's attribute, the parent of the message's span)
    for case @ (trace_sample_ratio, is_unary, header, pushed_in, _) in &[
        (1.0, true, None, Some(PUSHED), Some(Parent::Call)),
        (0.0, true, Some(SAMPLED), Some(PUSHED_UNSAMPLED), Some(Parent::Call)),
        (0.0, false, Some(SAMPLED), None, Some(Parent::Call)),
        (0.0, true, None, Some(PUSHED), Some(Parent::Push)),
        (1.0, true, Some(UNSAMPLED), Some(PUSHED), Some(Parent::Push)),
        (1.0, false, None, Some(PUSHED), Some(Parent::Push)),
        (1.0, false, None, None, Some(Parent::Root)),
        (1.0, false, None, Some(PUSHED_UNSAMPLED), None),
        (1.0, false, Some(UNSAMPLED), None, None),
        (1.0, true, Some(UNSAMPLED), None, None),
        (0.0, false, None, None, None),
        (0.0, true, None, None, None),
    ] {
        let spans =
            record(&Options { trace_sample_ratio: *trace_sample_ratio, ..Options::default() }, |traces| {
                let (call, _span) =
                    traces.client_call("/a.B/C", *is_unary, header.map(context).as_ref(), None);
                let mut message = Message::default();
                message.attributes.extend(pushed_in.map(|value| (TRACEPARENT.to_owned(), value.to_owned())));
                let tracer = traces.messages(&call, None, "orders", "billing").unwrap();
                drop(tracer.start(Operation::Receive, Some(7), Some(&message)));
            });
        let parent = spans.iter().find(|span| span.name == "receive orders").map(|span| {
            let links: Vec<SpanId> = span.links.iter().map(|link| link.span_context.span_id()).collect();
            assert_eq!(links, Vec::from_iter(pushed_in.map(span_id)), "{case:?}");
            match span.parent_span_id {
                id if id == SpanId::INVALID => Parent::Root,
                id if id == span_id(PUSHED) => Parent::Push,
                id => {
                    assert_eq!(id, spans[1].span_context.span_id(), "{case:?}");
                    Parent::Call
                }
            }
        });
        assert_eq!(parent, case.4, "{case:?}");
    }
}

#[test]
fn failed_call_has_an_error_but_no_text_of_the_client() {
    let (invalid, cancelled) = (status::invalid("filter", "has a secret"), status::cancelled());
    // (whether the call is unary, its outcome, `error.type` and the description of the status)
    for (is_unary, outcome, expected) in [
        (true, Some(Ok(())), None),
        (true, Some(Err(&invalid)), Some(("INVALID", "INVALID_ARGUMENT"))),
        (true, None, Some(("CANCELLED", "CANCELLED"))),
        (false, Some(Err(&invalid)), Some(("INVALID", "INVALID_ARGUMENT"))),
        (false, Some(Err(&cancelled)), None),
    ] {
        let spans = record(&Options::default(), |traces| {
            let (call, span) = traces.client_call("/a.B/C", is_unary, None, None);
            call.set_names("orders", "a secret");
            if let Some(outcome) = outcome {
                span.unwrap().set_outcome(outcome);
            }
        });
        let [span] = &spans[..] else { panic!("{spans:?}") };
        assert_eq!(attribute(span, "error.type").as_deref(), expected.map(|(reason, _)| reason));
        assert_eq!(span.status, expected.map_or(Status::Unset, |(_, code)| Status::error(code)));
        assert_eq!(attribute(span, "messaging.destination.name").as_deref(), Some("orders"));
        assert!(!format!("{span:?}").contains("secret"), "{span:?}");
    }
}

#[test]
fn principal_at_its_limit_does_not_affect_others() {
    let (start, [greedy, other]) = (now(), [1, 2].map(NonZeroU64::new));
    let mut rates = SpanRates::new(10, start);
    let mut admitted = |principal: Option<NonZeroU64>, seconds: u64| {
        (0..1_000).filter(|_| rates.admit(principal, start + Duration::from_secs(seconds))).count()
    };
    assert_eq!([admitted(greedy, 0), admitted(other, 0), admitted(None, 0)], [50; 3]);
    assert_eq!([admitted(greedy, 1), admitted(greedy, 60)], [10, 50]);
    assert_eq!(rates.by_principal.len(), 1, "idle principals are forgotten");
}

#[test]
fn disabled_tracer_starts_nothing() {
    let traces = Tracer::default().traces("nyc-pop");
    let (call, span) = traces.client_call("/a.B/C", true, Some(&context(SAMPLED)), None);
    assert!(span.is_none() && traces.messages(&call, None, "orders", "").is_none());
    assert!(traces.child_span(Some(SAMPLED), "append").is_none());
}
