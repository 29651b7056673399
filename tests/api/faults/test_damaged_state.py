"""Lost, rolled-back or corrupt files never split the order, spread to other nodes or cause a crash loop."""

import json
import shutil

from client import payloads, stays, wait_until
from trunkline.v1.message_pb2 import ACK_LEVEL_EVERYWHERE, ACK_LEVEL_NONE
from trunkline.v1.push_pb2 import RECEIPT_STATE_PENDING

# The exit code that supervisors do not retry.
REFUSED = 2


def test_restored_voter_is_refused(processes):
    nyc, mci, sea = processes.launch().clients()
    data, backup = processes.data("nyc-id"), processes.directory / "backup"
    nyc.push(b"first", level=ACK_LEVEL_EVERYWHERE)
    processes.kill(*processes.nodes_in("sea"), "nyc-id")
    shutil.copytree(data, backup)
    processes.restart("nyc-id")
    assert nyc.push(b"second") == [2]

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


def test_voter_without_database_is_refused(processes):
    processes.launch(["nyc"]).client().push(b"x")
    processes.kill("nyc-id")
    shutil.rmtree(processes.data("nyc-id") / "store")
    processes.start("nyc-id")
    assert wait_until(lambda: processes.exit_code("nyc-id")) == REFUSED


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

    wait_until(lambda: processes.cli("datacenters", "declare-lost", "sea", check=False).returncode == 0)
    wait_until(lambda: [one["name"] for one in known_map("mci-id")["datacenters"] if one.get("lost")] == ["sea"])


def test_corrupt_table_causes_no_crash_loop(processes):
    client = processes.launch(["nyc"], '[message-store]\nreclaim-interval = "1s"\n').client()
    store, contents = "nyc-store1", [b"%04d" % n * 1250 for n in range(20)]
    for topic in ("t", "doomed"):
        client.using(topic=topic).push(*contents)
    # The restart moves the records from the write-ahead log into a table file.
    processes.restart(store)
    processes.kill(store)
    table = next(path for path in processes.data(store).glob("store/*.sst") if b"namerecords" in path.read_bytes())
    damaged = bytearray(table.read_bytes())
    damaged[50] ^= 4
    table.write_bytes(damaged)

    # Deleting a topic makes the store compact the damaged file. An ORDERED push needs both stores, so it waits for the start.
    processes.start(store)
    client.push(b"x")
    client.DeleteTopic(topic="doomed")

    def exit_code_after_a_write():
        client.Push(messages=[{}], ack_level=ACK_LEVEL_NONE, timeout=1)
        return processes.exit_code(store)

    assert wait_until(lambda: processes.exit_code(store) or exit_code_after_a_write()) == REFUSED
    assert "nodes replace" in processes.log(store)

    # A supervisor that ignores the exit code starts the store again.
    processes.start(store)
    stays(lambda: processes.exit_code(store) is None and not processes.is_healthy(store), 2)
    assert payloads(client.read(20)) == contents
