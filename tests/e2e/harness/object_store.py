"""A real S3 server, SeaweedFS from conda-forge, and a proxy that makes it slow and unreliable."""

import collections
import contextlib
import random
import re
import socket
import subprocess
import threading
import time
import uuid

from harness.client import MIB, TIMEOUT, wait_until
from harness.cluster import Cluster, program

KEY, SECRET, REGION, BUCKET = "test-key", "test-secret", "us-east-1", "trunkline"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": REGION, "NO_PROXY": "127.0.0.1"}


def location_url(prefix, address):
    """The URL of a prefix, at the server or at a proxy."""
    return f"s3://{BUCKET}/{prefix}?endpoint=http://{address}"


def write_credentials(path, secret=SECRET):
    """Writes a file for `archive.credentials-file`."""
    path.write_text(f'AWS_ACCESS_KEY_ID = "{KEY}"\nAWS_SECRET_ACCESS_KEY = "{secret}"\nAWS_REGION = "{REGION}"\n')


def new_prefix():
    return uuid.uuid4().hex


class Seaweed(Cluster):
    def launch(self):
        """Starts the server with one bucket."""
        ports = {f"{part}.port{kind}": next(self.ports) for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")}
        self.address = f"127.0.0.1:{ports['s3.port']}"
        command = [program("weed"), "server", "-s3", f"-dir={self.directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        command += ["-s3.port.iceberg=0", "-master.telemetry=false", "-master.volumeSizeLimitMB=1024"]
        command += ["-volume.max=64", "-volume.minFreeSpace=0"]
        self.spawn("weed", command + [f"-{name}={port}" for name, port in ports.items()], CREDENTIALS)
        wait_until(lambda: self.request("PUT", check=False).returncode == 0, 2 * TIMEOUT)
        # The first write makes the server create volumes, and the next one waits about 20 s for that.
        for name in ("first", "second"):
            self.write("ready", name, b"ready")
        return self

    def request(self, method, path="", content=None, check=True):
        command = ["curl", "--silent", "--fail", "--noproxy", "*", "--aws-sigv4", f"aws:amz:{REGION}:s3", "--user", f"{KEY}:{SECRET}"]
        command += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--request", method, f"http://{self.address}/{BUCKET}{path}"]
        command += ["--header", "Content-Type: application/octet-stream", "--data-binary", "@-"] if content else []
        return subprocess.run(command, input=content, capture_output=True, timeout=TIMEOUT, check=check)

    def objects(self, prefix):
        """The names of the first 1,000 objects with messages below `prefix`."""
        listing = self.request("GET", f"?list-type=2&prefix={prefix}").stdout.decode()
        return set(re.findall(rf"<Key>{prefix}/([^<]*-[0-9a-f]{{32}})</Key>", listing))

    def read(self, prefix, name):
        return self.request("GET", f"/{prefix}/{name}").stdout

    def write(self, prefix, name, content):
        self.request("PUT", f"/{prefix}/{name}", content)

    def delete(self, prefix, name):
        self.request("DELETE", f"/{prefix}/{name}")


class SlowProxy(contextlib.AbstractContextManager):
    """Delays each request by `delay` seconds, and fails the share `errors` of them. Both can change at any time.

    A failed request gets the status 503, or loses its connection after it was forwarded. `hangs` holds back all requests."""

    def __init__(self, upstream, delay=0.05, errors=0.0, host="127.0.0.1"):
        self.upstream, self.delay, self.errors, self.hangs = upstream.split(":"), delay, errors, False
        self.requests, self.response_bytes, self.lock = collections.Counter(), 0, threading.Lock()
        self.random, self.listener = random.Random(0), socket.create_server((host, 0))
        self.address = f"{host}:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def __exit__(self, *_):
        self.hangs = False
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=self.listener.accept()[:1], daemon=True).start()

    def serve(self, client):
        with contextlib.suppress(OSError), client, socket.create_connection(self.upstream) as server:
            for side in (client, server):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self.copy_responses, args=(server, client), daemon=True).start()
            try:
                with client.makefile("rb") as requests:
                    while self.forward_request(requests, client, server):
                        pass
            finally:
                server.shutdown(socket.SHUT_RDWR)

    def forward_request(self, requests, client, server):
        """Returns whether the connection stays open."""
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            if not (line := requests.readline()):
                return False
            head += line
        length = re.search(rb"(?im)^content-length: (\d+)", head)
        body = requests.read(int(length[1])) if length else b""
        with self.lock:
            self.requests[head.split()[0].decode()] += 1
            fault = self.random.choice(["reject", "disconnect"]) if self.random.random() < self.errors else None
        time.sleep(self.delay)
        while self.hangs:
            time.sleep(0.05)
        if fault == "reject":
            client.sendall(b"HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\n\r\n")
            return True
        if fault == "disconnect":
            client.shutdown(socket.SHUT_RDWR)
        server.sendall(head)
        server.sendall(body)
        return not fault

    def copy_responses(self, server, client):
        buffer = memoryview(bytearray(MIB))
        with contextlib.suppress(OSError):
            while count := server.recv_into(buffer):
                with self.lock:
                    self.response_bytes += count
                client.sendall(buffer[:count])
            client.shutdown(socket.SHUT_RDWR)
