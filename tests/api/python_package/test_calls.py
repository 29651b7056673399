"""The calls of the Python package on a healthy cluster."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
import trunkline
from client import MIB, TIMEOUT, seconds, stays, wait_until
from cluster import ROOT

FIRST_EXAMPLE, WORKER_EXAMPLE = re.findall(r"```python\n(.*?)```", (ROOT / "clients/python/README.md").read_text(), re.DOTALL)


def outstanding(client):
    return client.GetSubscription().status.outstanding


def test_first_example(shared):
    script = FIRST_EXAMPLE.replace("127.0.0.1:7101", shared.endpoints["nyc"])
    assert "payload=b'hello'" in subprocess.check_output([sys.executable, "-c", script], text=True, timeout=TIMEOUT)
    assert shared.client(topic="greetings").using(consumer="printer").position() == 1


def test_worker_example_stops_on_sigterm(shared):
    orders = shared.client(topic="orders").using(consumer="billing")
    orders.push(b"5", b"not a number", b"7")
    worker = subprocess.Popen([sys.executable, "-c", WORKER_EXAMPLE], env=shared.cli_env(), stdout=subprocess.PIPE, text=True)
    try:
        assert [worker.stdout.readline() for _ in range(2)] == ["charging 5\n", "charging 7\n"]
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
    finally:
        worker.kill()
    assert orders.GetSubscription().status.lag_messages == 1


def test_pop_nack_and_ack(package, nyc, topic):
    package.subscribe(topic, "c", ack_mode="explicit")
    assert package.pop(topic, "c", wait=0) is None
    assert package.push(topic, "grüß", key="k", attributes={"a": "b"}, ack_level="ordered").message_id == 1
    first = package.pop(topic, "c")
    assert (first.id, first.payload, first.key, first.attributes, first.attempt) == (1, "grüß".encode(), "k", {"a": "b"}, 1)
    assert first.push_time.timestamp() == pytest.approx(nyc.read(1)[0].push_time.seconds, abs=1)
    first.nack()
    second = package.pop(topic, "c")
    assert (second.id, second.attempt) == (1, 2)
    second.ack()
    assert nyc.position() == 1
    assert package.list_topics(topic) == [topic]


def test_options_reach_the_server(package, nyc, topic):
    dead, europe = f"{topic}-dead", 'attributes.region = "eu"'
    package.subscribe(topic, "c", start=1, ack_deadline=1.5, filter=europe, retry_delay=(1, 8), dead_letter_topic=dead, max_attempts=3)
    options = nyc.GetSubscription().subscription.options
    assert (options.ack_deadline.ToMilliseconds(), options.filter, options.retry.min.seconds, options.retry.max.seconds) == (1500, europe, 1, 8)
    assert (options.dead_letter.topic, options.dead_letter.attempts) == (dead, 3)
    assert package.push(topic, b"", ttl=600, delay=0).message_id is None
    [received] = nyc.read(1)
    assert received.HasField("expire_time") and received.HasField("due_time")


def test_threads_share_a_client(package, nyc, topic):
    package.subscribe(topic, "c")
    sent = sorted(b"%d" % n for n in range(100))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda payload: package.push(topic, payload), sent))
        assert sorted(pool.map(lambda _: package.pop(topic, "c", ack=True).payload, sent)) == sent
    assert nyc.position() == 100


def test_large_payloads(package, topic):
    package.subscribe(topic, "c")
    sent = [os.urandom(size) for size in (MIB, MIB + 1, 100_000_000)]
    for payload in sent:
        package.push(topic, payload, key="k", ack_level="ordered")
    received = [package.pop(topic, "c", ack=True) for _ in range(2)]
    with package.consume(topic, "c") as messages:
        received.append(next(messages))
    assert [(message.key, message.payload == payload) for message, payload in zip(received, sent)] == [("k", True)] * 3


@pytest.mark.parametrize("limit", [{"max_messages": 3}, {"max_bytes": 3 * 1005}])
def test_credit_is_bounded_and_returned(package, nyc, topic, limit):
    nyc.subscribe()
    nyc.push(*[{"payload": bytes(1000), "key": "é", "attributes": {"a": "é"}}] * 50)
    with package.consume(topic, "c", **limit) as messages:
        for message in islice(messages, 40):
            message.ack()
        wait_until(lambda: nyc.position() == 40 and outstanding(nyc) == 3)
        stays(lambda: outstanding(nyc) == 3, 0.3)


def test_close_commits_acks_and_returns_other_messages(shared, nyc, topic):
    nyc.subscribe()
    nyc.push(*[b"x"] * 2502)
    with trunkline.connect(nyc.address) as client:
        taken = list(islice(client.consume(topic, "c", max_messages=3000), 2501))
        wait_until(lambda: outstanding(nyc) == 2502)
        for message in taken[:2500]:
            message.ack()
    assert nyc.position() == 2500
    assert sorted((one.message.message_id, one.attempt) for one in nyc.pop(2)) == [(2501, 2), (2502, 1)]


def test_exit_without_close_commits_acks(nyc, topic):
    nyc.subscribe()
    nyc.push(b"x")
    script = f"import trunkline; next(trunkline.connect('{nyc.address}').consume('{topic}', 'c')).ack()"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=TIMEOUT)
    assert nyc.position() == 1


def test_leases_are_renewed_until_a_nack(package, nyc, topic):
    nyc.subscribe(ack_deadline=seconds(2))
    nyc.push(b"taken", b"buffered")
    with package.consume(topic, "c", max_messages=2) as messages:
        taken = next(messages)
        wait_until(lambda: outstanding(nyc) == 2)
        stays(lambda: not nyc.poll(), 3)
        taken.nack()
        assert [(message.id, message.attempt) for message in islice(messages, 2)] == [(2, 1), (1, 2)]


def test_immediate_mode_accepts_acks(package, nyc, topic, caplog):
    package.subscribe(topic, "c", ack_mode="immediate")
    nyc.push(*[b"x"] * 6)
    assert package.pop(topic, "c", ack=True).id == 1
    with package.consume(topic, "c", max_messages=2) as messages:
        for expected, message in zip(range(2, 7), messages):
            assert message.id == expected
            message.ack()
    assert not caplog.records


def test_expired_ranges_are_reported_and_acknowledged(package, nyc, topic):
    streaming = nyc.using(consumer="stream")
    nyc.subscribe()
    streaming.subscribe()
    nyc.push(b"a", b"b")
    nyc.update_topic(retention_age=seconds(1))
    wait_until(lambda: nyc.GetTopic().earliest == 3)
    expired = []
    wait_until(lambda: package.pop(topic, "c", wait=0, on_expired=expired.append) or expired)
    with package.consume(topic, "stream", on_expired=lambda range_: (expired.append(range_), messages.stop())) as messages:
        assert not list(messages)
    assert (expired, nyc.position(), streaming.position()) == ([range(1, 3)] * 2, 2, 2)


def test_own_producer_id_deduplicates_calls(package, topic):
    results = [package.push(topic, b"x", ack_level="ordered", producer_id=b"p" * 16, sequence=1) for _ in range(2)]
    assert [(result.message_id, result.duplicate) for result in results] == [(1, False), (1, True)]


def test_push_succeeds_at_the_producer_limit(package, nyc, topic):
    for _ in range(5):
        nyc.Push(messages=[{"producer_id": b"\xff" * 4 + os.urandom(12), "producer_sequence": 1} for _ in range(1000)], ack_level="ACK_LEVEL_ORDERED")
    assert package.push(topic, b"x", ack_level="ordered").message_id == 5001


def test_failed_pushes_do_not_exhaust_the_gaps(package, topic, monkeypatch):
    monkeypatch.setattr("trunkline._producer.FAILURES_MAX", 1)
    first = package._producer._id
    with pytest.raises(trunkline.NotStoredError):
        package.push(topic, b"x", key="k" * 2000)
    assert not package.push(topic, b"x", ack_level="ordered").duplicate
    assert package._producer._id != first


def test_invalid_push_is_not_stored(package, topic):
    for name, payload, key in [("no spaces", b"", ""), (topic, b"", "k" * 1025), (topic, bytes(100_000_001), "")]:
        with pytest.raises(trunkline.NotStoredError) as raised:
            package.push(name, payload, key=key)
        assert (raised.value.code.name, raised.value.retryable) == ("INVALID_ARGUMENT", False)
    with pytest.raises(TypeError):
        package.push(topic, 5)


def test_missing_subscription_is_an_error(package, nyc, topic):
    nyc.CreateTopic()
    for call in (package.pop, lambda *names: next(package.consume(*names))):
        with pytest.raises(trunkline.TrunklineError, match="^NOT_SUBSCRIBED"):
            call(topic, "c")


@pytest.mark.parametrize("endpoints", ["", "nyc", "https://host:7101", ["a:1", "b"]])
def test_invalid_endpoints_are_rejected(endpoints):
    with pytest.raises(ValueError, match="HOST:PORT"):
        trunkline.connect(endpoints)


def test_only_push_raises_not_stored(package, topic):
    with pytest.raises(trunkline.TrunklineError, match="^INVALID") as raised:
        package.subscribe(topic, "c", start=0)
    assert type(raised.value) is trunkline.TrunklineError


def test_errors_name_the_invalid_argument(package, topic, tmp_path):
    key = tmp_path / "key.json"
    key.write_text('{"private_key":"secret"}')
    for error, name, call in [
        (TypeError, "attributes", lambda: package.push(topic, b"", attributes={"a": 1})),
        (ValueError, "start", lambda: package.subscribe(topic, "c", start="first")),
        (TypeError, "retry_delay", lambda: package.subscribe(topic, "c", retry_delay=5)),
        (TypeError, "wait", lambda: package.pop(topic, "c", wait=None)),
        (TypeError, "timeout", lambda: trunkline.connect(timeout=None)),
        (ValueError, "token", lambda: trunkline.connect(token="secret.tokn")),
        (ValueError, "token", lambda: trunkline.connect(token=str(key))),
    ]:
        with pytest.raises(error, match=f"^{name} ") as raised:
            call()
        assert "secret" not in str(raised.value)


def test_forked_client_is_rejected(package, topic, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="fork"):
        patch.setattr(os, "getpid", lambda: 0)
        package.push(topic, b"x")


def test_tls_with_a_token_or_a_certificate(secured, topic, tmp_path, monkeypatch):
    for name, value in secured.admin().env().items():
        monkeypatch.setenv(name, value)
    with trunkline.connect(secured.edge) as client:
        client.subscribe(topic, "c")
        client.push(topic, bytes(2 * MIB))
        assert len(client.pop(topic, "c").payload) == 2 * MIB
    directory = secured.certs.authority().issue(tmp_path, "stranger")
    with trunkline.connect(secured.endpoints["nyc"], cert=directory / "tls.crt", cert_key=directory / "tls.key") as client:
        with pytest.raises(trunkline.NotStoredError, match="^PERMISSION_DENIED: .*stranger"):
            client.push(topic, b"x")


def test_rejected_token_is_replaced_once(secured, topic):
    tokens = iter(["invalid"])
    with trunkline.connect(secured.edge, ca=secured.ca, token=lambda: next(tokens, secured.admin().token)) as client:
        assert client.list_topics(topic) == []
    with trunkline.connect(secured.edge, ca=secured.ca, token=lambda: os.urandom(8).hex()) as client:
        with pytest.raises(trunkline.TrunklineError, match="^UNAUTHENTICATED"):
            next(client.consume(topic, "c"))
