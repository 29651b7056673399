"""Formats the results as Markdown."""

import statistics
from collections.abc import Callable

from interfaces.load import Sample
from interfaces.rows import Row

# The samples of each run, by row.
Results = dict[Row, list[Sample]]

METRICS: dict[str, Callable[[Sample], float]] = {
    "messages per second": lambda sample: sample.messages / sample.seconds,
    "server CPU, µs": lambda sample: 1e6 * sample.server_cpu_seconds / sample.messages,
    "client CPU, µs": lambda sample: 1e6 * sample.client_cpu_seconds / sample.messages,
}


def _number(value: float) -> str:
    return f"{value:,.{0 if value >= 99.95 else 1 if value >= 9.995 else 2}f}"


def markdown(results: Results, baseline: Results) -> str:
    """Returns the medians, each with its ratio to the native row, and to `baseline` unless that is empty."""
    header = ["row"]
    for name in METRICS:
        header += [name, "to gRPC", *(["to baseline"] if baseline else [])]
    lines = [f"| {' | '.join(header)} |", "|---|" + "---:|" * (len(header) - 1)]
    shapes = [row.shape for row in results]
    for row in sorted(results, key=lambda row: (shapes.index(row.shape), row.operation != "push", row != row.native())):
        cells = [f"`{row}`"]
        for metric in METRICS.values():
            compared = [results[row], results[row.native()], *([baseline[row]] if baseline else [])]
            value, *others = (statistics.median(map(metric, samples)) for samples in compared)
            cells += [_number(value), *(_number(value / other) for other in others)]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)
