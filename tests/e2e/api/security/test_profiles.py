"""Profiles of the command line, with a secured cluster. The rules have their own tests in bin/cli."""

import os
import subprocess

import pytest
from harness.client import TIMEOUT
from harness.cluster import BINARY


@pytest.fixture
def shell(tmp_path):
    """Runs a command in a shell without Trunkline's variables, whose home and working directory is `tmp_path`."""

    def run(*arguments, **variables):
        env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)} | variables
        return subprocess.run(
            [BINARY, *arguments], cwd=tmp_path, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT
        )

    return run


@pytest.fixture
def profile(secured, tmp_path):
    """The path of a file such as an operator gets: with relative paths, a token and the operator's certificate."""
    directory = tmp_path / "operator"
    directory.mkdir()
    (directory / "certs").symlink_to(secured.certs.path)
    (directory / "profile.toml").write_text(f"""
        endpoints = ["nyc={secured.endpoints["nyc"]}"]
        admin = ["{secured.admins["nyc"]}"]
        ca = "certs/ca.pem"
        token-file = "certs/admin.token"
        cert = "certs/operator/tls.crt"
        cert-key = "certs/operator/tls.key"
    """)
    return "operator/profile.toml"


def test_one_profile_serves_client_and_operator_commands(shell, profile, tenant):
    assert shell("--profile", profile, "topics", "create", tenant.topic).returncode == 0
    assert shell("profile", "use", profile).returncode == 0
    assert shell("acl", "list", TRUNKLINE_TOKEN="").returncode == 0
    unconfirmed = shell("topics", "delete", tenant.topic)
    assert unconfirmed.returncode == 2 and f"{profile}.\n" in unconfirmed.stderr, unconfirmed.stderr
    principal = tenant.principal("consume")
    token = shell("token", "create", "--subject", principal).stdout.strip()
    assert principal in shell("whoami", TRUNKLINE_TOKEN=token).stdout


def test_credentials_reach_another_address_only_with_both_flags(shell, profile, secured):
    assert shell("profile", "use", profile).returncode == 0
    admin = secured.admins["nyc"]
    for done in (shell("acl", "list", "--admin", admin), shell("acl", "list", TRUNKLINE_ADMIN=admin)):
        assert done.returncode == 1 and "was ignored" in done.stderr and "trunkline dev" not in done.stderr, done.stderr
    assert shell("acl", "list", "--admin", admin, "--profile", profile).returncode == 0


def test_servers_do_not_read_the_profile(shell):
    for command, error in [("serve push --config missing.toml", "missing.toml"), ("dev --base-port 65535", "port")]:
        done = shell(*command.split(), TRUNKLINE_PROFILE="absent")
        assert error in done.stderr and "absent" not in done.stderr, done.stderr
    assert "there is no profile absent" in shell("status", TRUNKLINE_PROFILE="absent").stderr
