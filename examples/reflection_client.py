"""The basic calls, from server reflection alone:

pip install grpcio grpcio-reflection
python3 reflection_client.py [HOST:PORT] [--ca FILE] [--token TOKEN|FILE] [--cert FILE --cert-key FILE]
"""
import argparse
import os
from pathlib import Path

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase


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


class Trunkline:
    def __init__(self, address, **credentials):
        self.channel = open_channel(address, **credentials)
        self.pool = DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel))

    def call(self, service, method, **fields):
        described = self.pool.FindServiceByName(f"trunkline.v1.{service}").FindMethodByName(method)
        request, response = GetMessageClass(described.input_type), GetMessageClass(described.output_type)
        stub = self.channel.unary_unary(f"/trunkline.v1.{service}/{method}", request.SerializeToString, response.FromString)
        return stub(request(**fields), timeout=10)

    def push(self, topic, message):
        return self.call("PushService", "Push", topic=topic, messages=[{"payload": message}]).results[0]

    def subscribe(self, topic, consumer):
        return self.call("PopService", "Subscribe", topic=topic, consumer=consumer).subscription

    def pop(self, topic, consumer):
        """Returns the next delivery, or None. It is delivered again unless it is acknowledged."""
        deliveries = self.call("PopService", "Pop", topic=topic, consumer=consumer, wait={"seconds": 5}).deliveries
        return deliveries[0] if deliveries else None

    def ack(self, topic, consumer, delivery):
        self.call("PopService", "Ack", topic=topic, consumer=consumer, tokens=[delivery.token])

    def list_topics(self):
        return [topic.name for topic in self.call("TopicService", "ListTopics").topics]


if __name__ == "__main__":
    trunkline = Trunkline(**parse_arguments())
    trunkline.subscribe("greetings", "python")
    print("receipt:", trunkline.push("greetings", b"hello from Python").receipt)
    delivery = trunkline.pop("greetings", "python")
    print("message", delivery.message.message_id, "says", delivery.message.message.payload.decode())
    trunkline.ack("greetings", "python", delivery)
    print("topics:", ", ".join(trunkline.list_topics()))
