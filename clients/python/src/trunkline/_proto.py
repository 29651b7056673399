"""The protobuf messages and gRPC methods of the API, and the conversion between their fields and Python values.

| field         | Python value                                                                  |
|---------------|-------------------------------------------------------------------------------|
| Duration      | seconds, or a `timedelta`                                                     |
| Timestamp     | a `datetime` with a time zone                                                 |
| StartPosition | "earliest", "latest", a message ID or a `datetime`                            |
| enum          | the spelling of the command line, such as "one-at-a-time"; "_" can replace "-" |
| other message | a dict                                                                        |
"""

from collections.abc import Mapping
from datetime import datetime, timedelta, timezone
from functools import cache
from importlib import resources
from typing import Any, Literal

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import FieldDescriptor

Seconds = float | timedelta
Position = Literal["earliest", "latest"] | int | datetime

# 100 years. No option allows more, and a Duration can hold it.
SECONDS_MAX = 100 * 365 * 86_400

# A private pool cannot conflict with stubs that the application has generated from another version of the protos.
_POOL: Any = descriptor_pool.DescriptorPool()
_FILES = descriptor_pb2.FileDescriptorSet.FromString((resources.files("trunkline") / "api.binpb").read_bytes())
for _file in _FILES.file:
    _POOL.Add(_file)

_SCALARS: dict[int, type] = {
    FieldDescriptor.TYPE_BOOL: bool,
    FieldDescriptor.TYPE_BYTES: bytes,
    FieldDescriptor.TYPE_STRING: str,
}


@cache
def message_class(name: str, package: str = "trunkline.v1") -> Any:
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"{package}.{name}"))


def methods(channel: grpc.Channel) -> dict[str, Any]:
    """Returns the methods of the public services, by name."""
    found = {}
    for service in (f"trunkline.v1.{name}Service" for name in ("Log", "Pop", "Push", "Topic")):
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


def to_seconds(name: str, value: object, most: float = SECONDS_MAX, least: float = 0) -> float:
    """Validates the argument `name`, which is a duration."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {value!r}")
    if not least <= seconds <= most:
        raise ValueError(f"{name} must be from {least:,} to {most:,} seconds, not {value!r}")
    return seconds


def to_count(name: str, value: object, most: int, least: int = 1) -> int:
    """Validates the argument `name`, which is a whole number."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be an int, not {value!r}")
    if not least <= value <= most:
        raise ValueError(f"{name} must be from {least:,} to {most:,}, not {value:,}")
    return value


def encode(kind: str, /, **fields: Any) -> Any:
    """Returns the message of type `kind` with these fields. Raises a TypeError or ValueError that names a bad field."""
    message = message_class(kind)()
    for name, value in fields.items():
        if value is not None:
            set_field(message, name, value, name)
    return message


def set_field(message: Any, name: str, value: Any, argument: str) -> None:
    """Sets a field, unless `value` is None. Errors call the value `argument`."""
    if value is None:
        return
    field, target = message.DESCRIPTOR.fields_by_name[name], getattr(message, name)
    if field.message_type and not hasattr(target, "extend"):
        _set_message(target, field.message_type, value, argument)
    elif hasattr(target, "extend"):
        target.extend(value if field.message_type else [_scalar(field, one, argument) for one in value])
    else:
        setattr(message, name, _scalar(field, value, argument))


def _scalar(field: Any, value: Any, argument: str) -> Any:
    if field.enum_type:
        spellings = _spellings(field.enum_type)
        if not isinstance(value, str) or (spelling := value.lower().replace("_", "-")) not in spellings:
            raise ValueError(f"{argument} must be one of {', '.join(map(repr, spellings))}, not {value!r}")
        return spellings[spelling]
    if field.type not in _SCALARS:
        return to_count(argument, value, (1 << (32 if field.type == FieldDescriptor.TYPE_UINT32 else 64)) - 1, 0)
    if not isinstance(value, _SCALARS[field.type]):
        raise TypeError(f"{argument} must be a {_SCALARS[field.type].__name__}, not {type(value).__name__}")
    return value


def _set_message(target: Any, kind: Any, value: Any, argument: str) -> None:
    match kind.name, value:
        case "Duration", _:
            target.FromMicroseconds(round(to_seconds(argument, value) * 1e6))
        case "Timestamp", datetime() if value.utcoffset() is not None:
            target.FromDatetime(value)
        case "Timestamp", _:
            raise TypeError(f"{argument} must be a datetime with a time zone, not {value!r}")
        case "StartPosition", "earliest" | "latest":
            getattr(target, value).SetInParent()
        case "StartPosition", int() | datetime():
            set_field(target, "message_id" if isinstance(value, int) else "time", value, argument)
        case "StartPosition", _:
            raise ValueError(f'{argument} must be "earliest", "latest", a message ID or a datetime, not {value!r}')
        case _, Mapping() if _is_map(kind) and kind.fields_by_name["key"].type != FieldDescriptor.TYPE_STRING:
            for number, inner in value.items():
                target[_scalar(kind.fields[0], number, argument)] = _scalar(kind.fields[1], inner, argument)
        case _, Mapping() if _is_map(kind):
            for name, text in value.items():
                if not (isinstance(name, str) and isinstance(text, str)):
                    raise TypeError(f"{argument} must map str to str, but {name!r} maps to {type(text).__name__}")
                target[name] = text
        case _, Mapping():
            target.SetInParent()
            for name, inner in value.items():
                if name not in kind.fields_by_name:
                    raise TypeError(f"{argument} has no field {name!r}; it has {', '.join(kind.fields_by_name)}")
                set_field(target, name, inner, f"{argument}.{name}")
        case _ if getattr(value, "DESCRIPTOR", None) is kind:
            target.CopyFrom(value)
        case _:
            raise TypeError(f"{argument} must be a dict, not {type(value).__name__}")


def decode(message: Any) -> dict[str, Any]:
    """Returns all fields of a message."""
    return {name: get_field(message, name) for name in message.DESCRIPTOR.fields_by_name}


def get_field(message: Any, name: str) -> Any:
    """Returns a field, or None if it is a message or an enum that is not set."""
    field, value = message.DESCRIPTOR.fields_by_name[name], getattr(message, name)
    if field.enum_type:
        return next((text for text, number in _spellings(field.enum_type).items() if number == value), None)
    if hasattr(value, "extend"):
        return [decode(one) if field.message_type else one for one in value]
    if not field.message_type:
        return value
    if _is_map(field.message_type):
        return dict(value)
    if not message.HasField(name):
        return None
    match field.message_type.name:
        case "Duration":
            return value.ToNanoseconds() / 1e9
        case "Timestamp":
            return value.ToDatetime(timezone.utc)
        case "StartPosition":
            at = value.WhichOneof("at") or "latest"
            return at if at in ("earliest", "latest") else get_field(value, at)
    return decode(value)


@cache
def _is_map(kind: Any) -> bool:
    return bool(kind.GetOptions().map_entry)


@cache
def _spellings(enum: Any) -> dict[str, int]:
    prefix = enum.values[0].name.removesuffix("UNSPECIFIED")
    return {value.name.removeprefix(prefix).lower().replace("_", "-"): value.number for value in enum.values[1:]}
