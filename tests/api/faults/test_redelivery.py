"""Only real failures count as delivery attempts, and the count survives a handover."""

import subprocess

from client import TIMEOUT, ids, tokens, wait_until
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
