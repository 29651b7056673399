"""The protobuf messages and gRPC methods of the API."""

from functools import cache
from importlib import resources
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

# A private pool cannot conflict with stubs that the application has generated from another version of the protos.
_POOL: Any = descriptor_pool.DescriptorPool()
_FILES = descriptor_pb2.FileDescriptorSet.FromString((resources.files("trunkline") / "api.binpb").read_bytes())
for _file in _FILES.file:
    _POOL.Add(_file)


@cache
def message_class(name: str, package: str = "trunkline.v1") -> Any:
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"{package}.{name}"))


def methods(channel: grpc.Channel) -> dict[str, Any]:
    """Returns the methods of the public services, by name."""
    found = {}
    for service in ("trunkline.v1.PopService", "trunkline.v1.PushService", "trunkline.v1.TopicService"):
        for method in _POOL.FindServiceByName(service).methods:
            bind = {
                "Consume": channel.stream_stream,
                "PushStream": channel.stream_stream,
                "Fetch": channel.unary_stream,
            }
            request, response = message_class(method.input_type.name), message_class(method.output_type.name)
            found[method.name] = bind.get(method.name, channel.unary_unary)(
                f"/{service}/{method.name}", request.SerializeToString, response.FromString
            )
    return found


def duration(seconds: float | None) -> dict[str, int] | None:
    """Returns the value for a Duration field. None leaves the field unset."""
    return None if seconds is None else {"seconds": int(seconds), "nanos": int((seconds - int(seconds)) * 1e9)}
