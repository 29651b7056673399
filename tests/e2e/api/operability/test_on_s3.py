"""Backups on a real S3 server, SeaweedFS from conda-forge."""

import http.server
import json
import subprocess
import threading

import pytest
from harness.client import TIMEOUT
from harness.cluster import BINARY
from harness.object_store import BUCKET, CREDENTIALS, new_prefix
from test_backup import check_restore_into_new_cluster, run

pytestmark = pytest.mark.slow


@pytest.fixture
def location(seaweed, monkeypatch):
    """An empty location, whose endpoint and credentials are in the environment."""
    for name, value in (CREDENTIALS | {"AWS_ENDPOINT": f"http://{seaweed.address}", "AWS_ALLOW_HTTP": "true"}).items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{new_prefix()}"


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
        env = CREDENTIALS | {"AWS_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "AWS_ALLOW_HTTP": "true"}
        done = dev.cli("backup", "verify", "--from", "s3://backups/prefix", env=env, check=False)
        server.shutdown()
    assert "holds no backup" in done.stderr, done.stderr
