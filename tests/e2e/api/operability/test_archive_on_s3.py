"""Archiving on a real S3 server. Each datacenter has a location behind its own proxy, which adds 50 ms."""

import contextlib
import os
import shutil

import pytest
from harness.archive import SHORT_LOCAL_RETENTION, archive_flags, archive_status, first_local_id, wait_archived
from harness.client import TIMEOUT, ApiError, ids, outcome, payloads, stays, tokens, wait_until
from harness.cluster import DATACENTERS, Processes
from harness.kafka.libraries import Consumer
from harness.kafka.wire import connect, values
from harness.object_store import SlowProxy, location_url, new_prefix, write_credentials

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PATIENCE = 4 * TIMEOUT


class Archiving(Processes):
    """A secured cluster whose stores have a key and credentials."""

    def configure_tls(self):
        super().configure_tls()
        self.key_file, self.credentials = self.certs.path / "message-store/archive.key", self.directory / "s3.toml"
        write_credentials(self.credentials)
        for store in self.stores():
            self.flags[store] += [f"--set=archive.key-file={self.key_file}", f"--set=archive.credentials-file={self.credentials}"]
            self.flags[store] += archive_flags()

    def stores(self):
        return [name for name in self.listen if "store" in name]

    def set_locations(self, check=True):
        urls = [f"{name}={location_url(prefix, self.proxies[name].address)}" for name, prefix in self.prefixes.items()]
        return self.cli("archive", "set", *urls, check=check)

    def archive(self, topic, count=40):
        """Pushes messages to a new topic, and returns them once every datacenter reads them from objects."""
        client, contents = self.client(topic=topic), [os.urandom(30_000) for _ in range(count)]
        client.CreateTopic(options=SHORT_LOCAL_RETENTION)
        client.push(*contents, batch=4)
        for client in self.clients(topic):
            wait_archived(client, count, PATIENCE)
        return contents


@pytest.fixture
def unset(seaweed, tmp_path):
    """The cluster, before it has locations."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Archiving(tmp_path))
        cluster.proxies = {name: stack.enter_context(SlowProxy(seaweed.address)) for name in DATACENTERS}
        cluster.prefixes = {name: new_prefix() for name in DATACENTERS}
        yield cluster.launch(secure=True, kafka=True, buckets=4)
        cluster.assert_no_panic()


@pytest.fixture
def cluster(unset):
    unset.set_locations()
    return unset


def test_errors_of_the_object_store_lose_and_leave_nothing(cluster, seaweed):
    for proxy in cluster.proxies.values():
        proxy.errors = 0.2
    contents = cluster.archive("t", 200)
    for client in cluster.clients():
        assert payloads(client.read(200)) == contents
    with Consumer("librdkafka", cluster.kafka("sea"), "t", cluster.admin()) as consumer:
        assert values(consumer.read(200)) == contents

    for proxy in cluster.proxies.values():
        proxy.errors = 0
    count = int(archive_status(cluster)["objects"])
    wait_until(lambda: [len(seaweed.objects(prefix)) for prefix in cluster.prefixes.values()] == [count] * 3, PATIENCE)
    cluster.client().DeleteTopic()
    wait_until(lambda: not any(map(seaweed.objects, cluster.prefixes.values())), PATIENCE)


def test_damaged_objects_are_repaired_and_never_look_expired(cluster, seaweed):
    contents, nyc = cluster.archive("t"), cluster.prefixes["nyc"]
    missing, damaged, *_ = sorted(seaweed.objects(nyc))
    intact = seaweed.read(nyc, damaged)
    seaweed.delete(nyc, missing)
    seaweed.write(nyc, damaged, bytes([intact[0] ^ 1]) + intact[1:])
    assert payloads(cluster.client().read(40)) == contents
    wait_until(lambda: missing in seaweed.objects(nyc) and seaweed.read(nyc, damaged) == intact, PATIENCE)

    # No store may repair the object between its deletions, or have it in its cache.
    cluster.kill(*cluster.stores())
    for prefix in cluster.prefixes.values():
        seaweed.delete(prefix, missing)
    cluster.restart(*cluster.stores())
    with pytest.raises(ApiError, match="no intact copy") as raised:
        wait_until(lambda: cluster.client().Read(from_=1))
    assert raised.value.code == "DATA_LOSS"
    wait_until(lambda: "damaged in every location" in cluster.cli("status", check=False).stdout, PATIENCE)


def test_outage_delays_only_archiving_and_old_reads(cluster):
    contents, client = cluster.archive("t"), cluster.client()
    for proxy in cluster.proxies.values():
        proxy.hangs = True
    old_reads = [client.begin("Read", from_=first) for first in range(1, 41)]
    recent = client.using(topic="recent")
    recent.subscribe()
    for number in range(41, 61):
        assert client.push(b"new") == [number] and payloads(client.read(1, number)) == [b"new"]
        recent.push(b"recent")
        recent.Ack(tokens=tokens(recent.pop(1)))
    assert not any(read.done() and read.exception() is None for read in old_reads)
    wait_until(lambda: "no response" in cluster.cli("status", check=False).stdout, 2 * PATIENCE)
    assert int(archive_status(cluster)["backlogBytes"]) > 0 and first_local_id(client) == 41

    cluster.proxies["sea"].hangs = False
    assert wait_until(lambda: outcome(lambda: client.Read(from_=1)) == "OK", PATIENCE) and payloads(client.read(40)) == contents
    stays(lambda: first_local_id(client) == 41, 3)
    for proxy in cluster.proxies.values():
        proxy.hangs = False
    wait_archived(client, 60, 2 * PATIENCE)


def test_consumer_progresses_although_each_request_takes_a_second(cluster):
    contents = cluster.archive("t")
    for proxy in cluster.proxies.values():
        proxy.delay = 1
    with Consumer("librdkafka", cluster.kafka(), "t", cluster.admin(), fetch_wait_max_ms=10) as consumer:
        assert values(consumer.read(40)) == contents
    with connect(cluster) as broker:
        assert broker.fetch("t", 40).error_code == "NONE"


def test_unusable_locations_are_refused(unset, seaweed):
    cluster = unset
    write_credentials(cluster.credentials, secret="wrong")
    assert "403" in wait_until(lambda: cluster.set_locations(check=False).stderr)
    write_credentials(cluster.credentials)

    seaweed.write(cluster.prefixes["sea"], f"{1:016x}/marker", b"of another cluster")
    wait_until(lambda: "uses it; choose another prefix" in cluster.set_locations(check=False).stderr)
    own_directory = cluster.cli("archive", "set", "./archive", "--yes", check=False)
    assert own_directory.returncode == 1, own_directory.stderr
    assert not [line for line in cluster.json("status") if line["kind"] == "archive"]

    cluster.prefixes["sea"] = new_prefix()
    cluster.set_locations()


def test_broken_credentials_file_is_named_and_stops_no_read(cluster):
    contents = cluster.archive("t")
    cluster.credentials.write_text("AWS_ACCESS_KEY_ID = unquoted\n")
    cause = f"{cluster.credentials} is not valid TOML in line 1"
    assert cause in cluster.cli("archive", "set", check=False).stderr
    wait_until(lambda: cause in " ".join(cluster.cli("status", check=False).stdout.split()), PATIENCE)
    assert payloads(cluster.client().read(40)) == contents

    write_credentials(cluster.credentials)
    cluster.cli("archive", "set")
    wait_until(lambda: "archive.credentials-file" not in cluster.cli("status", check=False).stdout)


def test_key_rotates_without_a_restart(cluster, seaweed):
    old_key = cluster.key_file.read_text()
    cluster.archive("old")
    cluster.certs_command("certs", "add-archive-key")
    cluster.cli("archive", "set")
    both = cluster.archive("both")
    cluster.key_file.write_text(cluster.key_file.read_text().removeprefix(old_key))
    new = cluster.archive("new")
    assert payloads(cluster.client("sea", "both").read(40)) == both and payloads(cluster.client("sea", "new").read(40)) == new

    cluster.cli("archive", "set")
    cluster.key_file.write_text(old_key)
    assert "none of the cluster's current keys" in cluster.cli("archive", "set", check=False).stderr


def test_new_store_and_last_datacenter_read_the_archive(cluster, seaweed):
    contents = cluster.archive("t")
    cluster.kill("nyc-store1")
    shutil.rmtree(cluster.data("nyc-store1"))
    cluster.start("nyc-store1")
    wait_until(lambda: cluster.cli("nodes", "replace", "nyc-store1", "nyc-store1", "--yes", check=False).returncode == 0, PATIENCE)

    cluster.kill(*cluster.nodes_in("mci"), *cluster.nodes_in("sea"))
    cluster.proxies["mci"].hangs = cluster.proxies["sea"].hangs = True
    wait_until(lambda: cluster.cli("cluster", "recover", "nyc", "--yes", check=False).returncode == 0, PATIENCE)
    client = cluster.client()
    [new_id] = client.push(b"new")
    wait_archived(client, new_id, PATIENCE)
    cluster.kill("nyc-store2")
    client.subscribe()
    delivered = client.pop(41)
    assert (payloads(delivered), ids(delivered)[-1]) == ([*contents, b"new"], new_id)
