"""Failures cost one timeout, and a supervisor can restart a node once the cause is gone."""

import re
import signal
import socket
import time

from client import wait_until
from cluster import DATACENTERS, ORDERING_GROUP, ROOT

FAILURE_TIMEOUT = 2


def is_retried_by_systemd(exit_code):
    unit = (ROOT / "deploy/systemd/trunkline@.service").read_text()
    return exit_code != 0 and str(exit_code) not in re.search(r"RestartPreventExitStatus=(.*)", unit)[1].split()


def test_start_on_a_busy_port_is_retried(processes):
    processes.launch(["nyc"]).kill("nyc-store1")
    host, port = processes.address("nyc-store1").split(":")
    with socket.create_server((host, int(port))):
        processes.start("nyc-store1")
        assert is_retried_by_systemd(wait_until(lambda: processes.exit_code("nyc-store1")))


def test_start_before_name_resolution_is_retried(processes):
    processes.launch(["nyc"]).kill("nyc-store1")
    processes.start("nyc-store1", env={"TRUNKLINE_LISTEN__ADMIN": "not-registered-yet.invalid:7120"})
    assert is_retried_by_systemd(wait_until(lambda: processes.exit_code("nyc-store1")))


def test_paused_voter_costs_one_timeout(processes):
    processes.launch()

    def is_follower(voter):
        status = processes.node_call(voter, "GetStatus")
        return any(group.group == ORDERING_GROUP and group.leader not in (0, status.node) for group in status.groups)

    def stall():
        """Seconds that an ORDERED push takes while the local voter is paused. A follower, so that no election is needed."""
        datacenter = wait_until(lambda: next((name for name in DATACENTERS if is_follower(f"{name}-id")), None))
        client, voter = processes.client(datacenter), f"{datacenter}-id"
        # A store that has just started uses the voter of its own datacenter.
        processes.wait_healthy(voter)
        processes.restart(f"{datacenter}-store1", f"{datacenter}-store2")
        client.push(b"before")
        processes.signal(voter, signal.SIGSTOP)
        began = time.monotonic()
        client.push(b"during")
        processes.signal(voter, signal.SIGCONT)
        return time.monotonic() - began

    # A busy machine can only lengthen a stall, so the best of three counts.
    assert any(stall() < 1.75 * FAILURE_TIMEOUT for _ in range(3))
