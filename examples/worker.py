"""Pushes orders and processes them, in Python with generated stubs. Run from the root of the repository:

pip install grpcio-tools googleapis-common-protos
mkdir stubs; python3 -m grpc_tools.protoc -I proto --python_out=stubs --grpc_python_out=stubs proto/trunkline/v1/*.proto
PYTHONPATH=stubs python3 examples/worker.py [HOST:PORT] [--ca FILE] [--token TOKEN|FILE] [--cert FILE --cert-key FILE]
"""
import argparse
import os
import queue
import signal
import sys
import threading
import uuid
from pathlib import Path

import grpc
from trunkline.v1.message_pb2 import Message
from trunkline.v1.pop_pb2 import ACK_MODE_EXPLICIT, ConsumeNack, ConsumeRequest, ConsumeStart, FetchRequest, SubscribeRequest, SubscriptionOptions
from trunkline.v1.pop_pb2_grpc import PopServiceStub
from trunkline.v1.push_pb2 import PushRequest
from trunkline.v1.push_pb2_grpc import PushServiceStub

TOPIC, CONSUMER, ORDERS = "orders", "python", 5


def push(channel):
    # A producer ID and sequence numbers make it safe to retry the push after any error.
    producer = uuid.uuid4().bytes
    orders = [
        Message(payload=f"order {number}".encode(), producer_id=producer, producer_sequence=number)
        for number in range(1, ORDERS + 1)
    ]
    for result in PushServiceStub(channel).Push(PushRequest(topic=TOPIC, messages=orders), timeout=10).results:
        if result.HasField("error"):
            raise RuntimeError(result.error.message)


def size(message):
    """Returns the bytes that a message counts against the credit: its payload, key and attributes."""
    texts = [message.key, *message.attributes.keys(), *message.attributes.values()]
    return len(message.payload) + sum(len(text.encode()) for text in texts)


def payload(channel, received):
    """Returns the payload of a message. One above 1 MiB is not part of the delivery, and must be downloaded."""
    if not received.HasField("large"):
        return received.message.payload
    chunks = PopServiceStub(channel).Fetch(FetchRequest(topic=TOPIC, message_id=received.message_id), timeout=60)
    return b"".join(chunk.data for chunk in chunks)


def process(channel, delivery):
    """Returns the ack or nack for a delivery."""
    order = payload(channel, delivery.message).decode()
    if order == "order 3" and delivery.attempt == 1:
        print(order, "cannot be done now", flush=True)
        return dict(nacks=[ConsumeNack(token=delivery.token)])
    print(order, "done at attempt", delivery.attempt, flush=True)
    return dict(acks=[delivery.token])


def work(channel):
    requests, stopped = queue.SimpleQueue(), threading.Event()

    def stop(*_):
        # Sending `stop` before closing releases the unacknowledged messages, so that they do not count as failed attempts.
        stopped.set()
        requests.put(ConsumeRequest(stop=True))
        requests.put(None)

    # Each delivery uses up credit: one message and its size in bytes. Every ack or nack below returns both.
    start = ConsumeStart(topic=TOPIC, consumer=CONSUMER)
    requests.put(ConsumeRequest(start=start, credit_messages=10, credit_bytes=1 << 20))
    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)
    done, expired_tokens = 0, set()
    for response in PopServiceStub(channel).Consume(iter(requests.get, None)):
        for error in response.errors:
            print("an ack or nack failed, so its message may be delivered again:", error.status.message, file=sys.stderr)
        # The subscription's position cannot pass expired messages until their range is acknowledged.
        for expired in response.expired:
            print("messages", getattr(expired, "from"), "to", expired.to - 1, "have expired", file=sys.stderr)
            expired_tokens.add(expired.token)
            requests.put(ConsumeRequest(acks=[expired.token]))
        for delivery in response.deliveries:
            if stopped.is_set():
                break
            try:
                requests.put(ConsumeRequest(**process(channel, delivery), credit_messages=1, credit_bytes=size(delivery.message.message)))
            except BrokenPipeError:
                stop()
        # These acks are committed.
        done += len(set(response.acked) - expired_tokens)
        if done >= ORDERS:
            stop()


def open_channel(address, ca=None, token=None, cert=None, cert_key=None):
    """Any of the credentials turns TLS on. `token` is a token or a file; the others are PEM files."""
    if not (ca or token or cert or cert_key):
        return grpc.insecure_channel(address)
    credentials = grpc.ssl_channel_credentials(*(Path(file).read_bytes() if file else None for file in (ca, cert_key, cert)))
    if token:
        token = Path(token).read_text().strip() if os.path.exists(token) else token
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(token))
    return grpc.secure_channel(address, credentials)


def parse_arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("address", nargs="?", default="127.0.0.1:7101")
    for name in ("ca", "token", "cert", "cert-key"):
        variable = f"TRUNKLINE_{name.upper().replace('-', '_')}"
        parser.add_argument(f"--{name}", default=os.environ.get(variable), help=f"default: ${variable}")
    return vars(parser.parse_args())


if __name__ == "__main__":
    with open_channel(**parse_arguments()) as channel:
        options = SubscriptionOptions(ack_mode=ACK_MODE_EXPLICIT)
        PopServiceStub(channel).Subscribe(SubscribeRequest(topic=TOPIC, consumer=CONSUMER, options=options), timeout=10)
        push(channel)
        work(channel)
