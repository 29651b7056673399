"""The procedures of docs/operations/one-machine.md, with the files in deploy/systemd."""

import re

import pytest
from harness.client import TIMEOUT, payloads, wait_until
from harness.cluster import DATACENTERS, ROOT, Processes
from harness.credentials import Certs
from harness.traffic import Traffic

# The roles that trunkline@.service runs.
ROLES = "push,pop,message-id,subscription-position,message-store,probe"
OLD = [b"message %d" % number for number in range(30)]
PATIENCE = 4 * TIMEOUT


class Machines(Processes):
    """One process per datacenter. A directory stands in for the disk of a machine."""

    def launch(self, datacenters, map_file):
        self.listen, self.flags = {}, {}
        for index, datacenter in enumerate(DATACENTERS):
            self.endpoints[datacenter] = f"127.0.0.1:{self.base_port + 100 * index + 1}"
            self.admins[datacenter] = f"127.0.0.1:{self.base_port + 100 * index + 20}"
            self.listen[datacenter] = {"admin": self.admins[datacenter]}
        self.certs = Certs(self.directory / "certs", "trunkline")
        self.certs_command("certs", "init", "--host", "127.0.0.1")
        self.ca = self.certs.ca
        self.start_on("first", *datacenters)
        self.cli("cluster", "init", "--map", self.install(map_file), credential=self.operator())
        self.wait_healthy(*datacenters)
        return self

    def role(self, _):
        return ROLES

    def install(self, name):
        """Copies a file from deploy/systemd, with this test's addresses and directory."""
        text = (ROOT / "deploy/systemd" / name).read_text().replace("/etc/trunkline", str(self.directory)).replace(":9092", ":7140")
        # The files use the ports from 7100, as `trunkline dev` does.
        address = r"(?:\w+\.trunkline\.example|127\.0\.0\.1):(\d+)"
        text = re.sub(address, lambda match: f"127.0.0.1:{self.base_port + int(match[1]) - 7100}", text)
        (self.directory / name).write_text(text)
        return self.directory / name

    def start_on(self, machine, *datacenters):
        for datacenter in datacenters:
            self.install(f"{datacenter}.toml")
            self.flags[datacenter] = [f"--set=node.data-dir={self.directory / machine / datacenter}"]
            self.start(datacenter)

    def is_complete(self, store):
        """Whether a store is reachable and has finished copying."""
        lines = [line for line in self.json("status", check=False) if line.get("name") == store and line.get("error") == ""]
        return any(line["store"] and line["store"]["indexesMissing"] == line["store"]["recordsMissing"] == "0" for line in lines)

    def share_archive(self):
        """Moves the archive to a directory that stands in for an object store."""
        (self.directory / "shared").mkdir()
        self.cli("archive", "set", self.directory / "shared")
        wait_until(lambda: "../archive" not in str(self.json("status", check=False)), PATIENCE)

    def move_away(self, datacenter):
        self.stop(datacenter)
        self.start_on("another", datacenter)
        for node in (f"{datacenter}-{role}" for role in ("message-id", "subscription-position", "message-store")):
            wait_until(lambda node=node: self.cli("nodes", "replace", "--yes", node, node, check=False).returncode == 0, PATIENCE)
        wait_until(lambda: self.is_complete(f"{datacenter}-message-store"), PATIENCE)
        self.wait_healthy(datacenter)

    def verify_without_nyc(self):
        self.stop("nyc")
        for datacenter in ("sea", "mci"):
            assert payloads(self.client(datacenter, "old").read(len(OLD))) == OLD
        self.stop("sea")
        self.stop("mci")
        self.assert_quiet_logs()


@pytest.mark.gate
def test_cluster_grows_under_load(tmp_path):
    with Machines(tmp_path) as cluster:
        cluster.launch(["nyc"], "map-one.toml").client(topic="old").push(*OLD)
        with Traffic([cluster.client()]) as traffic:
            traffic.wait_for_acks(100)
            cluster.start_on("first", "mci", "sea")
            cluster.cli("cluster", "add", "--yes", "--map", cluster.install("map.toml"))
            cluster.wait_healthy("mci", "sea")
            traffic.wait_for_acks(100)
        cluster.verify_without_nyc()


@pytest.mark.slow
def test_datacenters_move_machines_under_load(tmp_path):
    with Machines(tmp_path) as cluster:
        cluster.launch(DATACENTERS, "map.toml").client(topic="old").push(*OLD)
        with Traffic(cluster.clients()) as traffic:
            traffic.wait_for_acks(100)
            cluster.share_archive()
            for datacenter in ("sea", "mci"):
                cluster.move_away(datacenter)
                traffic.wait_for_acks(100)
        cluster.verify_without_nyc()
