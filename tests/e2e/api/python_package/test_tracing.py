"""The spans of the Python package, and the trace context in its messages."""

import pytest
import trunkline
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


@pytest.fixture
def spans(monkeypatch):
    """Returns the last span of each operation. The global provider stays unset, because it cannot be reset."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr("trunkline._tracing._TRACER", provider.get_tracer("trunkline"))
    monkeypatch.setattr("trunkline._tracing.is_enabled", lambda: True)
    return lambda: {span.attributes["messaging.operation.name"]: span for span in exporter.get_finished_spans()}


def test_deliveries_link_to_their_push(package, topic, spans):
    package.subscribe(topic, "c")
    package.push(topic, b"x", ack_level="ordered")
    package.pop(topic, "c").release()
    popped = spans()["receive"]
    package.read(topic)
    with package.consume(topic, "c") as messages, pytest.raises(KeyError), next(messages) as message:
        raise KeyError
    push, process = spans()["send"], spans()["process"]
    assert (push.name, push.kind.name, push.attributes["messaging.message.id"]) == (f"send {topic}", "PRODUCER", "1")
    assert message.attributes["traceparent"].startswith(f"00-{push.context.trace_id:032x}-{push.context.span_id:016x}-")
    assert popped is not spans()["receive"]
    for span in (popped, spans()["receive"], spans()["read"], process):
        assert [link.context.span_id for link in span.links] == [push.context.span_id]
    assert (process.parent.span_id, process.status.status_code.name) == (push.context.span_id, "ERROR")
    assert (process.attributes["messaging.consumer.group.name"], process.attributes["error.type"]) == ("c", "KeyError")


def test_context_replaces_no_attribute_and_exceeds_no_limit(package, nyc, topic, spans):
    sent = [{"traceparent": "own"}, {str(n): "" for n in range(64)}, {"a": "x" * 16_380}]
    package.push_batch(topic, [trunkline.NewMessage(b"", attributes=attributes) for attributes in sent])
    assert [dict(received.message.attributes) for received in nyc.read(3)] == sent
    assert spans()["send"].attributes["messaging.batch.message_count"] == 3


def test_failed_push_has_an_error_status(package, topic, spans):
    with pytest.raises(trunkline.NotStoredError):
        package.push(topic, b"", require_topic=True)
    assert (spans()["send"].status.status_code.name, spans()["send"].attributes["error.type"]) == ("ERROR", "NOT_FOUND")


def test_messages_have_no_context_without_a_tracer(package, nyc, topic):
    package.push(topic, b"")
    assert not nyc.read(1)[0].message.attributes
