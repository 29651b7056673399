"""The cluster and the payloads of the soak test, and of the benchmarks in bench/."""

import argparse
import contextlib
import json
import random
import shutil
import signal
import sys
import time
from pathlib import Path

from harness.client import MIB, wait_until
from harness.cluster import ROOT, Processes

MB = 1e6
# Seconds to wait for a step that normally takes a few seconds or minutes. The machine may be busy.
PATIENCE = 900
RANDOM = random.Random(0).randbytes(8 * MIB)


def disk_bound(live_bytes):
    """The disk usage in bytes that a store may have."""
    return 1.15 * live_bytes + 256 * MIB


def payload(seed, number, size):
    """`size` bytes that do not compress. They begin with `number`, and the rest depends on `seed` and `number`."""
    start = (seed * 1_000_003 + number * 4099) % (len(RANDOM) - size)
    return number.to_bytes(8, "big") + RANDOM[start : start + size - 8]


def log(text):
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr)


class Stores(Processes):
    """A cluster whose stores are measured."""

    def stop(self, name):
        self.signal(name, signal.SIGTERM)
        assert self.processes[name].wait(PATIENCE) == 0, self.log(name)[-2000:]

    def timed_start(self, name):
        """Starts a process, and returns the seconds until it is ready."""
        began = time.monotonic()
        self.start(name)
        wait_until(lambda: self.exit_code(name) is not None or self.is_healthy(name), PATIENCE)
        assert self.exit_code(name) is None, self.log(name)[-2000:]
        return time.monotonic() - began

    def is_complete(self, name):
        """Whether a store is ready, and `trunkline status` shows that it lacks no index and no record."""
        assert self.exit_code(name) is None, self.log(name)[-2000:]
        lines = map(json.loads, self.cli("status", "--json", check=False).stdout.splitlines())
        store = next((line.get("store") for line in lines if line["kind"] == "node" and line["name"] == name), None)
        return bool(store) and store["indexesMissing"] == store["recordsMissing"] == "0" and self.is_healthy(name)

    def wait_complete(self, name):
        # `trunkline status` is too expensive to run at the pace of `wait_until`.
        wait_until(lambda: self.is_complete(name) or time.sleep(1), PATIENCE)


def argument_parser(description, name):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--output", type=Path, default=ROOT / "target" / name, help="where each run creates its directory")
    return parser


@contextlib.contextmanager
def new_cluster(kind, output):
    """Yields a cluster in a new directory below `output`. Its logs are kept, and its data is deleted."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    directory = output.resolve() / time.strftime("%Y%m%d-%H%M%S")
    directory.mkdir(parents=True)
    log(f"Logs and results: {directory}")
    try:
        with kind(directory) as cluster:
            yield cluster
            cluster.assert_no_panic()
    finally:
        for child in filter(Path.is_dir, directory.iterdir()):
            shutil.rmtree(child)


def run_benchmark(description, kind, measure):
    """Runs a script of bench/runner/python. `measure` gets a cluster and the scale of its data, where 1 is the full size. It
    returns the values of each variant by name, which are printed for the benchmark runner."""
    parser = argument_parser(description, "bench")
    parser.add_argument("--scale", type=int, default=100, help="the amount of data, in percent")
    arguments = parser.parse_args()
    with new_cluster(kind, arguments.output) as cluster:
        variants = measure(cluster, arguments.scale / 100)
    print(json.dumps(list(variants.items())))
