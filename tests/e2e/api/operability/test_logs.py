"""The log lines of docs/operations/troubleshooting.md, and the metrics that go with them."""

import json
import re
import shutil
import signal
import time

import pytest
from harness.client import TIMEOUT, wait_until
from harness.cluster import DATACENTERS, ORDERING_GROUP
from trunkline.v1.message_pb2 import ACK_LEVEL_NONE

JSON = '[telemetry]\nlog-format = "json"\n'
# Seconds in which a healthy cluster must log nothing: longer than the detection of a peer whose port is closed.
QUIET_PERIOD = 6


def lines(cluster, name, text):
    return [line for line in cluster.log(name).splitlines() if text in line]


def wait_for(cluster, name, text):
    """Returns the lines of a process that contain `text`, once there is one."""
    return wait_until(lambda: lines(cluster, name, text))


def total(cluster, name, metric, label=""):
    samples = cluster.metrics(cluster.listen[name]["admin"])
    values = [value for series, value in samples.items() if series.startswith(metric + "{") and label in series]
    assert values, metric
    return sum(values)


@pytest.mark.gate
def test_new_process_logs_its_addresses_and_waits_for_init(processes):
    admin, clients = processes.free_address(), processes.free_address()
    push, pop = processes.free_address(), processes.free_address()
    processes.listen, processes.flags = {"nyc-front": {"admin": admin}}, {}
    (processes.directory / "nyc-front.toml").write_text(
        f'cluster.seeds = ["{processes.free_address()}"]\nnode.datacenter = "nyc"\n'
        f'listen = {{ push = "{push}", pop = "{pop}", clients = "{clients}", admin = "{admin}" }}\n{JSON}'
    )
    processes.start("nyc-front")

    started = json.loads(wait_for(processes, "nyc-front", '"started"')[0])
    assert (started["clients"], started["admin"], started["datacenter"]) == (clients, admin, "nyc")
    assert started["nodes"] == f"nyc-push (push) on {push}, nyc-pop (pop) on {pop}"
    version, commit = re.fullmatch(r"(\S+) \((\w+)\)", started["version"]).groups()
    assert total(processes, "nyc-front", "trunkline_build_info", f'version="{version}",commit="{commit}"') == 1

    wait_until(lambda: len(lines(processes, "nyc-front", "`trunkline cluster init`")) == 2)
    assert {json.loads(line)["node"] for line in lines(processes, "nyc-front", "waiting for")} == {"nyc-push", "nyc-pop"}
    processes.stop("nyc-front")
    assert [json.loads(line)["message"] for line in processes.log("nyc-front").splitlines()[-2:]] == ["stopping", "stopped"]


def test_healthy_cluster_is_silent_and_a_lost_store_is_logged_once(processes):
    client = processes.launch(["nyc"]).client()
    client.push(b"creates the topic")
    for name in processes.listen:
        wait_for(processes, name, " ready ")
    wait_until(lambda: len(lines(processes, "nyc-front", " ready ")) == 2)
    before = {name: processes.log(name) for name in processes.listen}
    client.push(*[b"x"] * 500)
    time.sleep(QUIET_PERIOD)
    for name, log in before.items():
        # The machine's disk may really be filling.
        assert [line for line in processes.log(name)[len(log) :].splitlines() if "the disk" not in line] == []

    processes.kill("nyc-store2")
    client.push(*[b"x"] * 300, level=ACK_LEVEL_NONE)
    observers = ["nyc-front", "nyc-store1"]
    for name in observers:
        [line] = wait_for(processes, name, "peer nyc-store2 is unreachable")
        assert " WARN " in line and "peer_datacenter=nyc" in line and processes.address("nyc-store2") in line
    wait_until(lambda: total(processes, "nyc-store1", "trunkline_peers_unreachable") == 1)

    processes.start("nyc-store2")
    for name in observers:
        [line] = wait_for(processes, name, "peer nyc-store2 is reachable again")
        assert " INFO " in line and re.search(r"duration=\d+", line)
        assert len(lines(processes, name, "unreachable")) == 1
    wait_until(lambda: total(processes, "nyc-store1", "trunkline_peers_unreachable") == 0)
    for text, field in [("catching up", "records_missing"), ("caught up", "records_copied")]:
        [line] = wait_for(processes, "nyc-store2", text)
        assert int(re.search(rf"{field}=(\d+)", line)[1]) >= 300


def test_paused_leader_is_replaced_and_a_lone_voter_waits_for_a_quorum(processes):
    processes.launch()
    voters = [f"{datacenter}-id" for datacenter in DATACENTERS]
    group = 'group="ordering-0"'
    for name in voters:
        wait_for(processes, name, " ready ")
    [leader] = wait_until(lambda: [name for name in voters if total(processes, name, "trunkline_raft_is_leader", group)])
    survivor, third = (name for name in voters if name != leader)
    changes = total(processes, survivor, "trunkline_raft_leader_changes_total", group)

    processes.signal(leader, signal.SIGSTOP)
    wait_for(processes, survivor, f"peer {leader} is unreachable")
    wait_until(lambda: [line for line in lines(processes, survivor, f"previous={leader}") if "ordering-0" in line])
    assert total(processes, survivor, "trunkline_raft_leader_changes_total", group) > changes

    processes.kill(third)
    wait_until(lambda: [line for line in lines(processes, survivor, "waiting for a quorum") if "ordering-0" in line])
    assert total(processes, survivor, "trunkline_raft_has_leader", group) == 0
    [term] = (status.term for status in processes.node_call(survivor, "GetStatus").groups if status.group == ORDERING_GROUP)
    assert total(processes, survivor, "trunkline_raft_term", group) >= term > 1

    processes.signal(leader, signal.SIGCONT)
    wait_for(processes, survivor, f"peer {leader} is reachable again")
    wait_until(lambda: " ready " in processes.log(survivor).rsplit("waiting for a quorum", 1)[1])


def test_filling_and_full_disks_are_logged(processes):
    free = shutil.disk_usage(processes.directory).free
    processes.launch(["nyc"], f'[storage]\ndisk-reserve = "{free * 2 // 3} B"\n')
    [line] = wait_for(processes, "nyc-store1", "the disk is filling")
    assert " WARN " in line and str(processes.data("nyc-store1")) in line

    processes.flags["nyc-store1"] = ["--set=storage.disk-reserve=1000000GiB"]
    processes.restart("nyc-store1")
    wait_for(processes, "nyc-store1", "the disk is full")


def test_dev_logs_its_stop(dev):
    dev.processes["dev"].send_signal(signal.SIGTERM)
    assert dev.processes["dev"].wait(TIMEOUT) == 0
    assert re.search(r" stopping$.* stopped$", dev.log("dev"), re.MULTILINE | re.DOTALL), dev.log("dev")


def test_dev_names_a_cut_and_a_stopped_node_in_a_few_lines(dev):
    [started] = lines(dev, "dev", " started ")
    assert "version=" in started and dev.endpoints["sea"] in started
    dev.client().push(b"creates the topic")
    dev.cli("topics", "delete", "t", "--yes")
    assert "topic=t " in wait_for(dev, "dev", "deleted a topic")[0]

    def loggers(text):
        """The datacenters of the nodes that have logged `text`."""
        return sorted(re.search(r'node="(\w+)-', line)[1] for line in lines(dev, "dev", text))

    start = len(dev.log("dev").splitlines())
    dev.cli("cut", "sea")
    wait_until(lambda: loggers("datacenter sea is cut off") == ["sea"])
    wait_until(lambda: loggers("datacenter sea is unreachable") == ["mci", "nyc"])
    dev.cli("heal", "sea")
    wait_until(lambda: loggers("datacenter sea is reachable again") == ["mci", "nyc"])
    dev.cli("stop", "nyc-store-2")
    wait_until(lambda: loggers("peer nyc-store-2 is unreachable") == ["mci", "nyc", "sea"])
    dev.cli("start", "nyc-store-2")
    wait_until(lambda: loggers("peer nyc-store-2 is reachable again") == ["mci", "nyc", "sea"])
    logged = dev.log("dev").splitlines()[start:]
    assert len(logged) <= 30 and all('node="' in line for line in logged), "\n".join(logged)
