"""Measures the reads of archived messages, what a store keeps about them, and their effect on the required load.

The location is a SeaweedFS server behind a proxy that adds 50 ms to each request.
"""

# The harness is test code, which the type checker does not read.
# mypy: disable-error-code="import-not-found", allow-subclassing-any

import contextlib
import json
import os
import random
import statistics
import subprocess
import threading
import time
from collections import ChainMap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Self

from harness.archive import SHORT_LOCAL_RETENTION, archive_flags, archive_status, wait_archived
from harness.client import MIB, TIMEOUT, ApiError, Client, wait_until
from harness.cluster import Dev, file_sizes
from harness.measurement import MB, PATIENCE, Stores, log, payload, run_benchmark
from harness.object_store import Seaweed, SlowProxy, location_url, new_prefix, write_credentials
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED

STORE = "nyc-store1"
# The messages of each replayed partition, their size, and the messages in one push.
FULL_COUNT, SIZE, BATCH = 200_000, 5000, 100
ROUNDS, COLD_READS = 3, 10
PRODUCER = b"archive-producer"
# The last messages of a topic are archived too, and no replay comes from the cache of recent records.
FLAGS = [*archive_flags({"object-bytes-min": "1B"}), "--set=message-store.record-cache-bytes=16MiB"]
REQUIRED_LOAD = "--rate 723 --size 5kB --vary-size --topics 5000 --polling 10"
LOAD_SECONDS = 110


class OneStore(Stores):
    ROLES = {kind: role for kind, role in Stores.ROLES.items() if kind != "store2"}

    def launch(self, location: str, credentials: Path, *flags: str) -> Self:
        command = [self.binary, "certs", "init", "--cluster", "test", "--dir", self.directory / "keys"]
        subprocess.run(command, capture_output=True, check=True)
        settings = f'[archive]\nkey-file = "{self.directory}/keys/message-store/archive.key"\ncredentials-file = "{credentials}"\n'
        self.store_flags = [*FLAGS, *flags]
        super().launch(["nyc"], settings)
        self.cli("archive", "set", location)
        return self

    def start(self, *names: str, env: dict[str, str] | None = None) -> None:
        self.flags[STORE] = self.store_flags
        super().start(*names, env=env)

    def clear_caches(self) -> None:
        self.stop(STORE)
        os.sync()
        for path in file_sizes(self.data(STORE)):
            with open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self.timed_start(STORE)
        self.wait_complete(STORE)


def fill(client: Client, count: int, size: int = SIZE, batch: int = BATCH) -> Client:
    """Pushes `count` messages to a topic that stays local until `archive` is called."""
    wait_until(lambda: client.CreateTopic(options={"keep_local": True}))

    def push(first: int) -> bool:
        numbers = range(first, min(first + batch, count))
        messages = [{"payload": payload(0, number, size), "producer_id": PRODUCER, "producer_sequence": number + 1} for number in numbers]
        # The pushes are as fast as possible, so the cluster rejects some.
        with contextlib.suppress(ApiError):
            return not any(result.HasField("error") for result in client.Push(messages=messages, ack_level=ACK_LEVEL_ORDERED).results)
        return False

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda first: wait_until(partial(push, first), PATIENCE), range(0, count, batch)))
    return client


def start_archiving(client: Client) -> None:
    client.update_topic(keep_local=False, **SHORT_LOCAL_RETENTION)


def archive(client: Client, count: int) -> Client:
    start_archiving(client)
    wait_archived(client, count, PATIENCE)
    return client


def replay(client: Client, count: int) -> float:
    """Reads the messages in order, and returns the seconds that it took."""
    began, next_id = time.monotonic(), 1
    while next_id <= count:
        next_id = wait_until(partial(client.Read, from_=next_id, max_messages=1000), PATIENCE).next
    return time.monotonic() - began


def measure_reads(cluster: OneStore, proxy: SlowProxy, count: int) -> dict[str, float]:
    local, archived = (fill(cluster.client(topic=topic), count) for topic in ("local", "archived"))
    archive(archived, count)
    rates: dict[Client, list[float]] = {local: [], archived: []}
    fetched, latencies = [], []
    for _ in range(ROUNDS):
        for client in rates:
            cluster.clear_caches()
            wait_until(client.GetTopic)
            before = proxy.response_bytes
            rates[client].append(count * SIZE / MB / replay(client, count))
        fetched.append((proxy.response_bytes - before) / (count * SIZE))
    for first in random.Random(0).sample(range(1, count + 1), COLD_READS):
        cluster.clear_caches()
        wait_until(archived.GetTopic)
        began = time.monotonic()
        archived.read(1, first)
        latencies.append(1000 * (time.monotonic() - began))
    from_disk, from_objects = map(statistics.median, rates.values())
    return {
        "replay from disk, MB/s": from_disk,
        "replay from objects, MB/s": from_objects,
        "replay from objects, relative to the disk": from_objects / from_disk,
        "bytes fetched by a replay, per payload byte": max(fetched),
        "first message of a cold read, p50, ms": statistics.median(latencies),
        "first message of a cold read, maximum, ms": max(latencies),
    }


def table_sizes(cluster: OneStore) -> dict[Path, int]:
    return {path: size for path, size in file_sizes(cluster.data(STORE)).items() if path.suffix == ".sst"}


def await_compaction(cluster: OneStore) -> None:
    """Waits until RocksDB has compacted its largest file, and has thus dropped the rows of archived messages.

    It does that after a fixed number of flushes, each of which a push and a restart cause here."""
    # Packs the journal at once, and not after five minutes.
    cluster.store_flags.append("--set=message-store.journal-bytes=1KiB")
    tables, client = table_sizes(cluster), cluster.client(topic="light")
    largest, deadline = max(tables, key=tables.__getitem__), time.monotonic() + 4 * TIMEOUT
    client.CreateTopic(options={"keep_local": True})
    while largest.exists():
        assert time.monotonic() < deadline, "RocksDB does not compact"
        client.push(b"flushed")
        cluster.clear_caches()


def footprint(cluster: OneStore, count: int, size: int) -> tuple[int, int, int]:
    """Archives messages, and returns the number of objects, and the store's memory and index after a restart."""
    archive(fill(cluster.client(), count, size, batch=10), count)
    wait_until(lambda: cluster.metric(STORE, "storage_live_bytes") < MIB, PATIENCE)
    await_compaction(cluster)
    cluster.clear_caches()
    return int(archive_status(cluster)["objects"]), cluster.peak_memory(STORE), sum(table_sizes(cluster).values())


def store_total(cluster: Dev, counter: str) -> float:
    samples = ChainMap(*map(cluster.metrics, cluster.admins.values()))
    return float(sum(value for name, value in samples.items() if name.startswith(f"trunkline_message_store_{counter}_total")))


@contextlib.contextmanager
def required_load(cluster: Dev) -> Iterator[dict[str, Any]]:
    """Enters the block when the load has created its topics and pushes. Yields its report, which is filled at the end."""
    report: dict[str, Any] = {}
    before = store_total(cluster, "records_appended")
    command = [cluster.binary, "bench", *REQUIRED_LOAD.split(), f"--duration={LOAD_SECONDS}s", "--json"]
    with subprocess.Popen(command, env=cluster.cli_env(), stdout=subprocess.PIPE) as load:
        while store_total(cluster, "records_appended") == before and load.poll() is None:
            time.sleep(1)
        yield report
        report |= json.loads(load.communicate(timeout=PATIENCE)[0])


def measure_interference(cluster: Dev, count: int) -> dict[str, float]:
    """Applies the required load alone, and then while one partition is archived and another one is replayed."""
    replayed, old = archive(fill(cluster.client(topic="replayed"), count), count), fill(cluster.client(topic="old"), count)
    with required_load(cluster) as alone:
        pass
    ended = threading.Event()

    def replay_until_the_end() -> None:
        while not ended.is_set():
            replay(replayed, count)

    counters = {"archived": "archive_uploaded_bytes", "replayed": "archive_read_bytes"}
    before = {name: store_total(cluster, counter) for name, counter in counters.items()}
    with ThreadPoolExecutor() as pool, required_load(cluster) as contended:
        replaying = pool.submit(replay_until_the_end)
        try:
            start_archiving(old)
            time.sleep(LOAD_SECONDS)
            moved = {name: store_total(cluster, counter) - before[name] for name, counter in counters.items()}
        finally:
            ended.set()
    replaying.result()
    ratios = {f"{call} p99, relative to the load alone": contended[call]["p99Ms"] / alone[call]["p99Ms"] for call in ("push", "pop")}
    return ratios | {f"{name} beside the load, MB/s": size / MB / LOAD_SECONDS for name, size in moved.items()}


def run(seaweed: Seaweed, scale: float) -> dict[str, dict[str, float]]:
    count, credentials = int(FULL_COUNT * scale), seaweed.directory / "s3.toml"
    write_credentials(credentials)

    @contextlib.contextmanager
    def new(kind: type, name: str) -> Iterator[Any]:
        log(f"Starting the cluster for {name}")
        (seaweed.directory / name).mkdir()
        with kind(seaweed.directory / name) as cluster:
            yield cluster
            cluster.assert_no_panic()

    with SlowProxy(seaweed.launch().address) as proxy:
        with new(OneStore, "reads") as cluster:
            values = measure_reads(cluster.launch(location_url(new_prefix(), proxy.address), credentials), proxy, count)
        log(values)
        footprints = []
        for name, factor in ("few", 1), ("many", 10):
            with new(OneStore, name) as cluster:
                cluster.launch(location_url(new_prefix(), proxy.address), credentials, *archive_flags({"object-bytes": "1MiB"}))
                footprints.append(footprint(cluster, count * factor // 10, 2 * SIZE // factor))
        for measure, few, many in zip(("objects", "memory", "index size"), *footprints, strict=True):
            values[f"{measure} at ten times the messages, relative"] = many / few
        log(values)
        with new(Dev, "load") as cluster:
            flags = "--archive", location_url(new_prefix(), proxy.address), "--archive-credentials", credentials, FLAGS[0]
            values |= measure_interference(cluster.launch("real", "--voters-per-datacenter", "3", *flags), count)
    return {"": values}


if __name__ == "__main__":
    run_benchmark(__doc__, Seaweed, run)
