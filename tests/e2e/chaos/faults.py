"""The faults, and the seeded plan that combines them.

A fault is a generator. It chooses its targets, injects the fault, yields a description, and ends the fault when it is
resumed. A round damages the state of at most one node, and only after the previous damage is repaired. A quorum and one
copy of every acknowledged message therefore always survive, however the other faults overlap.
"""

import contextlib
import itertools
import os
import random
import shutil
import threading
from dataclasses import dataclass
from pathlib import Path

from harness.client import Client
from harness.cluster import DATACENTERS
from harness.credentials import DAY
from machines import DISK_BYTES, LIFETIME, NODES, STATEFUL, location
from trunkline.v1.pop_pb2 import ConsumeRequest
from workload import PRINCIPAL, TOKEN_SECONDS, TOPICS

ROUND_SECONDS = 30
# The first seconds of a round are free of faults, so that peers can record writes that a backup lacks. Without that
# evidence a restored voter is not detected (docs/operations/damaged-state.md).
QUIET_SECONDS = 3


def some_nodes(rng):
    """One node, a few nodes, all nodes of one role, or a datacenter."""
    node = rng.choice(NODES)
    datacenter, kind = node.split("-")
    same_role = [other for other in NODES if f"-{kind}" in other]
    same_datacenter = [other for other in NODES if other.startswith(datacenter)]
    return rng.choice([[node], [node], rng.sample(NODES, 3), same_role, same_datacenter])


class Faults:
    def __init__(self, machines, supervisor):
        self.machines, self.supervisor = machines, supervisor
        # The node to damage in this round.
        self.target = None
        # The file, offset, mask and damaged file content of a flipped bit that the node may not have read yet.
        self.flipped = None
        self.rotation_steps = itertools.cycle([["start"], ["switch", *LIFETIME], ["finish"]])

    @contextlib.contextmanager
    def _affecting(self, counter, nodes):
        """Records nodes as out of service before the fault is injected, which can take seconds on a busy machine."""
        counter.update(nodes)
        self.machines.record_state()
        yield
        counter.subtract(nodes)

    def kill(self, rng):
        nodes = some_nodes(rng)
        with self._affecting(self.machines.off, nodes):
            self.machines.kill(*nodes)
            yield " ".join(nodes)

    def pause(self, rng):
        nodes = some_nodes(rng)
        with self._affecting(self.machines.paused, nodes):
            self.machines.freeze(*nodes)
            yield " ".join(nodes)
        self.machines.thaw(*nodes)

    def _cut(self, sources, targets, description, both_ways=True):
        machines, pairs = self.machines, list(itertools.product(sources, targets))
        pairs += [(b, a) for a, b in pairs if both_ways]
        machines.cut.update(pairs)
        machines.network.drop(+machines.cut)
        # The history must show a link as cut only while it certainly is.
        machines.record_state()
        yield description
        machines.cut.subtract(pairs)
        machines.record_state()
        machines.network.drop(+machines.cut)

    def isolate_datacenter(self, rng):
        inside = self.machines.nodes_in(datacenter := rng.choice(DATACENTERS))
        return self._cut(inside, set(NODES) - set(inside), datacenter)

    def isolate_node(self, rng):
        node = rng.choice(NODES)
        return self._cut([node], set(NODES) - {node}, node)

    def cut_link(self, rng):
        """Two datacenters reach each other only through the third."""
        a, b = rng.sample(DATACENTERS, 2)
        return self._cut(self.machines.nodes_in(a), self.machines.nodes_in(b), f"between {a} and {b}")

    def drop_one_way(self, rng):
        inside = some_nodes(rng)
        sides, direction = rng.choice([(1, "from"), (-1, "to")])
        return self._cut(*[inside, set(NODES) - set(inside)][::sides], f"{direction} {' '.join(inside)}", False)

    def _cut_power(self, nodes, description):
        machines = self.machines
        disks = [machines.disks[node] for node in nodes if node in STATEFUL]
        with self._affecting(machines.off, nodes):
            # Frozen processes see no I/O error and cannot react to each other's end.
            machines.freeze(*nodes)
            for disk in disks:
                disk.cut_power()
            machines.kill(*nodes)
            for disk in disks:
                disk.remount()
            yield description

    def power_cut_node(self, rng):
        return self._cut_power([node := rng.choice(STATEFUL)], node)

    def power_cut_datacenter(self, rng):
        return self._cut_power(self.machines.nodes_in(datacenter := rng.choice(DATACENTERS)), datacenter)

    def power_cut_all(self, rng):
        return self._cut_power(NODES, "all nodes")

    def full_disk(self, rng):
        machines = self.machines
        # The operator needs space to repair the damaged node.
        nodes = [node for node in rng.sample(STATEFUL, 3) if node != self.target][:2]
        # 2% is below the reserve of a store.
        spare_bytes, restart = rng.choice([(DISK_BYTES // 50, False), (0, False), (0, True)])
        with self._affecting(machines.full, nodes):
            self.supervisor.had_full_disk.update(nodes)
            for node in nodes:
                machines.disks[node].fill(spare_bytes)
            if restart:
                machines.kill(nodes[0])
            yield f"{' '.join(nodes)}, {spare_bytes >> 20} MiB free" + (f", restart of {nodes[0]}" if restart else "")
        for node in nodes:
            os.truncate(machines.disks[node].filler, 0)
            machines.disks[node].sync()

    def slow_disk(self, rng):
        """Each fsync of one store and one voter takes 0.5 s. They do not count as out of service."""
        nodes = [rng.choice([node for node in STATEFUL if ("store" in node) == is_store]) for is_store in (True, False)]
        flags = [Path(f"/run/{node}.slow") for node in nodes]
        for flag in flags:
            flag.touch()
        yield " ".join(nodes)
        for flag in flags:
            flag.unlink()

    def location_outage(self, rng):
        """One datacenter's location is unreachable. A third of its objects are then missing, if it is that of nyc."""
        directory = location(datacenter := rng.choice(DATACENTERS))
        away = directory.rename(directory.with_suffix(".away"))
        # Only one location ever loses objects, so that an intact copy remains without waiting for the repair.
        lost = sorted(away.glob("*/*/*/*-*"))[::3] if datacenter == "nyc" else []
        for path in lost:
            path.unlink(missing_ok=True)
        yield f"{datacenter}, which loses {len(lost)} objects"
        away.rename(directory)

    def clock_jump(self, rng):
        some, two = some_nodes(rng), rng.sample(DATACENTERS, 2)
        nodes = rng.choice([some, [node for name in two for node in NODES if node.startswith(f"{name}-id")], NODES])
        offset = rng.choice([-1, 1]) * rng.choice([30, 7_200, 400 * DAY])
        for node in nodes:
            self.machines.set_clock(node, offset)
        yield f"{offset:+d} s on {'all nodes' if nodes is NODES else ' '.join(nodes)}"
        for node in nodes:
            self.machines.set_clock(node, 0)

    def unread_streams(self, rng):
        """A client asks for whole topics and for the messages of a subscription, and reads nothing."""
        datacenter, closed = rng.choice(DATACENTERS), threading.Event()
        credential = self.machines.principal(PRINCIPAL, ttl=TOKEN_SECONDS)
        # Without BDP probing, grpcio does not buffer the responses itself.
        client = Client(self.machines.endpoints[datacenter], credential=credential, options=[("grpc.http2.bdp_probe", 0)])

        def requests(**start):
            yield ConsumeRequest(start=start, credit_messages=100_000, credit_bytes=1 << 30)
            closed.wait()

        starts = [{"topic": topic} for topic in TOPICS] * 2 + [client.defaults | {"topic": rng.choice(TOPICS)}]
        calls = [client.method("Consume")[0](requests(**start), wait_for_ready=True) for start in starts]
        yield f"{len(calls)} streams in {datacenter}"
        client.channel.close()
        closed.set()

    def rotate_ca(self, rng):
        """Takes the next step of a rotation. Each round has one, so every node loads the files between two steps."""
        step = next(self.rotation_steps)
        self.machines.certs_command("certs", "rotate-ca", *step)
        yield step[0]

    def _damage(self, node):
        self.machines.damaged, self.machines.in_repair = node, {node}
        self.machines.record_state()
        self.machines.kill(node)

    def flip_bit(self, rng):
        node = self.target
        self._damage(node)
        # Choosing the type first gives the small files the same chance as the many tables. LOG and OPTIONS are never read.
        append_only = ["store/*.sst", "store/segments/*.seg"]
        patterns = [*append_only, "store/*.log", "store/MANIFEST-*", "store/CURRENT", "*.json", "documents/*"]
        rng.shuffle(patterns)
        candidates = (sorted(path for path in self.machines.data(node).glob(one) if path.stat().st_size) for one in patterns)
        path = rng.choice(next(filter(None, candidates)))
        # A log may end with preallocated zeros, which the node overwrites.
        offset, mask = rng.randrange(len(path.read_bytes().rstrip(b"\0")) or 1), 1 << rng.randrange(8)
        flip(path, offset, mask)
        if any(map(path.match, append_only)):
            self.flipped = path, offset, mask, path.read_bytes().rstrip(b"\0")
        yield f"{node}, byte {offset} of {path.name}"

    def restore_directory(self, rng):
        """Takes a backup of a running node, and restores it when the fault ends."""
        machines, node, backup = self.machines, self.target, Path("/run/backup")
        machines.freeze(node)
        shutil.copytree(machines.data(node), backup)
        machines.thaw(node)
        yield node
        self._damage(node)
        shutil.rmtree(machines.data(node))
        shutil.move(backup, machines.data(node))
        machines.disks[node].sync()

    def lose_disk(self, rng):
        node = self.target
        self._damage(node)
        with self._affecting(self.machines.off, [node]):
            self.supervisor.replace(node)
            yield node

    def undo_unnoticed_damage(self):
        """Flips a bit back if its file still exists. Damage would otherwise accumulate until no intact copy is left."""
        if self.flipped:
            (path, offset, mask, content), self.flipped = self.flipped, None
            with contextlib.suppress(FileNotFoundError):
                # A segment may have grown since. A replaced node may have another file of the same name.
                if path.read_bytes().startswith(content):
                    flip(path, offset, mask)


def flip(path, offset, mask):
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ mask]), offset)
        os.fsync(file)


DAMAGING = ["flip_bit", "restore_directory", "lose_disk"]
TRANSIENT = [
    *("kill", "pause", "isolate_datacenter", "isolate_node", "cut_link", "drop_one_way"),
    *("power_cut_node", "power_cut_datacenter", "power_cut_all", "full_disk", "slow_disk", "clock_jump", "unread_streams"),
    "location_outage",
]
# This many consecutive rounds contain every kind of fault.
ROUNDS_PER_CYCLE = len(DAMAGING)


@dataclass
class Planned:
    kind: str
    # Seconds since the start of the round.
    start: float
    end: float
    rng: random.Random


def plan(seed):
    """Yields rounds without end: the node to damage, and the faults."""
    rng = random.Random(seed)

    def schedule(kind):
        duration = rng.uniform(1, 5) if kind == "power_cut_all" else rng.uniform(2, 22)
        start = rng.uniform(QUIET_SECONDS, ROUND_SECONDS - duration)
        return Planned(kind, 0 if kind == "restore_directory" else start, start + duration, random.Random(rng.random()))

    while True:
        transient = rng.sample(TRANSIENT, len(TRANSIENT))
        for index, damaging in enumerate(rng.sample(DAMAGING, ROUNDS_PER_CYCLE)):
            yield rng.choice(STATEFUL), [schedule(kind) for kind in [damaging, "rotate_ca", *transient[index::ROUNDS_PER_CYCLE]]]
