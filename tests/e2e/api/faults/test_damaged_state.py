"""Lost, rolled-back or corrupt files never split the order, spread to other nodes or cause a crash loop."""

import contextlib
import json
import shutil
import urllib.request

import pytest
from harness.client import ApiError, payloads, stays, tokens, wait_until
from trunkline.v1.message_pb2 import ACK_LEVEL_EVERYWHERE
from trunkline.v1.push_pb2 import RECEIPT_STATE_PENDING

# The exit code that supervisors do not retry.
REFUSED = 2


def gauge(processes, name, metric):
    """The value of a node's gauge, or None while the node does not report it."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(f"http://{processes.listen[name]['admin']}/metrics", timeout=5) as page:
        lines = page.read().decode().splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(f"trunkline_{metric}{{")), None)


def back_up(processes, *names):
    for name in names:
        shutil.copytree(processes.data(name), processes.directory / "backup" / name)


def restore(processes, *names):
    for name in names:
        shutil.rmtree(processes.data(name))
        shutil.copytree(processes.directory / "backup" / name, processes.data(name))


def wait_until_recorded(processes, voter, peer):
    """Waits until `peer` has stored the voter's current incarnation, without which it cannot recognize an older copy.

    That takes up to a second after a restart, and the voter may lead and commit entries sooner.
    """
    random = json.loads((processes.data(voter) / "incarnation.json").read_text())["random"].to_bytes(8, "little")
    wait_until(lambda: any(random in log.read_bytes() for log in processes.data(peer).glob("store/*.log")))


@pytest.mark.gate
def test_restored_voter_is_refused(processes):
    nyc, mci, sea = processes.launch().clients()
    data, backup = processes.data("nyc-id"), processes.directory / "backup"
    nyc.push(b"first", level=ACK_LEVEL_EVERYWHERE)
    processes.kill(*processes.nodes_in("sea"), "nyc-id")
    shutil.copytree(data, backup)
    processes.restart("nyc-id")
    assert nyc.push(b"second") == [2]
    wait_until_recorded(processes, "nyc-id", "mci-id")

    # Only the voters of nyc and mci know ID 2. The restored voter and sea would be a quorum that does not.
    processes.kill(*processes.nodes_in("mci"), "nyc-id")
    shutil.rmtree(data)
    backup.rename(data)
    processes.start(*processes.nodes_in("sea"), "nyc-id")
    third = {"payload": b"third", "producer_id": b"p" * 16, "producer_sequence": 1}
    receipt = wait_until(lambda: sea.Push(messages=[third]).results[0].receipt)
    stays(lambda: sea.GetReceipt(receipt=receipt).state == RECEIPT_STATE_PENDING, 8)

    processes.start(*processes.nodes_in("mci"))
    assert wait_until(lambda: processes.exit_code("nyc-id")) == REFUSED
    for client in (nyc, mci, sea):
        assert payloads(client.read(3)) == [b"first", b"second", b"third"]


def test_restored_position_voter_is_refused(processes):
    client = processes.launch().client("mci")
    processes.kill("nyc-position")
    back_up(processes, "nyc-position")
    processes.kill("sea-position")
    processes.restart("nyc-position")
    client.push(b"x")
    client.subscribe()
    wait_until_recorded(processes, "nyc-position", "mci-position")

    processes.kill("nyc-position")
    restore(processes, "nyc-position")
    processes.start("nyc-position")
    assert wait_until(lambda: processes.exit_code("nyc-position")) == REFUSED


def test_whole_cluster_is_restored_from_a_backup(processes):
    """The steps of docs/operations/backup.md."""
    nyc, mci, sea = processes.launch().clients()
    everything = list(processes.listen)
    stateful = [name for name in everything if "front" not in name]
    nyc.push(b"acked", b"kept", level=ACK_LEVEL_EVERYWHERE)
    sea.subscribe()
    sea.Ack(tokens=tokens(sea.pop(1)))
    for name in everything:
        processes.stop(name)
    back_up(processes, *stateful)
    processes.restart(*everything)
    assert mci.push(b"lost", level=ACK_LEVEL_EVERYWHERE) == [3]

    for name in everything:
        processes.stop(name)
    restore(processes, *stateful)
    processes.start(*processes.nodes_in("nyc"), *processes.nodes_in("mci"))
    for voter in ("nyc-id", "mci-position"):
        wait_until(lambda: gauge(processes, voter, "voter_quarantined") == 1)
    processes.start(*processes.nodes_in("sea"))
    processes.wait_healthy(*everything)
    assert mci.push(b"new", level=ACK_LEVEL_EVERYWHERE) == [3]
    for client in (nyc, mci, sea):
        assert payloads(client.read(3)) == [b"acked", b"kept", b"new"]
    assert payloads(sea.pop(2)) == [b"kept", b"new"]

    # The copies are now the originals, so two datacenters can start without the third after a power cut.
    processes.kill(*everything)
    processes.restart(*processes.nodes_in("nyc"), *processes.nodes_in("mci"))
    assert nyc.push(b"last") == [4]


def flip(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 4
    path.write_bytes(content)


def truncate(path):
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def delete(path):
    shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.mark.parametrize(
    ("node", "files", "damage"),
    [
        ("nyc-id", "store", delete),
        ("nyc-id", "store/*.log", truncate),
        ("nyc-id", "documents/cluster-map", flip),
        ("nyc-position", "store/*.log", flip),
        ("nyc-position", "identity.json", flip),
        ("nyc-store1", "incarnation.json", delete),
        ("nyc-store1", "store/CURRENT", flip),
        ("nyc-store1", "store/MANIFEST-*", flip),
        ("nyc-store1", "store/MANIFEST-*", truncate),
        ("nyc-store1", "store/*.sst", delete),
        ("nyc-store1", "store/*.sst", truncate),
        # The only segment is the write-ahead log.
        ("nyc-store1", "store/segments", delete),
        ("nyc-store1", "store/segments/*", delete),
        ("nyc-store1", "store/segments/*", truncate),
    ],
)
def test_damaged_file_is_reported_once(processes, node, files, damage):
    client = processes.launch(["nyc"]).client()
    client.push(*[b"%04d" % n * 1250 for n in range(20)])
    # A clean restart moves the rows so far from the write-ahead log into table files.
    processes.stop(node)
    processes.restart(node)
    client.subscribe()
    # A node records its last write in sequence.json within 0.1 s.
    stays(lambda: processes.exit_code(node) is None, 0.5)
    processes.kill(node)
    paths = list(processes.data(node).glob(files))
    assert paths
    for path in paths:
        damage(path)

    processes.start(node)
    assert wait_until(lambda: processes.exit_code(node)) == REFUSED
    assert "Replace " in processes.log(node)
    processes.start(node)
    wait_until(lambda: "waiting to be stopped" in processes.log(node))
    processes.stop(node)


@pytest.mark.parametrize("damage", [flip, truncate, delete])
@pytest.mark.parametrize("is_large", [False, True])
def test_damaged_segment_is_repaired_by_reads(processes, damage, is_large):
    client = processes.launch(["nyc"], '[storage]\nsegment-size = "1MiB"\n').client()
    store, large = "nyc-store1", bytes(range(256)) * 16_000
    contents = [b"%04d" % n * 25_000 for n in range(30)]
    if is_large:
        client.push_large(large)
    else:
        client.push(*contents, batch=1)
    # These messages fill the newest segment, which a store cannot lose because it is the write-ahead log.
    client.using(topic="filler").push(*[bytes(600_000)] * 4, batch=1)
    processes.stop(store)
    part = large[:256] if is_large else contents[0]
    damage(min(path for path in processes.data(store).glob("store/segments/*") if part in path.read_bytes()))

    def is_intact():
        if is_large:
            return b"".join(response.data for response in client.Fetch(message_id=1, timeout=5)) == large
        return all(payloads(client.Read(from_=n + 1, max_messages=1, timeout=5).messages) == [contents[n]] for n in range(30))

    # The damaged store serves the reads, because its sibling is unreachable at first.
    processes.restart(store)
    processes.kill("nyc-store2")
    with pytest.raises((ApiError, AssertionError)):
        assert is_intact()
    processes.restart("nyc-store2")
    wait_until(is_intact)
    assert processes.exit_code(store) is None


def test_corrupt_map_does_not_spread(processes):
    processes.launch()
    others = [name for name in processes.listen if name != "nyc-id" and "front" not in name]

    def known_map(name):
        return json.loads(processes.node_call(name, "GetMap").map)

    processes.kill("nyc-id")
    file = processes.data("nyc-id") / "documents/cluster-map"
    intact = file.read_bytes()
    assert b'"version": 1' in intact
    file.write_bytes(intact.replace(b'"version": 1', b'"version": 9', 1))
    processes.start("nyc-id")
    # The node may refuse to start, or fetch the committed map.
    wait_until(lambda: processes.exit_code("nyc-id") == REFUSED or processes.is_healthy("nyc-id"))
    processes.restart("nyc-store1")
    stays(lambda: {known_map(name)["version"] for name in others} == {1}, 2)

    wait_until(lambda: processes.cli("datacenters", "declare-lost", "--yes", "sea", check=False).returncode == 0)
    wait_until(lambda: [one["name"] for one in known_map("mci-id")["datacenters"] if one.get("lost")] == ["sea"])


def test_corrupt_table_causes_no_crash_loop(processes):
    client = processes.launch(["nyc"]).client()
    store, contents = "nyc-store1", [b"%04d" % n * 1250 for n in range(20)]
    for topic in ("t", "doomed"):
        client.using(topic=topic).push(*contents, batch=1)
    # A clean stop writes the locations of the records to a table file.
    processes.stop(store)
    table = next(path for path in processes.data(store).glob("store/*.sst") if b"namerecords" in path.read_bytes())
    damaged = bytearray(table.read_bytes())
    damaged[50] ^= 4
    table.write_bytes(damaged)

    # Deleting a topic makes the store read the damaged file, unless it has done so while starting.
    processes.start(store)
    client.DeleteTopic(topic="doomed")
    assert wait_until(lambda: processes.exit_code(store)) == REFUSED
    assert "nodes replace" in processes.log(store)

    # A supervisor that ignores the exit code starts the store again.
    processes.start(store)
    stays(lambda: processes.exit_code(store) is None and not processes.is_healthy(store), 2)
    assert payloads(client.read(20)) == contents
