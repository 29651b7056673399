"""Pushes, consumes and copies messages with Trunkline's own clients and commands."""

import json
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import trunkline
from interfaces.load import BACKLOG, OUTSTANDING, OUTSTANDING_BYTES, Load


def _python_client(load: Load) -> trunkline.Client:
    credential = load.cluster.admin()
    client = trunkline.connect(load.address, ca=credential.ca, token=credential.token)
    client.describe_topic(BACKLOG)
    return client


async def push_python(load: Load) -> None:
    messages = [trunkline.NewMessage(payload, attributes=load.shape.headers() or None) for payload in load.shape.payloads()]

    def push(_thread: int) -> int:
        count = 0
        while load.seconds_left():
            count += len(client.push_batch(topic, messages))
        return count

    threads = load.shape.calls_in_flight
    with load.new_topic() as topic, _python_client(load) as client, ThreadPoolExecutor(threads) as pool, load.timed():
        load.count = sum(pool.map(push, range(threads)))


async def consume_python(load: Load) -> None:
    consumer = load.new_subscription()
    with (
        _python_client(load) as client,
        load.timed(),
        client.consume(BACKLOG, consumer, max_messages=OUTSTANDING, max_bytes=OUTSTANDING_BYTES) as messages,
    ):
        for message in messages:
            message.ack()
            load.count += 1
            if load.has_consumed_all() or not load.seconds_left():
                break


def _environment(load: Load) -> Any:
    return load.cluster.cli_env() | {"TRUNKLINE_ENDPOINTS": load.address}


def _header_flags(load: Load) -> list[str]:
    return [f"--attribute={name}={value}" for name, value in load.shape.headers().items()]


def _run_rust_client(load: Load, *arguments: str) -> None:
    command = [str(load.rust_client), f"--duration={load.duration * 1000:.0f}ms", *arguments]
    with load.timed():
        load.count = int(subprocess.check_output(command, input=load.shape.payloads()[0], env=_environment(load)))


async def push_rust(load: Load) -> None:
    window = load.shape.messages_per_call * load.shape.calls_in_flight
    with load.new_topic() as topic:
        _run_rust_client(load, f"--window={window}", "push", topic, *_header_flags(load))


async def consume_rust(load: Load) -> None:
    consumer = load.new_subscription()
    _run_rust_client(load, f"--window={OUTSTANDING}", "consume", BACKLOG, consumer, f"--max={load.shape.backlog}")


async def push_cli(load: Load) -> None:
    payloads = load.shape.payloads()
    lines = b"".join(payload + b"\n" for payload in payloads)
    with load.new_topic() as topic, load.timed():
        command = [load.cluster.binary, "push", topic, "--lines", *_header_flags(load)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=_environment(load)) as process:
            assert process.stdin
            while load.seconds_left():
                process.stdin.write(lines)
                load.count += len(payloads)
        assert process.returncode == 0


async def consume_cli(load: Load) -> None:
    """Writes JSON lines to a file. With a pipe, the command would wait for its reader after each message."""
    command = [load.cluster.binary, "consume", BACKLOG, load.new_subscription(), "--json", f"--max={load.shape.backlog}"]
    with _new_path(load).open("w+b") as file, load.timed():
        with subprocess.Popen(command, stdout=file, env=_environment(load)) as process:
            timer = threading.Timer(load.seconds_left(), process.send_signal, [signal.SIGINT])
            timer.start()
        timer.cancel()
        # Counting the lines would add to the measured time. One consumer receives them in the order of their IDs.
        file.seek(max(file.tell() - load.shape.payload_bytes - 4096, 0))
        load.count = int(json.loads(file.readlines()[-1])["messageId"])
    assert load.has_consumed_all() or not load.seconds_left(), f"the command ended with {process.returncode}"


def _copy_backlog(load: Load, *arguments: str | Path) -> None:
    with load.timed():
        load.cluster.cli(*arguments, "--dc=nyc")
        load.count = load.shape.backlog


def _new_path(load: Load) -> Path:
    return Path(load.cluster.directory, "data", load.new_name())


async def backup(load: Load) -> None:
    """Needs a cluster whose only messages are those of the backlog."""
    _copy_backlog(load, "backup", "create", "--to", _new_path(load))


async def export(load: Load) -> None:
    _copy_backlog(load, "export", BACKLOG, "--to", _new_path(load))


async def restore(load: Load) -> None:
    location = Path(load.cluster.directory, "data", "backup")
    if not location.exists():
        load.cluster.cli("backup", "create", "--to", location)
    _copy_backlog(load, "backup", "restore", "--from", location, "--topic", BACKLOG, "--as", load.new_name())


async def import_(load: Load) -> None:
    file = Path(load.cluster.directory, "data", "export.jsonl")
    if not file.exists():
        load.cluster.cli("export", BACKLOG, "--to", file)
    _copy_backlog(load, "import", load.new_name(), "--from", file)
