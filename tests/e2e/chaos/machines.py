"""The cluster under test. Each process has its own network namespace and clock, and each voter or store its own disk.

`run` starts the test in private namespaces, so nothing here needs to be undone.
"""

import collections
import contextlib
import errno
import os
import signal
import subprocess
import threading
from pathlib import Path

from harness.archive import QUICK, SHORT_LOCAL_RETENTION, archive_flags
from harness.client import wait_until
from harness.cluster import DATACENTERS, Processes, faketime_env
from harness.credentials import SERVER, Authority, Certs

VOTERS = int(os.environ.get("VOTERS") or 1)
ROLES = Processes.ROLES | {f"{kind}{n}": Processes.ROLES[kind] for kind in ("id", "position") for n in range(2, VOTERS + 1)}
NODES = [f"{datacenter}-{kind}" for datacenter in DATACENTERS for kind in ROLES]
STATEFUL = [node for node in NODES if not node.endswith("front")]
DISK_BYTES = 4 << 30
LIFETIME = "--ttl", "1000d"
# Small buffers and segments make the nodes flush, compact and rewrite segments during a short run, and let unread
# responses reach their limit.
SETTINGS = """
[storage]
block-cache = "16MiB"
write-buffers = "32MiB"
write-buffer = "1MiB"
write-ahead-log = "16MiB"
segment-size = "1MiB"
[clients]
response-bytes-max = "32MiB"
"""
# Faults then interrupt the packing of the journal. The previous release lacks this setting.
JOURNAL_SETTINGS = '[message-store]\njournal-bytes = "256KiB"\n'
ARCHIVE_SETTINGS = QUICK | {"object-bytes-min": "16KiB", "sweep-interval": "10s"}


class CommandError(Exception):
    pass


def run(*command, input=None):
    done = subprocess.run(command, input=input, capture_output=True, text=True)
    if done.returncode:
        raise CommandError(f"`{' '.join(map(str, command))}` failed: {done.stderr.strip()}")


def location(datacenter):
    return Path(f"/run/archive-{datacenter}")


def subnet(node):
    return f"10.0.{NODES.index(node)}"


class Network:
    """Connects the nodes through the test's own namespace, which routes between them. Clients reach every node."""

    def __init__(self):
        run("ip", "link", "set", "lo", "up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for node in NODES:
            outside = f"""netns add {node}
                link add name {node} type veth peer name eth0 netns {node}
                address add {subnet(node)}.1/24 dev {node}
                link set {node} up\n"""
            inside = f"""link set lo up
                address add {subnet(node)}.2/24 dev eth0
                link set eth0 up
                route add default via {subnet(node)}.1\n"""
            run("ip", "-batch", "-", input=outside)
            run("ip", "-netns", node, "-batch", "-", input=inside)
        self.drop([])

    def drop(self, pairs):
        """Drops all packets from the first to the second node of each pair, and no others."""
        rules = "".join(f"ip saddr {subnet(source)}.2 ip daddr {subnet(target)}.2 drop\n" for source, target in pairs)
        table = "table ip chaos {\nchain forward {\ntype filter hook forward priority 0\n" + rules + "}\n}\n"
        run("nft", "-f", "-", input="flush ruleset\n" + table)


class Disk:
    """An XFS file system on a loop device. Its image is a sparse file in memory."""

    def __init__(self, path):
        self.path, self.image, self.filler = path, Path(f"/run/{path.name}.img"), path / "filler"
        self.image.touch()
        os.truncate(self.image, DISK_BYTES)
        run("mkfs.xfs", "-q", self.image)
        path.mkdir()
        self.mount()

    def mount(self):
        run("mount", "-o", "loop,discard", self.image, self.path)

    def cut_power(self):
        """Discards all writes that were not fsynced. The disk fails until `remount`."""
        run("xfs_io", "-x", "-c", "shutdown", self.path)

    def remount(self):
        run("umount", self.path)
        self.mount()

    def fill(self, spare_bytes):
        """Allocates all free space except `spare_bytes`."""
        with open(self.filler, "ab") as filler:
            step = DISK_BYTES
            while step >= 4096:
                space = os.statvfs(self.path)
                try:
                    if space.f_bavail * space.f_frsize - step < spare_bytes:
                        raise OSError(errno.ENOSPC, "the rest is to stay free")
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 2
            os.fsync(filler)

    def sync(self):
        run("sync", "--file-system", self.path)


class Machines(Processes):
    """The processes, and the faults that are in effect. Hold `lock` to change either."""

    ROLES = ROLES
    # False if the stores start with the previous release, which cannot archive.
    archives = True

    def __init__(self, directory, recorder):
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        # libfaketime leaves files here when a process is killed.
        run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        run("cc", "-shared", "-fPIC", "-o", "/run/slow_fsync.so", Path(__file__).with_name("slow_fsync.c"))
        self.network = Network()
        super().__init__(directory)
        self.recorder, self.lock = recorder, threading.RLock()
        self.disks = {node: Disk(directory / node) for node in STATEFUL}
        # Faults overlap, so these count the faults that affect each node or pair of nodes.
        self.off, self.paused, self.full, self.cut = (collections.Counter() for _ in range(4))
        # Nodes that were killed on purpose and have not been started since.
        self.killed = set()
        # The node that was damaged last, until the remedy is applied. Only this node may be refused.
        self.damaged = None
        # Damaged nodes count as out of service until the cluster has recovered.
        self.in_repair = set()
        self.starting, self.state, self.log_offsets = set(), None, {}
        for node in NODES:
            self.set_clock(node, 0)

    def listen_address(self, name):
        return f"{subnet(name)}.2:{next(self.ports)}"

    def kafka(self, datacenter="nyc"):
        return subnet(f"{datacenter}-front") + ".2:9092"

    def configure_tls(self):
        """Clients verify the servers with a separate CA, so that their connections do not depend on the rotation."""
        self.certs = Certs(self.directory / "certs", "test")
        self.certs_command("certs", "init", "--cluster", "test", *LIFETIME)
        # The token of `certs init` lasts a day, which a jump of a node's clock can exceed.
        (self.certs.path / "admin.token").write_text(self.certs.token("admin", ttl=1000 * 86_400))
        super().configure_tls()
        public = Authority.generate().issue(self.directory / "public", "chaos", [f"{subnet(node)}.2" for node in NODES], [SERVER])
        for node in NODES:
            self.flags[node] += [f"--set=tls.public-cert={public / 'tls.crt'}", f"--set=tls.public-key={public / 'tls.key'}"]
            if self.archives and "store" in node:
                self.flags[node] += [f"--set=archive.key-file={self.certs.path}/message-store/archive.key", *archive_flags(ARCHIVE_SETTINGS)]
        self.ca = public / "ca.pem"

    def start_archiving(self):
        """Gives each datacenter a location in a directory that all nodes share."""
        for datacenter in DATACENTERS:
            location(datacenter).mkdir()
        self.cli("archive", "set", *(f"{datacenter}={location(datacenter)}" for datacenter in DATACENTERS))

    def archive_topics(self, names):
        for name in names:
            wait_until(lambda: self.client(topic=name).update_topic(**SHORT_LOCAL_RETENTION))

    def certs_command(self, *arguments):
        """Backdates the certificates and tokens, so that they are valid at every time to which a clock jumps."""
        super().certs_command(*arguments, env=faketime_env(FAKETIME="-500d", NO_FAKE_STAT="1"))

    def spawn(self, name, command, env=None):
        env = faketime_env(FAKETIME_TIMESTAMP_FILE=f"/run/{name}.clock", FAKETIME_CACHE_DURATION="1", NO_FAKE_STAT="1")
        env |= {"LD_PRELOAD": f"{env['LD_PRELOAD']}:/run/slow_fsync.so", "SLOW_FSYNC_IF": f"/run/{name}.slow"}
        variables = [f"{key}={value}" for key, value in env.items()]
        log = self.directory / f"{name}.log"
        self.log_offsets[name] = log.stat().st_size if log.exists() else 0
        super().spawn(name, ["nsenter", f"--net=/run/netns/{name}", "env", *variables, *command])
        self.killed.discard(name)
        self.starting.add(name)

    def kill(self, *names):
        # A process that has exited by itself is left for the supervisor to report.
        running = [name for name in names if self.exit_code(name) is None]
        super().kill(*running)
        self.killed.update(name for name in running if self.exit_code(name) == -signal.SIGKILL)

    def last_error(self, name):
        """The last lines above the level WARN that the latest process of a node has logged."""
        with open(self.directory / f"{name}.log", errors="replace") as log:
            log.seek(self.log_offsets[name])
            return " ".join([line.strip() for line in log if " INFO " not in line and " WARN " not in line][-5:])

    def freeze(self, *names):
        """Sends SIGSTOP and waits until all threads have stopped."""
        for name in names:
            self.signal(name, signal.SIGSTOP)
        for name in names:
            if self.exit_code(name) is None:
                with contextlib.suppress(ChildProcessError):
                    os.waitid(os.P_PID, self.processes[name].pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self, *names):
        for name in names:
            if not self.paused[name]:
                self.signal(name, signal.SIGCONT)

    def set_clock(self, node, offset_seconds):
        """Sets a node's wall clock relative to the real time. A running process notices within a second."""
        Path("/run/clock").write_text(f"{offset_seconds:+d}\n")
        os.replace("/run/clock", f"/run/{node}.clock")

    def record_state(self):
        """Records which nodes and links are out of service, if that has changed."""
        down = {*+self.off, *+self.paused, *+self.full, *self.killed, *self.starting, *self.in_repair}
        state = {"down": sorted(down), "cut": sorted(+self.cut)}
        if state != self.state:
            self.recorder.record("state", **state)
            self.state = state
