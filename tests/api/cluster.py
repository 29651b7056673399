"""Starts the real binary, as `trunkline dev` or as separate processes, and HAProxy in front of it."""

import contextlib
import glob
import json
import os
import random
import re
import signal
import socket
import subprocess
import urllib.request
from pathlib import Path

import grpc
from client import TIMEOUT, Client, api_errors, wait_until
from trunkline.internal.v1 import node_pb2, node_pb2_grpc

BINARY = os.environ["TRUNKLINE_BIN"]
ROOT = Path(__file__).resolve().parents[2]
DATACENTERS = ("nyc", "mci", "sea")
# The packed ID of the first ordering group.
ORDERING_GROUP = 1 << 16
PORTS_PER_CLUSTER = 250


def reserve_ports():
    """Returns a socket on the first port of a free block. Holding it keeps other clusters out of the block."""
    for base in random.sample(range(20_000, 32_000, PORTS_PER_CLUSTER), 40):
        with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
            lock = cleanup.enter_context(socket.create_server(("127.0.0.1", base)))
            for port in range(base + 1, base + PORTS_PER_CLUSTER):
                socket.create_server(("127.0.0.1", port)).close()
            cleanup.pop_all()
            return lock
    raise RuntimeError("no block of free ports between 20000 and 32000")


def is_healthy(address):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/health", timeout=5):
            return True
    except OSError:
        return False


def faketime_env(**settings):
    """The environment that makes libfaketime change the wall clock of a process, and no other clock."""
    library, *_ = glob.glob("/usr/lib*/faketime/libfaketimeMT.so.1") + glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    return {"LD_PRELOAD": library, "FAKETIME_DONT_FAKE_MONOTONIC": "1", "FAKETIME_FORCE_MONOTONIC_FIX": "0"} | settings


class Cluster:
    """Owns processes, their logs and their ports. Subclasses fill in `endpoints` and `admins`, by datacenter."""

    def __init__(self, directory):
        self.directory, self.processes, self.channels = directory, {}, []
        self.endpoints, self.admins = {}, {}
        self.port_lock = reserve_ports()
        self.base_port = self.port_lock.getsockname()[1]
        # `trunkline dev` leaves these ports of the block unused.
        self.ports = iter(range(self.base_port + 30, self.base_port + 100))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for channel in self.channels:
            channel.close()
        self.kill(*self.processes)
        self.port_lock.close()

    def free_address(self):
        return f"127.0.0.1:{next(self.ports)}"

    def spawn(self, name, command, env=None):
        with open(self.directory / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | (env or {}))

    def kill(self, *names):
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()

    def exit_code(self, name):
        return self.processes[name].poll()

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def assert_no_panic(self):
        assert not [line for name in self.processes for line in self.log(name).splitlines() if "panicked" in line]

    def peak_memory(self, name):
        """The highest resident set size of a process so far, in bytes."""
        status = Path(f"/proc/{self.processes[name].pid}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) << 10

    def cpu_seconds(self, name):
        fields = Path(f"/proc/{self.processes[name].pid}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")

    def client(self, datacenter="nyc", topic="t", address=None, **channel_options):
        client = Client(address or self.endpoints[datacenter], topic, **channel_options)
        self.channels.append(client.channel)
        return client

    def clients(self, topic="t"):
        return [self.client(datacenter, topic) for datacenter in self.endpoints]

    def cli_env(self):
        endpoints = ",".join(f"{datacenter}={address}" for datacenter, address in self.endpoints.items())
        return os.environ | {"TRUNKLINE_ENDPOINTS": endpoints, "TRUNKLINE_ADMIN": self.admins["nyc"]}

    def cli(self, *arguments, check=True):
        done = subprocess.run([BINARY, *arguments], env=self.cli_env(), capture_output=True, text=True, timeout=3 * TIMEOUT)
        assert not check or done.returncode == 0, done.stderr
        return done

    def start_edge(self, datacenter="nyc"):
        """Starts HAProxy with the shipped configuration, changing only its ports. Returns its address for clients."""
        own = {port: self.free_address() for port in ("7101", "7120", "7121")}
        servers = {"7101": self.endpoints[datacenter], "7120": self.admins[datacenter]}
        config = (ROOT / "deploy/compose/config/edge.cfg").read_text()
        config = re.sub(r"bind :(\d+)", lambda match: f"bind {own[match[1]]}", config)
        config = re.sub(r"\b(7101|7120)\b", lambda match: servers[match[1]].split(":")[1], config)
        (self.directory / "edge.cfg").write_text(config)
        self.spawn("edge", ["haproxy", "-db", "-f", self.directory / "edge.cfg"], {"PUSH": "127.0.0.1", "POP": "127.0.0.1"})
        wait_until(lambda: is_healthy(own["7121"]))
        return own["7101"]


class Dev(Cluster):
    """`trunkline dev`: three datacenters in one process, named "dev"."""

    def launch(self, wan):
        for index, datacenter in enumerate(DATACENTERS):
            self.endpoints[datacenter] = f"127.0.0.1:{self.base_port + 100 * index + 1}"
            self.admins[datacenter] = f"127.0.0.1:{self.base_port + 100 * index + 20}"
        self.spawn("dev", [BINARY, "dev", "--data", self.directory / "data", "--wan", wan, "--base-port", str(self.base_port)])
        wait_until(lambda: "Trunkline runs" in self.log("dev") or self.exit_code("dev") is not None, 3 * TIMEOUT)
        assert self.exit_code("dev") is None, self.log("dev")
        return self


class Processes(Cluster):
    """Five processes per datacenter, such as nyc-front, nyc-id, nyc-position, nyc-store1 and nyc-store2."""

    ROLES = {
        "front": "push,pop",
        "id": "message-id",
        "position": "subscription-position",
        "store1": "message-store",
        "store2": "message-store",
    }

    def launch(self, datacenters=DATACENTERS, settings=""):
        """Starts the cluster. `settings` is TOML for the configuration file of every process."""
        self.listen = {}
        cluster_map = 'name = "test"\nbuckets = 16\nordering-groups = 1\nposition-groups = 1\n'
        for index, datacenter in enumerate(datacenters):
            round_trips = ", ".join(f"{other} = 70" for other in datacenters[:index])
            cluster_map += f'[[datacenters]]\nname = "{datacenter}"\nround-trip-ms = {{ {round_trips} }}\n'
            for kind, role in self.ROLES.items():
                name = f"{datacenter}-{kind}"
                listeners = ["push", "pop", "clients"] if kind == "front" else [role]
                self.listen[name] = {listener: self.listen_address(name) for listener in [*listeners, "admin"]}
                if kind != "front":
                    cluster_map += f'[[nodes]]\nname = "{name}"\nrole = "{role}"\ndatacenter = "{datacenter}"\n'
                    cluster_map += f'address = "{self.address(name)}"\n'
            front = self.listen[f"{datacenter}-front"]
            self.endpoints[datacenter], self.admins[datacenter] = front["clients"], front["admin"]
        seeds = json.dumps([self.address(f"{datacenter}-id") for datacenter in datacenters])
        for name, listeners in self.listen.items():
            config = f'[cluster]\nname = "test"\nseeds = {seeds}\n'
            config += f'[node]\ndatacenter = "{name.split("-")[0]}"\nname = "{name}"\ndata-dir = "{self.directory / name}"\n'
            config += "[listen]\n" + "".join(f'{listener} = "{address}"\n' for listener, address in listeners.items())
            (self.directory / f"{name}.toml").write_text(config + settings)
        (self.directory / "map.toml").write_text(cluster_map)
        self.start(*self.listen)
        self.cli("cluster", "init", "--map", self.directory / "map.toml")
        self.wait_healthy(*self.listen)
        return self

    def listen_address(self, name):
        """An unused address for one listener of a process."""
        return self.free_address()

    def role(self, name):
        return self.ROLES[name.split("-")[1]]

    def address(self, name):
        """The internal address of a voter or store."""
        return self.listen[name][self.role(name)]

    def data(self, name):
        """The data directory of a voter or store."""
        return self.directory / name / self.role(name)

    def nodes_in(self, datacenter):
        return [name for name in self.listen if name.startswith(datacenter)]

    def start(self, *names, env=None):
        for name in names:
            self.spawn(name, [BINARY, "serve", self.role(name), "--config", self.directory / f"{name}.toml"], env)

    def restart(self, *names, env=None):
        self.kill(*names)
        self.start(*names, env=env)
        self.wait_healthy(*names)

    def signal(self, name, number):
        self.processes[name].send_signal(number)

    def stop(self, name):
        """Shuts a process down cleanly."""
        self.signal(name, signal.SIGTERM)
        assert self.processes[name].wait(TIMEOUT) == 0

    def is_healthy(self, name):
        return is_healthy(self.listen[name]["admin"])

    def wait_healthy(self, *names):
        for name in names:
            wait_until(lambda: self.exit_code(name) is not None or self.is_healthy(name), 2 * TIMEOUT)
            assert self.exit_code(name) is None, self.log(name)[-2000:]

    def node_call(self, name, method):
        """Calls the internal NodeService of a voter or store with an empty request."""
        with grpc.insecure_channel(self.address(name)) as channel, api_errors():
            return getattr(node_pb2_grpc.NodeServiceStub(channel), method)(getattr(node_pb2, f"{method}Request")(), TIMEOUT)
