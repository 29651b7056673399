"""Backups on a real S3 server, SeaweedFS from conda-forge."""

import http.server
import json
import subprocess
import threading
import uuid

import pytest
from harness.client import TIMEOUT, wait_until
from harness.cluster import BINARY, Cluster, program
from test_backup import check_restore_into_new_cluster, run

pytestmark = pytest.mark.slow

KEY, SECRET, REGION = "test-key", "test-secret", "us-east-1"


@pytest.fixture(scope="module")
def seaweed(tmp_path_factory):
    """Starts the server with a bucket named `backups`, and returns the environment variables of its clients."""
    with Cluster(tmp_path_factory.mktemp("seaweed")) as server:
        ports = {f"{part}.port{kind}": next(server.ports) for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")}
        endpoint = f"http://127.0.0.1:{ports['s3.port']}"
        env = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": REGION}
        command = [program("weed"), "server", "-s3", f"-dir={server.directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        command += ["-s3.port.iceberg=0", "-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=32", "-volume.minFreeSpace=0"]
        server.spawn("weed", command + [f"-{name}={port}" for name, port in ports.items()], env)
        curl = ["curl", "--silent", "--fail", "--noproxy", "*", "--aws-sigv4", f"aws:amz:{REGION}:s3", "--user", f"{KEY}:{SECRET}"]
        wait_until(lambda: subprocess.run([*curl, "-X", "PUT", f"{endpoint}/backups"], timeout=TIMEOUT).returncode == 0, 2 * TIMEOUT)
        yield env | {"AWS_ENDPOINT": endpoint, "AWS_ALLOW_HTTP": "true", "NO_PROXY": "127.0.0.1"}


@pytest.fixture
def location(seaweed, monkeypatch):
    """An empty location, whose credentials are in the environment."""
    for name, value in seaweed.items():
        monkeypatch.setenv(name, value)
    return f"s3://backups/{uuid.uuid4().hex}"


def test_backup_is_restored_into_new_cluster(location, tmp_path):
    check_restore_into_new_cluster(tmp_path, location, 100_000_000)


def test_concurrent_backups_never_share_a_number(location, dev):
    dev.client().push(b"message")
    command = [BINARY, "backup", "create", "--no-encryption", "--to", location, "--json"]
    runs = [subprocess.Popen(command, env=dev.cli_env(), stdout=subprocess.PIPE, text=True) for _ in range(16)]
    outputs = [process.communicate(timeout=3 * TIMEOUT)[0] for process in runs]
    succeeded = [json.loads(output) for output, process in zip(outputs, runs) if process.returncode == 0]
    committed = sorted(succeeded, key=lambda backup: int(backup["number"]))
    assert committed and run(dev, "backup", "list", "--from", location) == committed
    dev.cli("backup", "verify", "--from", location, "--all")


def test_wrong_secret_is_reported(location, dev):
    failed = dev.cli("backup", "create", "--no-encryption", "--to", location, env={"AWS_SECRET_ACCESS_KEY": "wrong"}, check=False)
    assert failed.returncode == 1 and "403" in failed.stderr, failed.stderr


def test_command_retries_longer_than_the_client_library(dev):
    # The library gives up after 11 attempts.
    statuses = iter([503] * 12)

    class EmptyBucket(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = b"<ListBucketResult></ListBucketResult>"
            self.send_response(next(statuses, 200 if "list-type" in self.path else 404))
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with http.server.HTTPServer(("127.0.0.1", 0), EmptyBucket) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        env = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": REGION, "AWS_ALLOW_HTTP": "true"}
        env |= {"AWS_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "NO_PROXY": "127.0.0.1"}
        done = dev.cli("backup", "verify", "--from", "s3://backups/prefix", env=env, check=False)
        server.shutdown()
    assert "holds no backup" in done.stderr, done.stderr
