# mypy: disable-error-code="import-not-found"
"""Lists the rows of the table, and measures them."""

import asyncio
import os
import re
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from harness.client import wait_until
from interfaces import programs, protocols
from interfaces.load import BACKLOG, Load, Sample, Shape

Driver = Callable[[Load], Coroutine[Any, Any, None]]

NATIVE = "gRPC"


def launch(cluster: Any, shape: Shape) -> None:
    # The loads wait for their responses, and do not retry. They must therefore be slowed down, and not rejected.
    cluster.launch("none", "--queue-delay=10s", *(["--secure"] if shape.is_secure else []))


async def replay(load: Load) -> None:
    """Consumes from a restarted cluster, whose files are not in the page cache."""
    load.cluster.kill("dev")
    os.sync()
    for path in filter(Path.is_file, (load.cluster.directory / "data").rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    launch(load.cluster, load.shape)
    wait_until(lambda: load.cluster.client(topic=BACKLOG).Read(from_=load.shape.backlog).messages)
    await protocols.consume_grpc(load)


# In the order of measurement. Writing evicts the backlog from the caches, so it comes after reading.
DRIVERS: dict[tuple[str, str], Driver] = {
    ("consume", NATIVE): protocols.consume_grpc,
    ("consume", "HTTP"): protocols.consume_http,
    ("consume", "Kafka"): protocols.consume_kafka,
    ("consume", "Google"): protocols.consume_google,
    ("consume", "Rust"): programs.consume_rust,
    ("consume", "Python"): programs.consume_python,
    ("consume", "CLI"): programs.consume_cli,
    ("consume", "backup"): programs.backup,
    ("consume", "export"): programs.export,
    ("push", "restore"): programs.restore,
    ("push", "import"): programs.import_,
    ("push", NATIVE): protocols.push_grpc,
    ("push", "HTTP"): protocols.push_http,
    ("push", "Kafka"): protocols.push_kafka,
    ("push", "Google"): protocols.push_google,
    ("push", "Rust"): programs.push_rust,
    ("push", "Python"): programs.push_python,
    ("push", "CLI"): programs.push_cli,
    ("consume", "replay"): replay,
}

# Each shape has the rows whose "OPERATION/INTERFACE" matches its pattern.
SHAPES = {
    Shape("1kB", 1000, backlog=100_000, messages_per_call=100, calls_in_flight=16): ".",
    Shape("200kB", 200_000, backlog=500, messages_per_call=4, calls_in_flight=16): ".",
    Shape("headers", 100, backlog=50_000, messages_per_call=100, calls_in_flight=16, header_count=32): ".",
    Shape("single", 1000, backlog=100, messages_per_call=1, calls_in_flight=16): "push/(gRPC|HTTP|Kafka|Google|Python)",
    Shape("TLS", 1000, backlog=100_000, messages_per_call=100, calls_in_flight=16, is_secure=True): "gRPC|HTTP|Kafka|Google|Rust",
    Shape("connections", 1000, backlog=100_000, messages_per_call=1, calls_in_flight=1000, connections=1000): "gRPC|HTTP|Google",
}


@dataclass(frozen=True)
class Row:
    shape: Shape
    operation: str
    interface: str

    def __str__(self) -> str:
        return f"{self.shape.name}/{self.operation}/{self.interface}"

    def native(self) -> "Row":
        """Returns the row with which this one is compared."""
        return Row(self.shape, self.operation, NATIVE)


def select(pattern: str) -> list[Row]:
    """Returns the rows whose names match `pattern`, and their native rows, in the order of measurement."""
    rows = [Row(shape, *key) for shape, own in SHAPES.items() for key in DRIVERS if re.search(own, "/".join(key))]
    matching = [row for row in rows if re.search(pattern, str(row))]
    return [row for row in rows if any(row in (one, one.native()) for one in matching)]


def prepare(cluster: Any, shape: Shape) -> float:
    """Starts a cluster and pushes its backlog. Returns the cores that it uses while it is idle."""
    launch(cluster, shape)
    client, per_call = cluster.client(topic=BACKLOG), min(shape.backlog, 100, 1_000_000 // shape.payload_bytes)
    messages = shape.messages(per_call)
    client.push(*messages)
    push, request = client.method("Push")[0], client.request("Push", messages=messages)
    with ThreadPoolExecutor(16) as pool:
        for response in pool.map(push, [request] * (shape.backlog // per_call - 1)):
            assert not any(result.HasField("error") for result in response.results)
    client.read(1, first=shape.backlog)
    time.sleep(0.5)
    before = cluster.cpu_seconds("dev")
    time.sleep(1)
    return float(cluster.cpu_seconds("dev") - before)


def measure(row: Row, load: Load) -> Sample:
    """Repeats a driver that reaches the end of the backlog early, so that every row has at least half of the duration."""
    driver = DRIVERS[row.operation, row.interface]
    if row.interface == NATIVE:
        # A warm-up. The native row comes first, and would otherwise pay for the first use of the memory.
        asyncio.run(driver(replace(load, sample=Sample())))
    while load.sample.seconds < load.duration / 2:
        asyncio.run(driver(load))
    return load.sample
