"""Runs tests/google-rust, a program that uses Google's official Rust crate. `make test-slow` builds it."""

import os
import subprocess

from client import TIMEOUT
from pubsub import unique

PROGRAM = os.environ["TRUNKLINE_GOOGLE_RUST"]


def test_official_rust_crate_with_a_key_file(secured, tmp_path):
    key = secured.cli("token", "create", "--subject", "admin", "--google-key-file", "--dir", secured.certs.path).stdout
    (tmp_path / "key.json").write_text(key)
    env = {"GOOGLE_APPLICATION_CREDENTIALS": tmp_path / "key.json", "SSL_CERT_FILE": secured.ca}
    done = subprocess.run([PROGRAM, f"https://{secured.edge}", unique("rust")], env=env, capture_output=True, text=True, timeout=3 * TIMEOUT)
    assert done.returncode == 0, done.stderr
