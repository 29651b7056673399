"""Confirmations, pipelines and connection errors of the command-line client."""

import base64
import json
import os
import pty
import re
import subprocess
import time

import pytest
from harness.client import MIB, TIMEOUT, outcome, payloads, wait_until
from harness.cluster import BINARY


def on_terminal(cluster, answer, *arguments):
    """Runs a command on a terminal, and answers its question. Returns the exit code and the text before the answer."""
    terminal, device = pty.openpty()
    with subprocess.Popen([BINARY, *arguments], env=cluster.cli_env(), stdin=device, stdout=device, stderr=device) as process:
        os.close(device)
        shown = b""
        while not shown.endswith(b"[y/N] "):
            shown += os.read(terminal, 4096)
        os.write(terminal, answer.encode() + b"\n")
        code = process.wait(TIMEOUT)
    os.close(terminal)
    return code, shown.decode()


def with_backlog(client, count):
    client.subscribe()
    client.push(*[b"x"] * count)
    wait_until(lambda: client.GetSubscription().status.lag_messages == client.GetTopic().watermark == count)


def test_topic_is_deleted_only_after_confirmation(cluster_of_client, client):
    with_backlog(client, 3)
    command = ["topics", "delete", client.topic, "--dc", "nyc"]
    refused = cluster_of_client.cli(*command, input="y\n", check=False)
    assert refused.returncode == 2 and "--yes" in refused.stderr
    code, shown = on_terminal(cluster_of_client, "", *command)
    assert code == 1 and "its 3 messages" in shown and "c, with 3 unacknowledged messages" in shown, shown
    assert outcome(client.GetTopic) == "OK"
    assert on_terminal(cluster_of_client, "y", *command)[0] == 0
    wait_until(lambda: outcome(client.GetTopic) == "NOT_FOUND")


def test_questions_state_real_numbers(shared, nyc):
    with_backlog(nyc, 5)
    for command, expected in [
        (f"seek {nyc.topic} c --to 3 --dc nyc", "skip 2 messages (IDs 1 to 2)"),
        (f"seek {nyc.topic} c --to 2100-01-01 --dc nyc", "skip 5 messages"),
        (f"subscriptions delete {nyc.topic} c --dc nyc", "5 unacknowledged messages"),
        (f"topics update {nyc.topic} --retention-age 1h --dc nyc", "Older than that: 0 of 5 messages"),
        ("datacenters declare-lost sea", "of sea that respond: 4 of 4"),
    ]:
        code, shown = on_terminal(shared, "n", *command.split())
        assert code == 1 and expected in shown, shown
    assert nyc.position() == 0


def test_waiting_store_is_listed_and_replacing_a_running_node_warns(processes):
    new = processes.launch(["nyc"]).start_new_store("nyc-store3")
    wait_until(lambda: f"`trunkline stores add {new}`" in processes.cli("status", check=False).stdout)
    assert re.search(r"^nyc-store3 .* waiting$", processes.cli("status", check=False).stdout, re.MULTILINE)
    code, shown = on_terminal(processes, "n", "nodes", "replace", "nyc-store1", new)
    assert code == 1 and "the node still responds" in shown, shown


@pytest.mark.parametrize("flags", [[], ["--yes"]])
def test_deleting_a_missing_object_fails(shared, nyc, flags):
    nyc.CreateTopic()
    for command, expected in [
        ("topics delete jbos", "there is no topic jbos"),
        (f"subscriptions delete {nyc.topic} nobody", "nobody is not subscribed"),
    ]:
        done = shared.cli(*command.split(), *flags, check=False)
        assert done.returncode == 1 and expected in done.stderr, done.stderr


def test_removing_a_missing_grant_or_quota_fails(secured):
    for command in ("acl revoke misspelled --all", "quota delete --principal misspelled"):
        assert secured.cli(*command.split(), check=False).returncode == 1


@pytest.mark.parametrize("command", ["consume", "pop --max 500 --wait 30s"])
def test_head_acknowledges_only_the_lines_that_it_reads(shared, nyc, command):
    with_backlog(nyc, 500)
    script = f'"{BINARY}" {command} {nyc.topic} c --dc nyc | head -n 2'
    done = subprocess.run(["bash", "-o", "pipefail", "-c", script], env=shared.cli_env(), capture_output=True, timeout=TIMEOUT)
    assert (done.returncode, len(done.stdout.splitlines())) == (0, 2), done.stderr
    assert nyc.position() == 2


def test_consume_to_a_file_acknowledges_its_lines_while_it_waits_for_more(shared, nyc, tmp_path) -> None:
    with_backlog(nyc, 500)
    path, command = tmp_path / "lines", [BINARY, "consume", nyc.topic, "c", "--dc", "nyc", "--json"]
    with path.open("wb") as file, subprocess.Popen(command, stdout=file, env=shared.cli_env()) as process:
        try:
            wait_until(lambda: nyc.position() == 500)
        finally:
            process.kill()
    assert [int(json.loads(line)["messageId"]) for line in path.read_text().splitlines()] == list(range(1, 501))


def test_appended_json_does_not_continue_an_incomplete_line(shared, nyc, tmp_path):
    with_backlog(nyc, 2)
    path = tmp_path / "lines"
    path.write_text('{"messageId": "1", "pay')
    for command in ["consume", "pop"]:
        with path.open("ab") as file:
            arguments = [BINARY, command, nyc.topic, "c", "--dc", "nyc", "--json", "--max", "1"]
            subprocess.run(arguments, stdout=file, env=shared.cli_env(), timeout=TIMEOUT, check=True)
    assert [json.loads(line)["messageId"] for line in path.read_text().splitlines()[1:]] == ["1", "2"]


def test_acknowledged_payloads_are_printed_in_full(shared, nyc):
    large = os.urandom(2 * MIB)
    nyc.subscribe()
    nyc.push_large(large)
    nyc.push(b"\xff")
    line = json.loads(shared.cli("consume", nyc.topic, "c", "--max", "1", "--json").stdout)
    assert base64.b64decode(line["payloadBase64"]) == large
    assert "base64:/w==" in shared.cli("pop", nyc.topic, "c", "--wait", "30s").stdout


def test_piped_message_is_published_to_a_plain_endpoint_and_fetched(shared, nyc, tmp_path):
    env = {"TRUNKLINE_ENDPOINTS": nyc.address}
    shared.cli("publish", nyc.topic, "--ack", "ordered", input="x\n", env=env)
    assert payloads(nyc.read(1)) == [b"x"]
    shared.cli("fetch", nyc.topic, "1", "--output", tmp_path / "copy", env=env)
    assert (tmp_path / "copy").read_bytes() == b"x"


@pytest.mark.parametrize("command", ["push t x", "push t --lines", "topics list", "consume t c", "lag", "cut sea"])
def test_missing_server_is_reported_at_once(shared, command):
    env = {"TRUNKLINE_ENDPOINTS": "nyc=127.0.0.1:1,sea=127.0.0.1:2", "TRUNKLINE_ADMIN": "127.0.0.1:1"}
    began = time.monotonic()
    done = shared.cli(*command.split(), input="x\n", env=env, check=False)
    assert done.returncode == 1 and "Check that the server is running" in done.stderr, done.stderr
    assert "trunkline dev" not in done.stderr, "these are not its addresses"
    assert time.monotonic() - began < 5, "retries would take about 10 s"


@pytest.mark.parametrize(
    "command, port", [("push t x", "client"), ("topics list", "client"), ("pop t c", "client"), ("status", "admin"), ("acl list", "admin")]
)
def test_wrong_port_is_named(shared, command, port):
    env = {"TRUNKLINE_ENDPOINTS": shared.admins["nyc"], "TRUNKLINE_ADMIN": shared.endpoints["nyc"]}
    done = shared.cli(*command.split(), env=env, check=False)
    assert done.returncode != 0 and f"use the {port} port" in done.stderr, done.stderr


def test_wrong_port_is_named_without_the_admin_permission(secured):
    env = {"TRUNKLINE_ENDPOINTS": secured.admins["nyc"]}
    done = secured.cli("push", "t", "x", env=env, credential=secured.principal("stranger"), check=False)
    assert "use the client port" in done.stderr, done.stderr


def test_refusing_endpoint_does_not_prevent_failover(shared, nyc):
    shared.cli("push", nyc.topic, "x", env={"TRUNKLINE_ENDPOINTS": f"127.0.0.1:1,{nyc.address}"})


def test_bash_completes_names(shared, nyc):
    nyc.subscribe()

    def complete(*words):
        script = 'source <("$0" completions bash); COMP_WORDS=("$0" "$@") COMP_CWORD=$#; _trunkline; echo "${COMPREPLY[*]}"'
        return subprocess.check_output(["bash", "-c", script, BINARY, *words], env=shared.cli_env(), text=True).split()

    wait_until(lambda: complete("pop", nyc.topic[:-1]) == [nyc.topic])
    wait_until(lambda: complete("pop", nyc.topic, "") == ["c"])
    assert complete("push", "--dc", "=", "s") == complete("cut", "s") == ["sea"]
