"""The upload of payloads above 1 MiB."""

from collections.abc import Iterator
from contextlib import aclosing
from typing import Any

import grpc
import xxhash

from ._connection import Attempt
from ._errors import TrunklineError
from ._proto import message_class

CHUNK_BYTES = 1 << 18


async def upload(attempt: Attempt, message: Any, payload: bytes, fields: dict[str, Any]) -> Any:
    """Pushes one message on its own stream, and returns its PushResult. `fields` are those of the first request."""

    def requests() -> Iterator[Any]:
        new = message_class("PushStreamRequest")
        yield new(large={"message": message, "payload_bytes": len(payload)}, **fields)
        for offset in range(0, len(payload), CHUNK_BYTES):
            data = payload[offset : offset + CHUNK_BYTES]
            yield new(chunk={"data": data, "checksum": xxhash.xxh3_64_intdigest(data)})

    async with aclosing(attempt.stream("PushStream", requests())) as stream:
        async for response in stream:
            if response.throttled:
                attempt.restart_timeout()
            if response.results:
                return response.results[0].result
    raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the stream ended without a result")
