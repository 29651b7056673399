"""Stores are added and drained with the commands of docs/operations/resizing.md, on a cluster with TLS."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from client import payloads, wait_until
from trunkline.v1.message_pb2 import ACK_LEVEL_LOCAL

TOPICS = [f"t{number}" for number in range(16)]


def run(cluster, command):
    return json.loads(cluster.cli(*command.split(), "--json").stdout)


def fill(client):
    """Pushes 250 kB to each topic. Returns the payloads by topic."""
    contents = {topic: [os.urandom(5000) for _ in range(50)] for topic in TOPICS}
    for topic in TOPICS:
        client.using(topic=topic).push(*contents[topic])
    return contents


def push_until(stop, client, contents):
    while not stop.is_set():
        for topic in TOPICS:
            contents[topic].append(os.urandom(8))
            client.using(topic=topic).push(contents[topic][-1], level=ACK_LEVEL_LOCAL)


def test_new_stores_take_over_under_load(processes):
    client = processes.launch(["nyc"], secure=True).client()
    contents, stop = fill(client), Event()
    new = " ".join(processes.start_new_store(name) for name in ("nyc-store3", "nyc-store4"))
    wait_until(lambda: processes.metric("nyc-store1", "storage_segment_bytes") > 4e6)

    with ThreadPoolExecutor() as pool:
        pushing = pool.submit(push_until, stop, client, contents)
        try:
            added = run(processes, f"stores add {new} --yes")
            assert added["result"] == "finished"
            assert 3e6 < added["plan"]["bytes"] <= 1.1 * added["plan"]["minimum_bytes"]
            assert run(processes, f"stores add {new} --yes")["result"] == "unchanged"
            wait_until(lambda: processes.metric("nyc-store1", "storage_segment_bytes") < 3e6, 90)
            assert run(processes, "stores drain nyc-store1 nyc-store2 --yes")["result"] == "finished"
        finally:
            stop.set()
        pushing.result()

    processes.kill("nyc-store1", "nyc-store2")
    for topic in TOPICS:
        assert sorted(payloads(client.using(topic=topic).read(len(contents[topic])))) == sorted(contents[topic])
    assert [line for name in processes.listen for line in processes.log(name).splitlines() if " ERROR " in line] == []


def test_change_is_planned_rejected_and_cancelled(processes):
    client = processes.launch(["nyc"]).client()
    contents = fill(client)
    add = f"stores add {processes.start_new_store('nyc-store3')}"

    assert run(processes, f"{add} --dry-run")["plan"]["added_nodes"] == ["nyc-store3"]
    assert processes.cli(*add.split(), check=False).returncode == 2
    rejected = processes.cli("stores", "drain", "nyc-store1", "--yes", check=False)
    assert rejected.returncode == 1 and "replicas" in rejected.stderr, rejected.stderr
    assert run(processes, "cluster change status")["map_version"] == 1

    started = run(processes, f"{add} --yes --no-wait --rate-limit 1kB")
    processes.restart("nyc-id")
    status = run(processes, "cluster change status")
    assert (status["change_id"], status["phase"], status["rate_limit"]) == (started["change_id"], "copy", 1000)
    wait_until(lambda: processes.metric("nyc-id", "message_id_change_stalled_seconds") > 0)

    assert run(processes, "cluster change cancel --yes")["result"] == "cancelled"
    assert run(processes, "cluster change status")["last_cancelled_id"] == started["change_id"]
    assert processes.cli(*add.split(), "--yes", check=False).returncode == 1
    processes.kill("nyc-store3")
    for topic in TOPICS:
        assert payloads(client.using(topic=topic).read(50)) == contents[topic]
