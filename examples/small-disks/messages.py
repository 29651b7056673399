"""Pushes numbered messages of 100 kB, or reads them from the start and fails if one differs: messages.py ACTION COUNT"""

import hashlib
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import confluent_kafka  # type: ignore[import-not-found, unused-ignore]
import trunkline

TOPIC = "history"
BATCH = 10


def payload(number: int) -> bytes:
    return hashlib.shake_128(b"%d" % number).digest(100_000)


def push(count: int) -> None:
    with trunkline.connect() as client:
        for first in range(0, count, BATCH):
            client.push_batch(TOPIC, [payload(number) for number in range(first, first + BATCH)], ack_level="ordered")
    print(f"The producer has pushed {count} messages of 100 kB.")


def from_kafka() -> Iterator[bytes | None]:
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": os.environ["KAFKA"],
            "group.id": "checker",
            "auto.offset.reset": "earliest",
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": os.environ["TRUNKLINE_CA"],
            "sasl.mechanism": "PLAIN",
            "sasl.username": "token",
            "sasl.password": Path(os.environ["TRUNKLINE_TOKEN"]).read_text().strip(),
            "log_level": 2,
        }
    )
    consumer.subscribe([TOPIC])
    while message := consumer.poll(60):
        yield message.value()


def from_subscription() -> Iterator[bytes | None]:
    with trunkline.connect() as client:
        client.subscribe(TOPIC, "checker", start="earliest")
        with client.consume(TOPIC, "checker") as messages:
            for message in messages:
                message.ack()
                yield message.payload


def check(reader: str, payloads: Iterable[bytes | None], count: int) -> None:
    for number, received in enumerate(payloads):
        if received != payload(number):
            sys.exit(f"{reader} has received something else in place of message {number}.")
        if number == count - 1:
            print(f"{reader} has received all {count} messages, in order.")
            return
    sys.exit(f"{reader} has not received all messages.")


action, count = sys.argv[1], int(sys.argv[2])
if action == "push":
    push(count)
elif action == "kafka":
    check("The Kafka consumer", from_kafka(), count)
else:
    check("The subscription", from_subscription(), count)
