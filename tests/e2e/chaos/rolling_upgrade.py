"""A rolling upgrade and a rollback, in place of the faults. Start it with tests/e2e/upgrade/run."""

import json
import signal
import traceback

from harness.client import TIMEOUT, wait_until
from harness.cluster import BINARY, DATACENTERS
from machines import NODES

# Each binary must read snapshots that the other has written.
SNAPSHOT_ENTRIES = 200
SETTINGS = f"[consensus]\nsnapshot-entries = {SNAPSHOT_ENTRIES}\ntrailing-entries = 100\n"
# The cluster remembers a stopped push or pop node for two minutes.
OBSTACLE_SECONDS = 150
ONE_OF_EACH_KIND = ["sea-front", "sea-id", "sea-position", "sea-store1"]
# The old binary cannot read a store that the new one has opened.
STORES = [node for node in NODES if "store" in node]


class RollingUpgrade:
    def __init__(self, run, old):
        self.run, self.machines, self.old, self.new = run, run.machines, old, BINARY

    def execute(self):
        """Returns whether all steps succeeded. Records a failure as a failed recovery, so that the report has it."""
        try:
            self.steps()
            return True
        except AssertionError as error:
            traceback.print_exc()
            self.run.recorder.record("recovery", start=self.run.recorder.now(), missing=f"the upgrade has failed: {error}")
            return False

    def steps(self):
        machines = self.machines
        datacenters = [machines.nodes_in(datacenter) for datacenter in DATACENTERS]
        self.run.start_transactions()
        self.await_clients()
        before = self.status()["active"]
        self.run.recorder.record("feature_version", active=before)

        self.roll(datacenters, self.new)
        assert self.status()["active"] == before, "the feature version has changed without a finalize"
        self.roll([[node for node in nodes if node not in STORES] for nodes in datacenters], self.old)
        self.check_old_binary_refuses(STORES[0], "reads only format")
        self.roll([[node] for node in NODES], self.new)

        # Until here, the commands have come from the old binary too.
        machines.binary = self.new
        if self.status()["target"] == before:
            self.run.log("both binaries have the same feature version, so there is nothing to finalize")
            return
        for node in ONE_OF_EACH_KIND:
            if node in STORES:
                self.replace_with_old_store(node)
            else:
                self.roll([[node]], self.old)
            self.check_finalize_is_refused(node, before)
            self.roll([[node]], self.new)

        wait_until(lambda: not self.status()["obstacles"], OBSTACLE_SECONDS)
        machines.cli("upgrade", "finalize", "--yes")
        assert self.status()["active"] > before, "the finalize has not raised the feature version"
        self.run.log("finalized; waiting for entries and snapshots in the new format")
        self.await_snapshots()
        self.run.recorder.record("feature_version", active=self.status()["active"])
        self.await_clients()

        for node in ONE_OF_EACH_KIND:
            self.check_old_binary_refuses(node, "too old")
        # All nodes start from data in the new format.
        self.roll(datacenters, self.new)

    def status(self):
        return json.loads(self.machines.cli("upgrade", "status", "--json").stdout)

    def applied_indexes(self):
        """The Raft index that each group has applied, by its name."""
        lines = map(json.loads, self.machines.cli("status", "--json", check=False).stdout.splitlines())
        return {line["name"]: int(line["applied"]) for line in lines if line["kind"] == "group"}

    def await_snapshots(self):
        """Waits until an ordering group and a position group have applied enough entries for a new snapshot."""
        start = self.applied_indexes()

        def kinds_with_snapshot():
            return {name.split("-")[0] for name, index in self.applied_indexes().items() if index > start[name] + SNAPSHOT_ENTRIES}

        wait_until(lambda: kinds_with_snapshot() >= {"ordering", "position"}, 4 * TIMEOUT)

    def await_clients(self):
        """Waits until all nodes are healthy and every client has succeeded again."""
        assert self.run.recover(await_copy=False), "the cluster has not recovered"

    def stop(self, nodes):
        """Hold the lock until the nodes are started again, or the supervisor starts them."""
        machines = self.machines
        assert all(machines.exit_code(node) is None for node in nodes), f"one of {nodes} has exited"
        machines.killed.update(nodes)
        machines.record_state()
        for node in nodes:
            machines.signal(node, signal.SIGTERM)
        for node in nodes:
            assert self.await_exit(node) == 0, f"{node} has not stopped cleanly: {machines.last_error(node)}"

    def await_exit(self, node):
        wait_until(lambda: self.machines.exit_code(node) is not None)
        return self.machines.exit_code(node)

    def start(self, nodes, binary):
        self.machines.binaries.update(dict.fromkeys(nodes, binary))
        self.machines.start(*nodes)

    def roll(self, groups, binary):
        """Restarts one group of nodes after the other with `binary`."""
        kind = "start_new_binary" if binary == self.new else "start_old_binary"
        for nodes in groups:
            start = self.run.recorder.now()
            self.run.log(f"{kind}: {' '.join(nodes)}")
            with self.machines.lock:
                self.stop(nodes)
                self.start(nodes, binary)
            self.run.recorder.record("fault", kind=kind, start=start, description=" ".join(nodes))
            self.await_clients()

    def replace_with_old_store(self, node):
        """Rolls a store back as docs/operations/upgrade.md describes."""
        start = self.run.recorder.now()
        self.run.log(f"replacing {node} with the old binary")
        with self.machines.lock:
            self.machines.in_repair = {node}
            self.stop([node])
            self.run.supervisor.replace(node)
            self.start([node], self.old)
        self.run.recorder.record("fault", kind="lose_disk", start=start, description=node)
        assert self.run.recover(await_copy=True), f"{node} has not copied its data"

    def check_finalize_is_refused(self, node, version):
        wait_until(lambda: (obstacles := self.status()["obstacles"]) and all(node in one for one in obstacles), OBSTACLE_SECONDS)
        done = self.machines.cli("upgrade", "finalize", "--yes", check=False)
        assert done.returncode and node in done.stderr, f"a finalize was not refused because of {node}: {done.stderr}"
        assert self.status()["required"] == version, "a refused finalize has raised the required version"

    def check_old_binary_refuses(self, node, reason):
        machines = self.machines
        with machines.lock:
            self.stop([node])
            self.start([node], self.old)
            code, error = self.await_exit(node), machines.last_error(node)
            self.start([node], self.new)
        assert code > 0 and reason in error, f"the old binary on {node} has exited with code {code}: {error}"
        self.await_clients()
