# mypy: disable-error-code="import-not-found"
"""Measures each interface against the native path, and prints a table."""

import argparse
import contextlib
import itertools
import signal
import sys
import tempfile
from pathlib import Path

from harness.cluster import BINARY, Dev
from harness.measurement import log
from interfaces import rows, table
from interfaces.load import Load
from interfaces.rows import Row


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench/interfaces/run", description=__doc__)
    parser.add_argument("--rows", default="", metavar="REGEX", help="measure only the rows that match, such as 1kB/push/HTTP or export")
    parser.add_argument("--baseline", type=Path, metavar="FILE", help="also measure this binary, row by row, and print the ratios")
    parser.add_argument("--runs", type=int, default=1, metavar="N", help="print the medians of this many runs (default: 1)")
    parser.add_argument("--seconds", type=float, default=1.5, help="the duration of each load (default: 1.5)")
    parser.add_argument("--rust-client", type=Path, metavar="FILE", help="trunkline-bench-client; the rows of the Rust client need it")
    parser.add_argument("--data", type=Path, default="/var/tmp", metavar="DIR", help="a directory on a disk (default: /var/tmp)")
    return parser.parse_args()


def measure_shape(selected: list[Row], systems: list[tuple[str, table.Results]], arguments: argparse.Namespace) -> None:
    """Measures rows of one shape, on a new cluster of each binary. The binaries take turns in going first."""
    shape = selected[0].shape
    with contextlib.ExitStack() as stack:
        clusters = []
        for binary, results in systems:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="trunkline-", dir=arguments.data))
            cluster = stack.enter_context(Dev(Path(directory)))
            cluster.binary = binary
            clusters.append((cluster, rows.prepare(cluster, shape), results))
        for row in selected:
            log(str(row))
            for cluster, idle_cores, results in clusters:
                load = Load(cluster, shape, arguments.seconds, idle_cores, arguments.rust_client)
                results.setdefault(row, []).append(rows.measure(row, load))
                cluster.assert_no_panic()
            clusters.reverse()


def main() -> None:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    selected = [row for row in rows.select(arguments.rows) if arguments.rust_client or row.interface != "Rust"]
    if not selected:
        sys.exit(f"no row matches {arguments.rows!r}; the rows are:\n" + "\n".join(map(str, rows.select(""))))
    results: table.Results = {}
    baseline: table.Results = {}
    systems = [(BINARY, results), *([(str(arguments.baseline.resolve()), baseline)] if arguments.baseline else [])]
    for _ in range(arguments.runs):
        for _, group in itertools.groupby(selected, lambda row: row.shape):
            measure_shape(list(group), systems, arguments)
        systems.reverse()
    print(table.markdown(results, baseline))


main()
