"""The unary calls and the raw payloads of the HTTP API. test_docs.py also runs its guide."""

import base64
import contextlib
import gzip
import os
import socket
import subprocess

import pytest
from harness.client import MIB, RECORD, payloads, stays, wait_until
from harness.record_batch import key_in
from trunkline.v1.message_pb2 import Message
from harness.web import ORIGIN, Web

BINARY = bytes(range(256))
SUBSCRIPTION = "subscriptions/c"


@pytest.mark.gate
def test_push_keeps_the_body_and_the_parameters(web, client):
    pushed = web.push(BINARY, key="ä &=", attribute=["a=b=c", "empty="], ttl="1h")
    assert wait_until(lambda: web.ok("GET", f"/v1/receipts/{pushed['receipt']}")["state"] == "ordered")
    web.push(b"")
    assert web.ok("POST", "messages", gzip.compress(b"packed"), {"Content-Encoding": "gzip"}, ackLevel="ordered")["messageId"] == "3"
    first, *_ = received = client.read(3)
    assert payloads(received) == [BINARY, b"", b"packed"] and first.HasField("expire_time")
    assert (first.message.key, dict(first.message.attributes)) == ("ä &=", {"a": "b=c", "empty": ""})
    assert base64.b64decode(web.ok("GET", "messages", maxMessages=1)["messages"][0]["payloadBase64"]) == BINARY
    assert (web.call("GET", "messages/1").body, web.call("GET", "messages/4").status) == (BINARY, 404)

    assert "messageId" not in web.push(b"later", delay="1h")
    [waiting] = web.ok("GET", "delayed")["messages"]
    assert web.ok("POST", "delayed/cancel", {"delayIds": [waiting["delayId"]]})["cancelled"] == "1"


def test_record_fields_round_trip(plain, nyc):
    time = "1970-01-02T00:00:00Z"
    plain.push(b"", nullPayload="true", binaryKey="/w==", header=["h=/g==", "n", "h=bGFzdA=="], timestamp=time)
    assert nyc.read(1)[0].message == Message(**RECORD)
    [read] = plain.ok("GET", "messages")["messages"]
    with plain.events(lastEventId="0") as events:
        assert [next(events) for _ in range(2)][1] == ("message", "1", read)
    headers = [{"name": "h", "value": "/g=="}, {"name": "n", "value": None}, {"name": "h", "value": "bGFzdA=="}]
    fields = {"nullPayload": True, "key": "", "binaryKey": "/w==", "headers": headers, "attributes": {"h": "last"}, "timestamp": time}
    assert read.pop("pushTime") and read == {"messageId": "1", "partition": 0} | fields
    assert plain.call("GET", "messages/1").status == 404
    assert plain.call("POST", "messages", b"x", nullPayload="true").json()["error"]["message"].startswith("nullPayload cannot")


@pytest.mark.gate
def test_batch_is_pushed_in_order_and_its_retry_is_deduplicated(web) -> None:
    contents = [{"payload": "ä,\n", "key": "k", "attributes": {"a": "b"}}, {"payloadBase64": "/w=="}, {"nullPayload": True}]
    messages = [one | {"producerId": "checkout-1", "producerSequence": number} for number, one in enumerate(contents, 1)]
    for is_retry in (False, True):
        results = web.ok("POST", "", {"messages": messages}, ackLevel="ordered")["results"]
        assert [(one["messageId"], one["duplicate"]) for one in results] == [(number, is_retry) for number in "123"]
    assert web.push(b"", producerId="checkout-1", producerSequence=3)["duplicate"]
    read = wait_until(lambda: len(found := web.ok("GET", "messages")["messages"]) == 3 and found)
    assert all(one.items() <= message.items() for one, message in zip(contents, read))


def test_invalid_batch_stores_nothing(plain) -> None:
    valid = {"payload": "x"}
    for messages, expected in [
        ([], "messages must not be empty"),
        ([valid, {"payload": 1}], "messages[1].payload must be a string"),
        ([valid, valid | {"producerSequence": 1}], "messages[1].producerId must not be empty"),
        ([valid, {"payload": "x" * (MIB + 1)}], "messages[1].payload is 1048577 bytes long"),
        ([{"payload": "," * MIB}] * 5, "messages has 5242880 bytes"),
    ]:
        response = plain.call("POST", "", {"messages": messages})
        assert response.error == (400, "INVALID", {"stored": "no"}) and response.json()["error"]["message"].startswith(expected)
    assert plain.call("POST", "", {"messages": [valid]}, requireTopic="true").status == 404
    # At the path for one message, JSON is a payload.
    assert plain.push({"messages": [valid, valid]})["messageId"] == "1"
    assert plain.call("GET", "messages/1", wait="20s").body.startswith(b'{"messages"')


def test_compressed_batch_is_popped_as_single_messages(plain, nyc):
    assert plain.ok("PUT", "", {"compression": "zstd"})["topic"]["options"]["compression"] == "zstd"
    nyc.subscribe()
    nyc.push(b"a" * 1_000, b"b" * 1_000)
    deliveries = wait_until(lambda: plain.ok("POST", f"{SUBSCRIPTION}/pop", maxMessages=2, wait="5s")["deliveries"])
    assert [one["message"]["payload"] for one in deliveries] == ["a" * 1_000, "b" * 1_000]
    plain.ok("POST", f"{SUBSCRIPTION}/ack", {"tokens": [one["token"] for one in deliveries]})
    wait_until(lambda: nyc.position() == 2)


def test_calls_name_a_partition(plain):
    assert plain.ok("PUT", "", {"partitions": 3})["topic"]["options"]["partitions"] == 3
    large = os.urandom(MIB + 1)
    pushed = [plain.push(large, partition=2), plain.push(b"keyed", key=key_in(1, 3))]
    assert [(one["partition"], one["messageId"]) for one in pushed] == [(2, "1"), (1, "1")]
    assert plain.call("GET", "messages/1", partition=2, wait="20s").body == large
    assert [one["payload"] for one in plain.ok("GET", "messages", partition=1, wait="20s")["messages"]] == ["keyed"]
    unnamed = plain.call("POST", "messages", b"x", producerId="p", producerSequence=1)
    for response in (unnamed, plain.call("GET", "messages"), plain.call("GET", "messages/1"), plain.call("GET", "messages", partition=3)):
        assert response.error == (409, "WRONG_PARTITION", {"stored": "no", "partitions": "3"})
    assert plain.ok("POST", "tickets")["topicId"] == plain.ok("GET", "")["topic"]["topicId"]
    options = plain.ok("PATCH", "", {"declaredLostBelow": 1, "partitionsLostBelow": {"2": 2}})["topic"]["options"]
    assert (options["partitions"], options["partitionsLostBelow"]) == (3, {"2": "2"})


@pytest.mark.parametrize("size, is_chunked", [(MIB, False), (MIB + 1, True), (15 * MIB + 1, False)])
def test_large_payload_round_trips(web, size, is_chunked):
    payload = os.urandom(size)
    assert web.push(iter([payload]) if is_chunked else payload, key="k")["messageId"] == "1"
    downloaded = web.call("GET", "messages/1", wait="20s")
    assert downloaded.status == 200, downloaded.headers
    assert downloaded.body == payload and downloaded.headers["Content-Length"] == str(size)
    [message] = web.ok("GET", "messages")["messages"]
    assert (message["key"], "large" in message) == ("k", size > MIB)


def test_oversized_and_interrupted_pushes_store_nothing(plain, nyc):
    nyc.CreateTopic()
    response = plain.call("POST", "messages", b"x", {"Content-Length": "100000001"})
    assert response.error == (400, "INVALID", {"stored": "no"}) and "body is 100000001" in response.json()["error"]["message"]
    for announced in (1_000, 2 * MIB):
        with contextlib.closing(plain.connect()) as connection:
            connection.request("POST", f"/v1/topics/{nyc.topic}/messages", bytes(announced - 1), {"Content-Length": str(announced)})
    assert plain.push(b"whole")["messageId"] == "1"
    stays(lambda: nyc.GetTopic().watermark <= 1, 0.3)


def test_push_that_is_reset_without_an_error_stores_nothing(plain, nyc):
    def frame(kind, payload, flags=0, stream=1):
        return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload

    def literal(text):
        return bytes([len(text)] if len(text) < 127 else [127, len(text) - 127]) + text.encode()

    data, headers, reset, settings, end_headers, no_error = 0, 1, 3, 4, 4, bytes(4)
    fields = {":method": "POST", ":scheme": "http", ":authority": plain.address, ":path": f"/v1/topics/{plain.topic}/messages"}
    block = b"".join(b"\0" + literal(name) + literal(value) for name, value in fields.items())
    with socket.create_connection(plain.address.rsplit(":", 1)) as connection:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(settings, b"", stream=0))
        connection.sendall(frame(headers, block, end_headers) + frame(data, b"the first half"))
        plain.push(b"before")
        connection.sendall(frame(reset, no_error))
        plain.push(b"after")
        stays(lambda: nyc.GetTopic().watermark <= 2, 0.3)


def test_retry_in_another_datacenter_and_the_cli_is_a_duplicate(shared, plain):
    producer = {"producerId": "checkout-1", "producerSequence": 7}
    shared.cli("push", plain.topic, "x", "--producer", "checkout-1", "--sequence", "7", "--ack", "ordered")
    retried = Web(shared.endpoints["sea"], plain.topic).push(b"x", **producer)
    assert (retried["messageId"], retried["duplicate"]) == ("1", True)


def test_only_a_token_acknowledges(web, client):
    def pop():
        [delivery] = wait_until(lambda: web.ok("POST", f"{SUBSCRIPTION}/pop", wait="5s")["deliveries"])
        return delivery["message"]["payload"], delivery["attempt"], {"tokens": [delivery["token"]]}

    assert web.call("POST", f"{SUBSCRIPTION}/pop").error[:2] == (404, "NOT_SUBSCRIBED")
    web.ok("PUT", SUBSCRIPTION)
    client.push(b"a", b"b")
    (*first, first_tokens), (*second, second_tokens) = pop(), pop()
    assert (first, second) == (["a", 1], ["b", 1])
    web.ok("POST", f"{SUBSCRIPTION}/extend", first_tokens | {"deadline": "10m"})
    web.ok("POST", f"{SUBSCRIPTION}/ack", second_tokens)
    web.ok("POST", f"{SUBSCRIPTION}/nack", first_tokens)
    *again, tokens = pop()
    assert again == ["a", 2]
    web.ok("POST", f"{SUBSCRIPTION}/ack", tokens)
    wait_until(lambda: web.ok("GET", SUBSCRIPTION)["subscription"]["position"] == "2")
    web.ok("POST", f"{SUBSCRIPTION}/seek", {"to": {"earliest": {}}})
    assert web.call("POST", f"{SUBSCRIPTION}/ack", tokens).error[:2] == (409, "DELIVERY_EXPIRED")


def test_patch_changes_only_what_it_names(web):
    web.ok("PUT", "", {"retentionAge": "2d", "labels": {"a": "b"}})
    assert web.call("PUT", "", {"retentionAge": "3d"}).error[:2] == (409, "OPTIONS_DIFFER")
    options = web.ok("PATCH", "", {"defaultAckLevel": "ordered"})["topic"]["options"]
    assert (options["defaultAckLevel"], options["retentionAge"], options["labels"]) == ("ordered", "172800s", {"a": "b"})
    assert web.call("PATCH", "", {}).status == 400

    web.ok("PUT", SUBSCRIPTION, {"ackMode": "explicit", "retry": {"min": "500ms"}})
    web.ok("PATCH", SUBSCRIPTION, {"filter": 'attributes.type = "a"'})
    assert web.ok("PUT", SUBSCRIPTION, {"ackMode": "explicit"})["created"] is False
    assert web.call("PUT", SUBSCRIPTION, {"filter": ""}).error[:2] == (409, "OPTIONS_DIFFER")
    options = web.ok("PATCH", SUBSCRIPTION, updateMask="retry")["subscription"]["options"]
    assert options["ackMode"] == "explicit" and "retry" not in options
    assert web.ok("GET", "subscriptions")["subscriptions"] == web.ok("GET", "/v1/subscriptions", topic=web.topic)["subscriptions"] != []
    assert [one["name"] for one in web.ok("GET", "/v1/topics", prefix=web.topic)["topics"]] == [web.topic]
    assert web.ok("DELETE", SUBSCRIPTION) == web.ok("DELETE", "") == {"deleted": True}


def test_unknown_paths_and_methods_get_json(web):
    response = web.call("DELETE", "messages")
    assert (response.error[0], response.headers["Allow"]) == (405, "POST, GET")
    assert all("/openapi.json" in web.call("GET", path).json()["error"]["message"] for path in ("pop", "/v1/other"))


def test_response_to_head_has_no_body_in_http2(plain):
    for path, status in {"/": "200", "/v1/topics": "405"}.items():
        command = ["curl", "-sS", "--noproxy", "*", "--http2-prior-knowledge", "--head", f"http://{plain.address}{path}"]
        assert subprocess.check_output(command, text=True).split()[1] == status


@pytest.mark.parametrize("path", ["/v1/topics", "/v1/projects/trunkline/topics"])
def test_only_configured_origins_pass_cors(web, path):
    def allowed(method, origin):
        asks = {"Access-Control-Request-Method": "GET", "Access-Control-Request-Headers": "authorization"} if method == "OPTIONS" else {}
        response = (anonymous if asks else web).call(method, path, None, {"Origin": origin} | asks)
        assert response.headers["Vary"] == "origin" and "Access-Control-Allow-Credentials" not in response.headers
        return response.status, response.headers["Access-Control-Allow-Origin"], response.headers["Access-Control-Allow-Headers"]

    anonymous = Web(web.address, credential=web.credential.but(token=None))
    assert (allowed("OPTIONS", ORIGIN), allowed("GET", ORIGIN)) == ((204, ORIGIN, "authorization"), (200, ORIGIN, None))
    # The plaintext cluster also lists "*", which must have no effect there.
    for origin in (f"{ORIGIN}.evil.example", "null"):
        assert (allowed("OPTIONS", origin), allowed("GET", origin)) == ((403, None, None), (200 if web.context else 403, None, None))


def test_other_pages_cannot_use_an_open_cluster(plain):
    assert plain.call("POST", "messages", b"x", {"Origin": "https://evil.example", "Content-Type": "text/plain"}).status == 403
    assert plain.call("GET", "").status == 404
    plain.push(b"x")
    # After DNS rebinding, a page's GET requests have its own host name and no Origin.
    assert [plain.call("GET", path, None, {"Host": "evil.example:7101"}).status for path in ("messages/1", "events")] == [403, 403]
    assert plain.call("GET", "messages/1", wait="20s").headers["Cross-Origin-Resource-Policy"] == "same-origin"
