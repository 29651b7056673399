"""Spans that follow OpenTelemetry's messaging conventions. Without the package opentelemetry-api, it does nothing.

See https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/. A message carries the context of its push in
the attributes `traceparent` and `tracestate` (https://www.w3.org/TR/trace-context/). Google's libraries put
`googclient_` before these names.
"""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from ._errors import TrunklineError
from ._partitions import id_text

try:
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _IS_INSTALLED = False
else:
    # Versions before 1.23 cannot add links.
    _IS_INSTALLED = hasattr(trace.Span, "add_link")
    _TRACER, _W3C = trace.get_tracer("trunkline"), TraceContextTextMapPropagator()

# The type and the span kind of each operation. The servers use the same names.
_OPERATIONS = {
    "send": ("send", "PRODUCER"),
    "receive": ("receive", "CLIENT"),
    "read": ("receive", "CLIENT"),
    "process": ("process", "CONSUMER"),
}
# OpenTelemetry's default limit on the links of a span.
_LINKS_MAX = 128


def is_enabled() -> bool:
    """Returns whether the application has set up tracing. Even a span that is not recorded is slow."""
    return _IS_INSTALLED and not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


def current_context() -> dict[str, str]:
    """Returns `traceparent` and `tracestate` for the current span, or nothing if there is none."""
    carrier: dict[str, str] = {}
    if _IS_INSTALLED:
        _W3C.inject(carrier)
    return carrier


def context_of(attributes: Mapping[str, str]) -> dict[str, str]:
    """Returns the `traceparent` and `tracestate` that a message carries, or nothing."""
    prefix = "" if "traceparent" in attributes else "googclient_"
    return {name: attributes[prefix + name] for name in ("traceparent", "tracestate") if prefix + name in attributes}


class Span:
    """Adds to the span of an operation, if it is recorded."""

    def __init__(self, span: Any = None) -> None:
        self._span = span if span and span.is_recording() else None

    def set_message_id(self, partition: int, message_id: int | None) -> None:
        if self._span and message_id:
            self._span.set_attribute("messaging.message.id", id_text(partition, message_id))

    def set_message_count(self, count: int) -> None:
        if self._span:
            self._span.set_attribute("messaging.batch.message_count", count)

    def link(self, *pushes: Mapping[str, str]) -> None:
        """Links to the pushes of the messages that have these attributes."""
        if self._span:
            for attributes in pushes[:_LINKS_MAX]:
                push = trace.get_current_span(_W3C.extract(context_of(attributes), Context())).get_span_context()
                if push.is_valid:
                    self._span.add_link(push)


_NOT_RECORDED = contextlib.nullcontext(Span())


def span(
    operation: str, topic: str, consumer: str = "", push: Mapping[str, str] | None = None
) -> contextlib.AbstractContextManager[Span]:
    """Runs a block in a new span. With the attributes `push` and no current span, it continues that push's trace."""
    return _start_span(operation, topic, consumer, push) if is_enabled() else _NOT_RECORDED


@contextlib.contextmanager
def _start_span(operation: str, topic: str, consumer: str, push: Mapping[str, str] | None) -> Iterator[Span]:
    kind, span_kind = _OPERATIONS[operation]
    attributes = {
        "messaging.system": "trunkline",
        "messaging.operation.name": operation,
        "messaging.operation.type": kind,
        "messaging.destination.name": topic,
    }
    if consumer:
        attributes["messaging.consumer.group.name"] = attributes["messaging.destination.subscription.name"] = consumer
    parent = None
    if push and not trace.get_current_span().get_span_context().is_valid:
        parent = _W3C.extract(context_of(push))
    with _TRACER.start_as_current_span(
        f"{operation} {topic}", parent, trace.SpanKind[span_kind], attributes
    ) as started:
        added = Span(started)
        added.link(push or {})
        try:
            yield added
        except Exception as error:
            cause = (error.reason or error.code.name) if isinstance(error, TrunklineError) else type(error).__name__
            started.set_attribute("error.type", cause)
            raise
