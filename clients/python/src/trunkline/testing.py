"""A local cluster for the tests of an application. `trunkline.pytest_plugin` offers it as fixtures."""

import contextlib
import os
import random
import shutil
import socket
import subprocess
import sysconfig
import tempfile
import time
from pathlib import Path

from ._client import AsyncClient, Client
from ._connect import connect, connect_async

# `trunkline dev` uses ports up to this far above its base port, but not the base port itself.
PORTS_PER_CLUSTER = 250
# Below the ports that operating systems give to outgoing connections.
BASE_PORTS = range(10_000, 20_000, PORTS_PER_CLUSTER)
START_TIMEOUT = 120.0


class LocalCluster:
    """Runs `trunkline dev` on free ports, with its data in a temporary directory. Use it in a `with` block.

    Args:
        binary: The `trunkline` program. Defaults to TRUNKLINE_BIN, then to that of the server's wheel, and then to
            the one on the PATH.
        secure: Uses TLS, and the administrator's token.
        wan: The round-trip time between the three datacenters: "none", "real", or a duration such as "150ms".

    Attributes:
        endpoints: The addresses for `connect`.
        environment: The variables that point `connect` and the `trunkline` command at this cluster.
    """

    def __init__(
        self, binary: str | os.PathLike[str] | None = None, *, secure: bool = False, wan: str = "none"
    ) -> None:
        # The scripts of a virtual environment are on the PATH only while it is activated.
        path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
        program = shutil.which(binary or os.environ.get("TRUNKLINE_BIN") or "trunkline", path=path)
        if not program:
            raise FileNotFoundError("cannot find the program `trunkline`; put it on the PATH, or set TRUNKLINE_BIN")
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trunkline-")))
            port = stack.enter_context(_reserve_ports()).getsockname()[1]
            data, self._log = directory / "data", directory / "log"
            command = [program, "dev", f"--data={data}", f"--wan={wan}", f"--base-port={port}", *["--secure"] * secure]
            with self._log.open("w") as log:
                self._process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(self._process.kill)
            self._wait_until_ready()
            self._cleanup = stack.pop_all()
        self.endpoints = [f"{name}=127.0.0.1:{port + 100 * n + 1}" for n, name in enumerate(("nyc", "mci", "sea"))]
        self.environment = {
            "TRUNKLINE_ENDPOINTS": ",".join(self.endpoints),
            "TRUNKLINE_ADMIN": f"127.0.0.1:{port + 20}",
        }
        self._ca = data / "ca.pem" if secure else None
        self._token = data / "admin.token" if secure else None
        if secure:
            self.environment |= {"TRUNKLINE_CA": str(self._ca), "TRUNKLINE_TOKEN": str(self._token)}

    def __enter__(self) -> "LocalCluster":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def connect(self) -> Client:
        """Returns a client of this cluster."""
        return connect(self.endpoints, ca=self._ca, token=self._token)

    def connect_async(self) -> AsyncClient:
        """Returns an asyncio client of this cluster."""
        return connect_async(self.endpoints, ca=self._ca, token=self._token)

    def log(self) -> str:
        """Returns the output of the cluster so far."""
        return self._log.read_text(errors="replace")

    def close(self) -> None:
        """Stops the cluster, and deletes its data."""
        self._cleanup.close()

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while "Trunkline runs" not in self.log():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"`trunkline dev` did not start:\n{self.log()}")
            time.sleep(0.05)


def _reserve_ports() -> socket.socket:
    """Returns a socket on the first port of a free block. Holding it keeps other test processes out of the block."""
    for base in random.SystemRandom().sample(BASE_PORTS, len(BASE_PORTS)):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            lock = stack.enter_context(socket.create_server(("127.0.0.1", base)))
            for port in range(base + 1, base + PORTS_PER_CLUSTER):
                socket.create_server(("127.0.0.1", port)).close()
            stack.pop_all()
            return lock
    raise RuntimeError(
        f"no {PORTS_PER_CLUSTER} consecutive ports from {BASE_PORTS.start} to {BASE_PORTS.stop} are free"
    )
