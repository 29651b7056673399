"""Compresses 100 days of three stores into one run, and checks that their use of resources levels off.

The load is about 3 MB/s to 88 topics that expire, are compacted or are deleted, of which a little over 1 GB is retained. Messages are archived
after three days. The test fails if a store exceeds its disk bound, a series keeps growing, a scrub finds damage, a retained message is missing or changed, a
message expires early, or more than a fifth of the pushes are skipped. An hour needs 5 GB of disk and an otherwise idle
machine, because RocksDB compacts at the lowest CPU priority.
"""

import collections
import contextlib
import itertools
import json
import math
import os
import queue
import random
import re
import statistics
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.archive import archive_status, first_local_id
from harness.client import MIB, ApiError, seconds, wait_until
from harness.cluster import BINARY, DATACENTERS, file_sizes
from harness.measurement import MB, PATIENCE, Stores, argument_parser, log, new_cluster, payload
from matplotlib.figure import Figure
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED

DAYS = 100
# The first store never restarts, so that a memory leak can show. The second restarts often, and the third is away once.
STEADY, RESTARTED, ABSENT = STORES = [f"{datacenter}-store1" for datacenter in DATACENTERS]
RESTART_DAYS, DELETION_DAYS, LOCAL_DAYS, ABSENCE = 3, 3, 3, (55, 70)
# Seconds after its catch-up during which the absent store may still hold the messages that expired meanwhile.
RECLAIM_GRACE = 60
PUSHES_PER_SECOND, BATCH, PRODUCERS = 16, 32, 4
LARGE_BYTES, LARGE_INTERVAL = 3_000_000, 10
# A series has leveled off if its median in LATE is at most GROWTH times its median in EARLY, plus its tolerance.
EARLY, LATE, GROWTH = (35, 55), (80, 100), 1.2
Series = collections.namedtuple("Series", "title unit tolerance")
SERIES = {
    "live": Series("live data on the disks, MB", MB, 32 * MB),
    "disk": Series("disk usage, MB", MB, 32 * MB),
    "location": Series("objects in the location, MB", MB, 32 * MB),
    "memory": Series("resident memory, MB", MB, 32 * MB),
    "files": Series("files", 1, 10),
    "index": Series("index size, MB", MB, 4 * MB),
    "start": Series("start time, s", 1, 1),
}
# Caches and buffers are scaled down with the data, so that they fill and turn over early in the run.
SETTINGS = """
[message-store]
record-cache-bytes = "32MiB"
journal-bytes = "512KiB"
[message-store.archive]
cache-bytes = "16MiB"
object-bytes = "4MiB"
object-bytes-min = "256KiB"
takeover-delay = "{day_ms}ms"
sweep-interval = "{day_ms}ms"
[archive]
key-file = "{key_file}"
[storage]
block-cache = "16MiB"
write-buffers = "16MiB"
write-buffer = "2MiB"
write-ahead-log = "64MiB"
disk-reserve = "1GiB"
[message-id]
event-history-max = {event_history}
"""


def disk_bound(live_bytes):
    """The disk usage that a store may have. If it archives, it rewrites a segment only when 60% of it is garbage."""
    return 2.5 * live_bytes + 256 * MIB


class SingleStores(Stores):
    ROLES = {kind: role for kind, role in Stores.ROLES.items() if kind != "store2"}


class Topic:
    """A topic whose payloads all have one size, and the record of its acknowledged pushes. Changes need `lock`."""

    def __init__(self, name, size, share, age=None, **options):
        self.name, self.size, self.share, self.age = name, size, share, age
        self.options = options | ({"retention_age": seconds(age)} if age else {})
        self.lock = threading.Lock()

    def create(self, client):
        self.seed = wait_until(lambda: client.CreateTopic(topic=self.name, options=self.options), PATIENCE).topic.topic_id
        self.producers = [os.urandom(16) for _ in range(PRODUCERS)]
        # By message ID: the number in the payload, and the time of the first attempt to push it.
        self.acknowledged, self.next_number = {}, 0

    def push(self, choose_client):
        """Pushes one batch or one large payload, and retries until it has its IDs."""
        numbers = range(self.next_number, self.next_number + (1 if self.size > MIB else BATCH))
        self.next_number, began = numbers.stop, time.monotonic()

        def attempt():
            client = choose_client().using(topic=self.name)
            # `push_large` asserts that the push succeeded.
            with contextlib.suppress(ApiError, AssertionError, queue.Empty):
                if self.size > MIB:
                    return [client.push_large(payload(self.seed, numbers[0], self.size))]
                results = client.Push(messages=map(self.message, numbers), ack_level=ACK_LEVEL_ORDERED).results
                if not any(result.HasField("error") for result in results):
                    return [result.message_id for result in results]
            time.sleep(0.5)

        for message_id, number in zip(wait_until(attempt, PATIENCE), numbers):
            self.acknowledged[message_id] = number, began

    def message(self, number):
        # The producers alternate, so that each message needs its own row for deduplication.
        sequence, producer = divmod(number, PRODUCERS)
        content = payload(self.seed, number, self.size)
        return {"payload": content, "producer_id": self.producers[producer], "producer_sequence": sequence + 1}

    def retained(self, client):
        """The IDs that can be read."""
        try:
            topic = wait_until(lambda: client.GetTopic(topic=self.name), PATIENCE)
        except ApiError as error:
            assert error.code == "NOT_FOUND", error
            return range(1, 1)
        return range(topic.earliest, topic.watermark + 1)

    def live_bytes(self, client):
        """The payload bytes that are still on the disks."""
        retained = self.retained(client)
        return max(0, retained.stop - max(retained.start, wait_until(lambda: [first_local_id(client.using(topic=self.name))])[0])) * self.size

    def stop_expiry(self, client):
        options = {"retention_age": seconds(86_400), "retention_bytes": 0, "keep_local": True}
        wait_until(lambda: client.using(topic=self.name).update_topic(**options))

    def verify(self, client, load_ended):
        """Checks that nothing expired early, and reads all retained messages. Returns their number."""
        last = max(self.acknowledged, default=0)
        wait_until(lambda: self.retained(client).stop > last)
        retained, client = self.retained(client), client.using(topic=self.name)
        if self.age and (expired := self.acknowledged.get(retained.start - 1)):
            assert load_ended - expired[1] > self.age - 1, f"{self.name}: message {retained.start - 1} expired early"
        elif not self.age and retained.start > 1:
            assert len(retained) * self.size > 0.9 * self.options.get("retention_bytes", math.inf), f"{self.name} lost messages"
        for first in retained[::500]:
            for message_id, message in enumerate(client.read(min(500, retained.stop - first), first), first):
                content = message.message.payload
                if message.HasField("large"):
                    content = b"".join(part.data for part in client.Fetch(message_id=message_id))
                # Large payloads have no producer ID, so a retry may have stored a copy that was not acknowledged.
                unacknowledged = [int.from_bytes(content[:8], "big")] if self.size > MIB else None
                known = self.acknowledged.get(message_id, unacknowledged)
                is_intact = known and message.message_id == message_id and content == payload(self.seed, known[0], self.size)
                assert is_intact, f"{self.name}: message {message_id} differs from the one that was pushed"
        return len(retained)


class CompactedTopic(Topic):
    """A topic whose first keys are written once, and whose other keys are overwritten and deleted in turn."""

    COLD_KEYS, HOT_KEYS, TOMBSTONE_EVERY = 50, 100, 7

    def __init__(self, name, size, share, day):
        times = {"compaction_lag_max": seconds(2 * day), "tombstone_retention": seconds(4 * day)}
        super().__init__(name, size, share, cleanup_policy="CLEANUP_POLICY_COMPACT", **times)

    def message(self, number):
        message = super().message(number) | {"key": str(number if number < self.COLD_KEYS else self.COLD_KEYS + number % self.HOT_KEYS)}
        return message | ({"payload": b"", "null_payload": True} if number % self.TOMBSTONE_EVERY == 0 else {})

    def values(self):
        """The payload of each key that is not deleted, once all pushes have ended."""
        numbers = range(self.next_number)
        newest = {one["key"]: one["payload"] for one in map(self.message, [*numbers[: self.COLD_KEYS], *numbers[-self.HOT_KEYS :]])}
        return {key: value for key, value in newest.items() if value}

    def live_bytes(self, client):
        return len(self.values()) * self.size

    def stop_expiry(self, client):
        pass

    def verify(self, client, load_ended):
        """Compares the messages and a get of each key with the pushes. Returns the number of messages."""
        wait_until(lambda: self.retained(client).stop > self.next_number)
        client, messages, first = client.using(topic=self.name), [], 1
        while first <= self.next_number:
            page = wait_until(lambda: (page := client.Read(from_=first)).next > first and page)
            assert not page.expired, f"{self.name}: messages have expired"
            messages += page.messages
            first = page.next
        assert len(messages) < self.next_number / 2, f"{self.name} still has {len(messages)} of {self.next_number} messages"
        for one in messages:
            # Each push was retried until it had its IDs, so the IDs follow the numbers.
            sent = self.message(one.message_id - 1)
            assert (one.message.key, one.message.payload) == (sent["key"], sent["payload"]), f"{self.name}: {one.message_id} differs"
        expected, newest = self.values(), {one.message.key: one.message.payload for one in messages}
        assert {key: value for key, value in newest.items() if value} == expected, f"{self.name} has lost or revived a key"
        for key in map(str, range(self.COLD_KEYS + self.HOT_KEYS)):
            found = wait_until(lambda: client.GetKey(key=key.encode())).message.message.payload
            assert found == expected.get(key, b""), f"{self.name}: a get of key {key} returned another value"
        return len(messages)


class Soak:
    def __init__(self, cluster, minutes):
        self.cluster, self.day = cluster, minutes * 60 / DAYS
        # The absent store misses five times the event history, even if a whole push counts as one run.
        event_history = math.ceil(PUSHES_PER_SECOND * self.day * (ABSENCE[1] - ABSENCE[0]) / 5)
        subprocess.run([BINARY, "certs", "init", "--cluster", "test", "--dir", cluster.directory / "keys"], capture_output=True, check=True)
        key_file, day_ms = cluster.directory / "keys/message-store/archive.key", max(1000, int(self.day * 1000))
        cluster.launch(settings=SETTINGS.format(event_history=event_history, key_file=key_file, day_ms=day_ms))
        for store in STORES:
            self.location(store).mkdir()
        cluster.cli("archive", "set", *(f"{datacenter}={self.location(store)}" for datacenter, store in zip(DATACENTERS, STORES)))
        self.clients = dict(zip(STORES, cluster.clients()))
        self.client = self.clients[STEADY]

        ages, sizes = [2, 4, 8, 16], [200, 2000, 5000, 5000, 14_000]
        self.deleted = [Topic(f"deleted-{n}", 5000, 2) for n in range(4)]
        self.large = Topic("large", LARGE_BYTES, 0, 8 * self.day)
        self.topics = [Topic(f"short-{n}", sizes[n % 5], 1, ages[n % 4] * self.day) for n in range(80)]
        self.topics += [Topic("long", 5000, 8, 30 * self.day), *self.deleted, self.large]
        self.topics += [Topic("sized", 5000, 4, retention_bytes=max(MIB, int(1.5 * MB * self.day)))]
        self.topics += [CompactedTopic("compacted", 5000, 2, self.day)]
        for topic in self.topics:
            topic.options["local_retention_age"] = seconds(LOCAL_DAYS * self.day)
            topic.create(self.client)

        # Points of (day, value), by series and store. "excess" is the disk usage above its bound.
        self.points = collections.defaultdict(list)
        self.locks = {store: threading.Lock() for store in STORES}
        self.serving, self.exempt_until = set(STORES), 0
        self.counts, self.notes = collections.Counter(), []
        self.began, self.stopped = time.monotonic(), threading.Event()

    def location(self, store):
        return self.cluster.directory / f"archive-{store.split('-')[0]}"

    def today(self):
        return (time.monotonic() - self.began) / self.day

    def wait_for_day(self, day):
        """Returns false if the run ends first."""
        return not self.stopped.wait(max(0, day - self.today()) * self.day) and max(day, self.today()) < DAYS

    def every(self, days):
        """Yields 0, 1, 2 and so on, at most once per interval, until the run ends."""
        for count in itertools.count():
            if not self.wait_for_day((self.today() // days + 1) * days):
                return
            yield count

    def run(self):
        def guarded(task, *arguments):
            try:
                task(*arguments)
            except BaseException:
                self.stopped.set()
                raise

        pool = ThreadPoolExecutor(len(self.topics) + 5)
        tasks = []

        def submit(*call):
            tasks.append(pool.submit(guarded, *call))

        try:
            for task in (self.sample, self.restart, self.delete_topics, self.be_absent):
                submit(task)
            self.load(submit)
            for task in sorted(tasks, key=lambda task: not task.done()):
                task.result()
        finally:
            self.stopped.set()
            pool.shutdown(wait=False)

    def load(self, submit):
        """Starts pushes on a fixed schedule. A push is skipped if the previous one of its topic has not ended."""

        def push(topic):
            try:
                topic.push(lambda: self.clients[random.choice(list(self.serving))])
            finally:
                topic.lock.release()

        turns = [topic for topic in self.topics for _ in range(topic.share)]
        random.Random(0).shuffle(turns)
        for count in itertools.count():
            if not self.wait_for_day(count / PUSHES_PER_SECOND / self.day):
                return
            topic = turns[count % len(turns)]
            for topic in [topic] if count % (LARGE_INTERVAL * PUSHES_PER_SECOND) else [topic, self.large]:
                if topic.lock.acquire(blocking=False):
                    submit(push, topic)
                    self.counts["pushes"] += 1
                    self.counts["bytes"] += topic.size * (1 if topic is self.large else BATCH)
                else:
                    self.counts["skipped"] += 1

    def delete_topics(self):
        for count in self.every(DELETION_DAYS):
            topic = self.deleted[count % len(self.deleted)]
            with topic.lock:
                wait_until(lambda: self.client.DeleteTopic(topic=topic.name), PATIENCE)
                topic.create(self.client)
            self.counts["deletions"] += 1

    def restart(self):
        for count in self.every(RESTART_DAYS):
            with self.locks[RESTARTED]:
                self.serving.remove(RESTARTED)
                (self.cluster.kill if count % 2 else self.cluster.stop)(RESTARTED)
                self.points["start", RESTARTED].append((self.today(), self.cluster.timed_start(RESTARTED)))
                self.serving.add(RESTARTED)
            self.counts["restarts"] += 1

    def be_absent(self):
        if not self.wait_for_day(ABSENCE[0]):
            return
        datacenter = ABSENT.split("-")[0]
        with self.locks[ABSENT]:
            self.serving.remove(ABSENT)
            self.exempt_until = math.inf
            self.cluster.kill(ABSENT)
            # Otherwise no message would expire during the absence.
            self.cluster.cli("datacenters", "declare-lost", datacenter, "--yes")
            if not self.wait_for_day(ABSENCE[1]):
                return
            began = time.monotonic()
            self.cluster.timed_start(ABSENT)
        self.cluster.cli("datacenters", "declare-recovered", datacenter)
        self.cluster.wait_complete(ABSENT)
        self.serving.add(ABSENT)
        self.exempt_until = time.monotonic() + RECLAIM_GRACE
        assert self.cluster.metric(ABSENT, "message_store_index_copies_total"), "the absence did not exceed the event history"
        self.notes.append(f"After its absence, {ABSENT} caught up in {time.monotonic() - began:.0f} s, under load.")
        log(self.notes[-1])

    def live_bytes(self):
        """The payload bytes of all retained messages that are not archived, calculated without the stores' own figures."""
        return sum(topic.live_bytes(self.client) for topic in self.topics)

    def sample(self):
        for count in self.every(max(0.5, 2 / self.day)):
            live, day, progress = self.live_bytes(), self.today(), []
            for store, lock in self.locks.items():
                # A store that is being stopped or started has no sample.
                if not lock.acquire(blocking=False):
                    continue
                try:
                    values = self.measure(store) | {"live": live}
                finally:
                    lock.release()
                if store != ABSENT or time.monotonic() > self.exempt_until:
                    values["excess"] = values["disk"] - disk_bound(live)
                for series, value in values.items():
                    self.points[series, store].append((day, value))
                progress.append(f"{store} {values['disk'] / MB:.0f} MB on disk, {values['memory'] / MB:.0f} MB resident")
            if count % 4 == 0:
                log(f"day {day:.0f}: {live / MB:.0f} MB live; {'; '.join(progress)}")

    def measure(self, store):
        assert self.cluster.exit_code(store) is None, self.cluster.log(store)[-2000:]
        files = file_sizes(self.cluster.data(store))
        status = Path(f"/proc/{self.cluster.processes[store].pid}/status").read_text()
        return {
            "disk": sum(files.values()),
            "location": sum(file_sizes(self.location(store)).values()),
            "files": len(files),
            "index": sum(size for path, size in files.items() if path.suffix == ".sst"),
            "memory": int(re.search(r"VmRSS:\s*(\d+)", status)[1]) << 10,
        }

    def verify(self):
        """Scrubs the stores, and then reads everything from each store while the other two are stopped."""
        for topic in self.topics:
            topic.stop_expiry(self.client)
        load_ended = time.monotonic()
        for topic, client in itertools.product(self.topics, self.clients.values()):
            wait_until(lambda: topic.retained(client).stop > max(topic.acknowledged, default=0), PATIENCE)
        for store in STORES:
            self.cluster.wait_complete(store)
        self.scrub()
        self.compare_locations()
        for store, client in self.clients.items():
            others = [other for other in STORES if other != store]
            for other in others:
                self.cluster.stop(other)
            count = sum(topic.verify(client, load_ended) for topic in self.topics)
            self.notes.append(f"All {count:,} retained messages were read back intact from {store}.")
            self.cluster.start(*others)
            for other in others:
                self.cluster.wait_complete(other)

    def compare_locations(self):
        """Waits until each location has exactly the objects that the stores list."""

        def is_exact():
            count = int(archive_status(self.cluster)["objects"])
            names = [{path.name for path in self.location(store).glob("*/*/*/*-*")} for store in STORES]
            return count if all(len(own) == count and own == names[0] for own in names) else time.sleep(1)

        self.notes.append(f"Each location has exactly the {wait_until(is_exact, PATIENCE):,} objects that have not expired.")

    def scrub(self):
        def metric(store, name):
            return self.cluster.metric(store, f"message_store_scrub_{name}")

        live, before = self.live_bytes(), {store: metric(store, "verified_bytes_total") for store in STORES}
        command = [BINARY, "scrub", "--rate", "256MiB"]
        done = subprocess.run(command, env=self.cluster.cli_env(), capture_output=True, text=True, timeout=PATIENCE)
        assert done.returncode == 0, f"trunkline scrub failed: {done.stdout}{done.stderr}"
        for store in STORES:
            verified = metric(store, "verified_bytes_total") - before[store]
            assert verified > 0.95 * live, f"the scrub of {store} verified only {verified:.0f} of {live} bytes"
            assert metric(store, "corrupt_total") == metric(store, "index_corrupt") == 0, f"the scrub found damage on {store}"
        self.notes.append("`trunkline scrub` found no damage on any store.")

    def judge(self):
        """Adds the results to the notes, and returns the failed checks."""
        failures = []
        for (key, series), store in itertools.product(SERIES.items(), STORES):
            if store != {"start": RESTARTED, "live": STEADY}.get(key, store):
                continue
            windows = [[value for day, value in self.points[key, store] if first <= day <= last] for first, last in (EARLY, LATE)]
            early, late = (statistics.median(values or [math.nan]) for values in windows)
            is_level = late <= GROWTH * early + series.tolerance
            self.notes.append(f"{series.title} of {store}: {early / series.unit:,.2f} in days {EARLY}, {late / series.unit:,.2f} in days {LATE}.")
            failures += [] if is_level else [f"The series '{series.title}' of {store} did not level off."]
        for store in STORES:
            day, excess = max(self.points["excess", store], key=lambda point: point[1], default=(0, math.nan))
            if excess <= 0:
                self.notes.append(f"The disk usage of {store} stayed at least {-excess / MB:.0f} MB below its bound.")
            else:
                failures.append(f"The disk usage of {store} exceeded its bound by {excess / MB:.0f} MB on day {day:.0f}.")
        if self.counts["skipped"] > self.counts["pushes"] / 4:
            failures.append("More than a fifth of the pushes were skipped, because the cluster did not keep up.")
        return failures

    def plot(self, path):
        figure = Figure(figsize=(10, 11), layout="constrained")
        keys = [key for key in SERIES if key != "live"]
        for key, axes in zip(keys, figure.subplots(len(keys), sharex=True, height_ratios=[2, 1, 1, 1, 1, 1])):
            series = SERIES[key]

            def draw(points, *style, **options):
                axes.plot([day for day, _ in points], [value / series.unit for _, value in points], *style, lw=1, **options)

            for index, store in enumerate(STORES):
                if self.points[key, store]:
                    draw(self.points[key, store], ".-" if key == "start" else "-", color=f"C{index}", label=store)
            axes.axvspan(*ABSENCE, color="black", alpha=0.06, linewidth=0, label=f"{ABSENT} is away")
            if key == "disk":
                live = self.points["live", STEADY]
                draw(live, "k:", label="live data")
                draw([(day, disk_bound(value)) for day, value in live], "r--", label="2.5 × live + 256 MiB")
                axes.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=3, frameon=False)
            axes.set(ylabel=series.title, ylim=(0, None), xlim=(0, DAYS))
            axes.grid(alpha=0.3)
        axes.set_xlabel(f"simulated days of {self.day:g} s")
        figure.savefig(path, metadata={"Date": None})


def main():
    parser = argument_parser(__doc__, "soak")
    parser.add_argument("--minutes", type=float, default=60, help="a shorter run retains less data, so its disk bound is easier to meet")
    arguments = parser.parse_args()
    if arguments.minutes < 1:
        parser.error("--minutes must be at least 1")
    with new_cluster(SingleStores, arguments.output) as cluster:
        soak, failures = Soak(cluster, arguments.minutes), []
        try:
            soak.run()
            soak.verify()
        except Exception as error:
            # The samples up to a failure are still worth plotting.
            traceback.print_exc()
            failures.append(f"The run ended on day {min(DAYS, soak.today()):.0f}: {error!r}")
        failures += soak.judge()
        soak.plot(cluster.directory / "soak.svg")
        (cluster.directory / "samples.json").write_text(json.dumps({" ".join(key): points for key, points in soak.points.items()}))
        counts = soak.counts
        summary = [
            *(f"FAILED: {failure}" for failure in failures),
            f"In {arguments.minutes:g} minutes, {counts['bytes'] / MB:,.0f} MB were pushed in {counts['pushes']:,} calls, and "
            f"{counts['skipped']:,} calls were skipped.",
            f"There were {counts['restarts']} restarts and {counts['deletions']} topic deletions.",
            *soak.notes,
        ]
        print(*summary, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    # After a failure, threads may still be retrying their pushes.
    os._exit(code)
