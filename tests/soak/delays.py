"""Measures the lateness of delayed messages, and the cost of a million waiting ones. See docs/benchmarks/storage.md."""

import contextlib
import random
import statistics
import threading
import time

from client import MIB, seconds, wait_until
from harness import PATIENCE, Stores, argument_parser, log, new_cluster, payload, report, table
from trunkline.v1.message_pb2 import ACK_LEVEL_LOCAL, ACK_LEVEL_ORDERED

STORE, VOTER = "nyc-store1", "nyc-id"
SIZE, BATCH = 100, 1000
# The seconds for which other traffic is measured in each phase, and the longest delay in it.
PHASE, DELAY_MAX = 30, 5
# The backlog is due after the time that pushing it takes at this many messages per second, plus three phases.
PUSH_RATE_MIN = 5000


def percentiles(samples):
    cuts = statistics.quantiles(samples, n=100)
    return f"{cuts[49] * 1000:.0f} / {cuts[98] * 1000:.0f} ms"


class OtherTraffic:
    """Pushes ordinary and delayed messages to a topic in one datacenter, and reads them in another."""

    def __init__(self, cluster, topic):
        self.writer, self.reader = cluster.client("nyc", topic), cluster.client("sea", topic)
        self.latencies, self.lateness, self.sent, self.is_stopped = [], [], 0, False
        wait_until(self.writer.CreateTopic)

    def push(self):
        while not self.is_stopped:
            began = time.monotonic()
            self.writer.push(b"now", {"payload": b"later", "delay": seconds(random.uniform(0, DELAY_MAX))}, level=ACK_LEVEL_ORDERED)
            self.latencies.append(time.monotonic() - began)
            self.sent += 2
            time.sleep(0.02)

    def read(self, pusher):
        count = 0
        while pusher.is_alive() or count < self.sent:
            page = wait_until(lambda: self.reader.Read(from_=count + 1, wait=seconds(1))).messages
            now, count = time.time(), count + len(page)
            self.lateness += [now - one.due_time.ToMilliseconds() / 1000 for one in page if one.HasField("due_time")]


@contextlib.contextmanager
def measured(cluster, rows, phase):
    """Runs other traffic during the block, and adds a row with its results."""
    log(phase)
    traffic = OtherTraffic(cluster, f"other-{len(rows)}")
    pusher = threading.Thread(target=traffic.push, daemon=True)
    reader = threading.Thread(target=traffic.read, args=[pusher], daemon=True)
    pusher.start()
    reader.start()
    yield
    traffic.is_stopped = True
    reader.join(PATIENCE)
    assert min(traffic.lateness) >= 0, "a message was early"
    memory = [f"{cluster.peak_memory(name) / MIB:.0f} MiB" for name in (STORE, VOTER)]
    rows.append([phase, percentiles(traffic.latencies), percentiles(traffic.lateness), *memory])


def run(cluster, count):
    # A small cache keeps the recent messages out of the memory that is measured.
    client, rows = cluster.launch(settings='[message-store]\nrecord-cache-bytes = "16MiB"\n').client("nyc", "backlog"), []
    with measured(cluster, rows, "no backlog"):
        time.sleep(PHASE)
    due = time.time() + count / PUSH_RATE_MIN + 3 * PHASE
    for first in range(0, count, BATCH):
        batch = [{"payload": payload(0, n, SIZE), "deliver_at": seconds(due)} for n in range(first, min(first + BATCH, count))]
        client.push(*batch, level=ACK_LEVEL_LOCAL, batch=BATCH)
    wait_until(lambda: client.GetTopic().stats.delayed_messages == count, PATIENCE)
    with measured(cluster, rows, f"{count:,} messages wait"):
        time.sleep(PHASE)
    assert time.time() < due, "pushing the backlog took too long"
    time.sleep(due - time.time())
    with measured(cluster, rows, "all of them are due"):
        wait_until(lambda: client.GetTopic().watermark >= count or time.sleep(0.5), PATIENCE)
        took = time.time() - due
        time.sleep(1)
    assert client.GetTopic().watermark == count
    header = ["phase", "other pushes, p50 / p99", "their lateness, p50 / p99", "peak memory of a store", "of a voter"]
    return [table(header, rows), f"Releasing the backlog took {took:.1f} s, which is {count / took:,.0f} messages per second."]


def main():
    parser = argument_parser(__doc__, "bench-delays")
    parser.add_argument("--messages", type=int, default=1_000_000, help="the number of waiting messages")
    arguments = parser.parse_args()
    with new_cluster(Stores, arguments.output) as cluster:
        report(cluster, "make bench-delays", run(cluster, arguments.messages), save=False)


if __name__ == "__main__":
    main()
