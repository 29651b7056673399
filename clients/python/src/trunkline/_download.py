"""The download of payloads above 1 MiB."""

from collections import deque
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from typing import Any

import grpc
import xxhash

from ._connection import ATTEMPT_TIMEOUT, SLOW_BYTES_PER_SECOND, Attempt, Connection
from ._errors import TrunklineError
from ._proto import encode


class Downloader:
    """Returns the payloads of received messages.

    It keeps the chunks of the last download that did not reach the application. If that message is received again, its
    download resumes, so that it finishes even if each delivery is too short for all of it.
    """

    def __init__(self, connection: Callable[[], Connection]) -> None:
        self._connection = connection
        # At most one pair of a LargePayload, which has the size and the checksum, and its first chunks.
        self._kept: deque[tuple[Any, list[bytes]]] = deque(maxlen=1)

    def keep(self, received: Any, payload: bytes) -> None:
        """Keeps a downloaded payload that cannot be used, because its delivery has ended."""
        self._kept.append((received.large, [payload]))

    async def payload(self, topic: str, received: Any, consumer: str = "", token: bytes = b"") -> bytes:
        """Returns the payload of a ReceivedMessage.

        With the `consumer` and `token` of a delivery, the server restarts the ack deadline while a rate quota delays
        the download.
        """
        if not received.HasField("large"):
            return bytes(received.message.payload)
        request = encode("FetchRequest", topic=topic, message_id=received.message_id, consumer=consumer, token=token)
        request.partition = received.partition
        chunks = self._take_kept(received.large)
        most_chunks = len(chunks)

        async def run(attempt: Attempt) -> bytes:
            nonlocal most_chunks
            if sum(map(len, chunks)) < received.large.bytes:
                request.first_chunk = len(chunks)
                # A download that waits for a quota is silent for up to 7 s.
                async with aclosing(replace(attempt, timeout=ATTEMPT_TIMEOUT).stream("Fetch", request)) as responses:
                    async for response in responses:
                        if response.data:
                            chunks.append(response.data)
                        is_waiting = not response.data and not response.HasField("payload")
                        if is_waiting or len(chunks) > most_chunks:
                            most_chunks = max(most_chunks, len(chunks))
                            attempt.restart_timeout()
            payload = b"".join(chunks)
            if xxhash.xxh3_64_intdigest(payload) != received.large.checksum:
                chunks.clear()
                raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the downloaded payload does not match its checksum")
            return payload

        try:
            return await self._connection().retry(run, received.large.bytes / SLOW_BYTES_PER_SECOND)
        except BaseException:
            if chunks:
                self._kept.append((received.large, chunks))
            raise

    def _take_kept(self, large: Any) -> list[bytes]:
        try:
            kept = self._kept.pop()
        except IndexError:
            return []
        if kept[0] == large:
            return kept[1]
        self._kept.append(kept)
        return []
