"""Only real failures count as delivery attempts, and the count survives a handover."""

import signal
import subprocess
import sys

import pytest
from client import TIMEOUT, ids, seconds, tokens, wait_until
from cluster import BINARY
from trunkline.v1.pop_pb2 import ACK_MODE_ON_NEXT_POP


def test_clean_restarts_cause_no_dead_letters(shared, nyc):
    dead = nyc.using(topic=f"{nyc.topic}-dead")
    dead.CreateTopic()
    nyc.subscribe(dead_letter={"topic": dead.topic, "attempts": 3})
    nyc.push(*[b"x" * 40_000] * 60, batch=30)
    for _ in range(3):
        # Like `trunkline consume | head -1`: it prefetches everything, and stops when its output is closed.
        with subprocess.Popen([BINARY, "consume", nyc.topic, "c"], env=shared.cli_env(), stdout=subprocess.PIPE) as worker:
            worker.stdout.readline()
            wait_until(lambda: nyc.GetSubscription().status.outstanding >= 20)
            worker.stdout.close()
            worker.wait(TIMEOUT)

    def drained():
        if deliveries := nyc.poll():
            nyc.Ack(tokens=tokens(deliveries))
        return nyc.position() == 60

    wait_until(drained)
    assert dead.GetTopic().watermark == 0


PYTHON_WORKER = """
import signal, sys, trunkline
with trunkline.connect(sys.argv[1]) as client, client.consume(sys.argv[2], "c") as messages:
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: messages.stop())
    for message in messages:
        message.ack()
        print(message.payload, flush=True)
"""
STOPS = [(worker, how) for worker in ("consume", "pop", "python") for how in ("SIGINT", "SIGTERM", "closed-pipe")]


@pytest.mark.parametrize("worker, how", STOPS)
def test_stopped_client_leaves_no_failed_attempts(shared, nyc, worker, how):
    nyc.subscribe()
    # Each message is larger than a pipe's buffer, so the worker blocks while it holds further messages.
    nyc.push(*[b"x" * 100_000] * 60, batch=30)
    command = {
        "consume": [BINARY, "consume", nyc.topic, "c"],
        "pop": [BINARY, "pop", nyc.topic, "c", "--max", "10", "--wait", "30s"],
        "python": [sys.executable, "-c", PYTHON_WORKER, nyc.address, nyc.topic],
    }[worker]
    with subprocess.Popen(command, env=shared.cli_env(), stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        wait_until(lambda: nyc.GetSubscription().status.outstanding > 1)
        if how == "closed-pipe":
            process.stdout.close()
        else:
            process.send_signal(getattr(signal, how))
            process.stdout.read()
        process.wait(TIMEOUT)
    wait_until(lambda: nyc.GetSubscription().status.outstanding == 0)
    rest = nyc.pop(60 - nyc.position())
    assert {(one.attempt, one.nacks) for one in rest} == {(1, 0)}


def test_sigterm_ends_a_client_whose_output_is_not_read(shared, nyc):
    nyc.subscribe()
    nyc.push(b"x" * 500_000)
    with subprocess.Popen([BINARY, "consume", nyc.topic, "c"], env=shared.cli_env(), stdout=subprocess.PIPE) as process:
        process.stdout.read(1)
        process.terminate()
        assert process.wait(TIMEOUT) == 130


def test_hung_stream_dead_letters_only_its_first_message(nyc):
    dead = nyc.using(topic=f"{nyc.topic}-dead")
    nyc.subscribe(ack_deadline=seconds(1), dead_letter={"topic": dead.topic, "attempts": 2})
    nyc.push(b"poison")
    with nyc.consume() as hung:
        hung.take(1)
        nyc.push(b"healthy")
        while (delivery := hung.take(1)[0]).message.message_id == 1 or delivery.attempt < 4:
            pass
    wait_until(lambda: nyc.position() == 1)
    assert [one.message.payload for one in dead.read(1)] == [b"poison"]
    assert (ids(nyc.pop()), dead.GetTopic().watermark) == ([2], 1)


def test_crashing_message_is_dead_lettered_alone(nyc):
    dead = nyc.using(topic=f"{nyc.topic}-dead")
    dead.CreateTopic()
    nyc.subscribe(dead_letter={"topic": dead.topic, "attempts": 3})
    nyc.push(b"poison", *[b"healthy"] * 9)
    processed = set()

    def run_worker():
        with nyc.consume() as stream:
            while wait_until(lambda: not stream.is_idle() or nyc.position() == 10) and nyc.position() < 10:
                (delivery,) = stream.take(1)
                if ids([delivery]) == [1]:
                    break
                stream.send(acks=[delivery.token])
                stream.take(1, "acked")
                processed.update(ids([delivery]))
        return nyc.position() == 10

    wait_until(run_worker)
    assert processed == set(range(2, 11))
    assert [one.message.payload for one in dead.read(1)] == [b"poison"]


def test_attempts_survive_a_clean_stop(processes):
    client = processes.launch(["nyc"]).client()
    client.subscribe(ack_mode=ACK_MODE_ON_NEXT_POP, dead_letter={"topic": "dead", "attempts": 10})
    client.push(b"poison")
    assert [client.pop()[0].attempt for _ in range(4)] == [1, 2, 3, 4]
    processes.stop("nyc-front")
    processes.restart("nyc-front")
    # The fourth delivery was still outstanding, so it need not count as a failure.
    assert client.pop()[0].attempt in (4, 5)
