"""The deliveries that a consumer holds, and the rules for handing them to the application.

The rules are those of `DeliveryTerms` in pop.proto. A buffered message is handed out only while all of this holds:

- No earlier message of its key was returned to the server or, with `one_per_key`, is with the application.
- Its TTL has not passed.
- A third of its confirmed ack deadline, and nine tenths of its processing time, are left.
- Its stream, dispatcher and generation are the current ones, and the server has not rejected a token.

A message that can no longer be handed out is released, which does not count as an attempt.

This module has no I/O, locks or clocks. Times are monotonic seconds.
"""

import math
from collections import OrderedDict, deque
from dataclasses import dataclass
from typing import Any

from ._message import headers_size_of
from ._proto import get_field, message_class

# The part of the ack deadline, and of the processing time, that a message may spend in the buffer.
DEADLINE_SHARE = 2 / 3
PROCESSING_SHARE = 1 / 10
# The number of acknowledged messages whose redelivery is recognized while their acks are not committed.
FINISHED_MAX = 10_000
# While the application waits, acks and credit are urgent if they amount to this part of the held messages.
URGENT_SHARE = 1 / 16

# The partition and the ID of a message.
Job = tuple[int, int]


def ttl_left(received: Any, terms: Any) -> float:
    """Returns the seconds from the delivery of a ReceivedMessage to the end of its TTL."""
    has_ttl = received.HasField("expire_time") and terms.HasField("time")
    return (received.expire_time.ToNanoseconds() - terms.time.ToNanoseconds()) / 1e9 if has_ttl else math.inf


@dataclass(eq=False, slots=True)
class Held:
    """A delivery that the consumer has received."""

    delivery: Any
    job: Job
    # `Delivery.order`, which comes before the ID in the order of processing.
    order: int
    token: bytes
    generation: int
    # Empty if the message need not stay in order with others.
    key: bytes
    # In the ack mode "immediate", the delivery never ends, and the message is lost unless it is handed out.
    is_acknowledged: bool
    # The bytes of credit that it has used.
    size: int
    # The times from which it must not be handed out, because of its ack deadline, its processing time and its TTL.
    unconfirmed_at: float
    stale_at: float
    expires_at: float
    received_at: float
    is_taken: bool = False
    # Whether the garbage collector has freed the application's message, so that nothing can settle it.
    is_dropped: bool = False
    # Whether its stream or its dispatcher is gone, so that the server may deliver the message again.
    is_orphaned: bool = False
    # When the extension was sent that has no response yet.
    extended_at: float | None = None

    @property
    def id(self) -> int:
        return self.job[1]

    def follows(self, other: "Held") -> bool:
        return (self.order, self.id) > (other.order, other.id)


class Buffer:
    """Decides what happens to each delivery. The stream sends the tokens that it adds to `acks` and `releases`."""

    def __init__(self, max_messages: int, max_bytes: int, one_per_key: bool) -> None:
        self.one_per_key = one_per_key
        self.ack_deadline = 30.0
        self.acks: deque[bytes] = deque()
        self.releases: deque[bytes] = deque()
        # The acks that are not committed yet, with the generation and the job of each.
        self.unconfirmed: dict[bytes, tuple[int, Job] | None] = {}
        self._max_messages, self._max_bytes = max_messages, max_bytes
        self._terms = message_class("DeliveryTerms")()
        # The deliveries that are neither settled nor known to have ended, by token, and their total size.
        self._held: dict[bytes, Held] = {}
        self._bytes = 0
        # Those that the application has not taken, in the order of arrival.
        self._waiting: OrderedDict[Job, Held] = OrderedDict()
        self._busy_keys: dict[bytes, Held] = {}
        # The messages that the application is processing, even if their deliveries have ended.
        self._processing: dict[Job, Held] = {}
        # The generation and the job of each message whose ack is not committed, even if it was rejected.
        self._finished: OrderedDict[tuple[int, Job], None] = OrderedDict()
        # The unconfirmed acks that were sent during an extension. An error for such a token can belong to either.
        self._ambiguous: set[bytes] = set()
        # The number of messages to buffer. It drops to 0 when they go stale, and grows when the application has to
        # wait. Otherwise a slow worker would receive and release the same messages again and again.
        self._prefetch = max_messages
        self._may_grow = False
        # Whether the last call of `take` has found no message.
        self._is_starved = False

    def room(self) -> tuple[int, int]:
        """Returns the number of messages and bytes that the consumer can receive."""
        messages = min(self._max_messages - len(self._held), self._prefetch - len(self._waiting))
        return messages, self._max_bytes - self._bytes

    def is_urgent(self, unused_credit: int) -> bool:
        """Returns whether the unsent acks and credit should be sent now, instead of waiting for more.

        While the application works through the buffer, they wait until they amount to half of the window.
        """
        held = len(self._held)
        if not held:
            return True
        least = held * URGENT_SHARE if self._is_starved else held + unused_credit
        return len(self.acks) >= least or self.room()[0] - unused_credit >= least

    def receive(self, response: Any, now: float) -> int:
        """Buffers the deliveries of a ConsumeResponse, and returns the bytes of credit that they have used."""
        if not response.deliveries:
            return 0
        terms = response.terms
        if (terms.generation_id, terms.dispatcher_id) != (self._terms.generation_id, self._terms.dispatcher_id):
            self.orphan_all()
        self._terms.CopyFrom(terms)
        self.ack_deadline, self._may_grow = get_field(response, "ack_deadline") or self.ack_deadline, True
        stale_at = now + (get_field(terms, "processing_time_max") or math.inf) * PROCESSING_SHARE
        unconfirmed_at = now + self.ack_deadline * DEADLINE_SHARE
        # Each access to a protobuf field is slow, and so are keyword arguments.
        generation, keys_ordered, is_acknowledged = terms.generation_id, terms.keys_ordered, terms.acknowledged
        if is_acknowledged:
            unconfirmed_at = stale_at = math.inf
        used = 0
        for delivery in response.deliveries:
            received = delivery.message
            message = received.message
            key = message.binary_key or message.key.encode()
            size = len(message.payload) + len(key) + headers_size_of(message)
            held = Held(
                delivery,
                (received.partition, received.message_id),
                delivery.order,
                delivery.token,
                generation,
                key if keys_ordered else b"",
                is_acknowledged,
                size,
                unconfirmed_at,
                stale_at,
                now + ttl_left(received, terms),
                now,
            )
            used += size
            self._add(held)
        return used

    def take(self, now: float) -> Held | None:
        """Returns the next message for the application, if one may be handed out."""
        for held in self._waiting.values():
            if held.key in self._busy_keys:
                continue
            if now >= held.unconfirmed_at or now >= held.stale_at or now >= held.expires_at:
                self.sweep(now)
                return self.take(now)
            held.is_taken, self._is_starved = True, False
            if held.is_acknowledged:
                self._remove(held)
            else:
                del self._waiting[held.job]
                self._start_processing(held)
            return held
        if self._may_grow or not self._prefetch:
            self._prefetch, self._may_grow = min(2 * self._prefetch + 1, self._max_messages), False
        self._is_starved = True
        return None

    def is_still_valid(self, held: Held, now: float) -> bool:
        """Returns whether a taken message may be handed out after its download."""
        is_held = held.is_acknowledged or (held.token in self._held and not held.is_orphaned)
        return is_held and now < held.expires_at

    def sweep(self, now: float) -> None:
        """Releases the buffered messages that can no longer be handed out, and forgets abandoned ones."""
        if any(now >= min(held.unconfirmed_at, held.stale_at) for held in self._waiting.values()):
            self._prefetch = 0
            self.release_waiting()
        for held in [one for one in self._processing.values() if self._is_abandoned(one)]:
            self._settle(held)
        # The later messages of a key go too, because the server may not regard the TTL as over yet.
        keys: set[bytes] = set()
        for held in list(self._waiting.values()):
            if now >= held.expires_at or held.key in keys:
                self._release(held)
                if held.key:
                    keys.add(held.key)

    def ack(self, held: Held) -> None:
        """Acknowledges a taken message, and a redelivery of it that has arrived meanwhile."""
        self._settle(held)
        self._acknowledge(held)
        if (copy := self._waiting.get(held.job)) and copy.generation == held.generation:
            self._remove(copy)
            self._acknowledge(copy)

    def ack_range(self, token: bytes) -> None:
        self.unconfirmed[token] = None
        self.acks.append(token)

    def give_back(self, held: Held) -> None:
        """Forgets a delivery that is not acknowledged, and releases the later messages of its key."""
        self._settle(held)
        if held.key:
            for later in [one for one in self._waiting.values() if one.key == held.key and one.follows(held)]:
                self._release(later)

    def release_waiting(self) -> None:
        """Releases all buffered messages, except those that the server would not deliver again."""
        for held in [one for one in self._waiting.values() if not one.is_acknowledged]:
            self._release(held)

    def orphan_all(self) -> None:
        """Records that the stream has ended or the dispatcher has changed."""
        self.release_waiting()
        for held in self._processing.values():
            held.is_orphaned, held.extended_at = True, None

    def extend(self, now: float, only_first_waiting: bool) -> list[bytes]:
        """Returns the tokens whose deadlines to extend now."""
        due = [next(iter(self._waiting.values()), None)] if only_first_waiting else self._held.values()
        extended = [held for held in due if held and held.extended_at is None and not held.is_acknowledged]
        for held in extended:
            held.extended_at = now
        return [held.token for held in extended]

    def record_extension(self, token: bytes, has_succeeded: bool) -> None:
        if (held := self._held.get(token)) and held.extended_at is not None:
            if has_succeeded:
                held.unconfirmed_at = held.extended_at + self.ack_deadline * DEADLINE_SHARE
            held.extended_at = None

    def record_commit(self, token: bytes) -> None:
        self._ambiguous.discard(token)
        if finished := self.unconfirmed.pop(token, None):
            self._finished.pop(finished, None)

    def record_rejection(self, token: bytes) -> bool:
        """Records that a token is invalid. Returns whether the application has received its message."""
        if token in self._ambiguous:
            self._ambiguous.remove(token)
            self.acks.append(token)
            return False
        held, is_ack = self._held.get(token), token in self.unconfirmed
        self.unconfirmed.pop(token, None)
        if held or is_ack:
            # The cause, such as a seek or a failover, may have ended the other deliveries too.
            self.release_waiting()
        if held:
            self._remove(held)
        return is_ack or bool(held and held.is_taken)

    def holds(self, token: bytes) -> bool:
        return token in self._held

    def taken(self) -> list[Held]:
        return [held for held in self._held.values() if held.is_taken]

    def forgotten(self, now: float) -> list[Held]:
        """Returns the messages that the application has dropped, and that only extensions keep from ending."""
        return [held for held in self.taken() if held.is_dropped and now >= held.received_at + self.ack_deadline]

    def blocker(self) -> Held | None:
        """Returns a taken message for whose ack a buffered one waits."""
        return next((self._busy_keys[one.key] for one in self._waiting.values() if one.key in self._busy_keys), None)

    def _add(self, held: Held) -> None:
        if (held.generation, held.job) in self._finished:
            self._acknowledge(held)
            return
        if earlier := self._waiting.get(held.job):
            # That delivery has ended. The later messages of its key must not overtake the new one.
            self.give_back(earlier)
        if (running := self._processing.get(held.job)) and not self._is_abandoned(running):
            self._remove(running)
            # After a failover, the running job takes over the new delivery. Otherwise it has used up its time.
            if running.is_orphaned and running.generation == held.generation:
                running.token, running.is_orphaned, running.extended_at = held.token, False, None
                running.order = held.order
                held = running
        self._insert(held)

    def _is_abandoned(self, held: Held) -> bool:
        """Returns whether the application has dropped a message whose delivery has ended."""
        return held.is_dropped and self._held.get(held.token) is not held

    def _insert(self, held: Held) -> None:
        self._held[held.token] = held
        self._bytes += held.size
        if held.is_taken:
            self._start_processing(held)
        else:
            self._waiting[held.job] = held

    def _start_processing(self, held: Held) -> None:
        self._processing[held.job] = held
        if held.key and self.one_per_key:
            self._busy_keys[held.key] = held

    def _remove(self, held: Held) -> None:
        if self._held.get(held.token) is held:
            del self._held[held.token]
            self._bytes -= held.size
        if self._waiting.get(held.job) is held:
            del self._waiting[held.job]
        if self._busy_keys.get(held.key) is held:
            del self._busy_keys[held.key]

    def _settle(self, held: Held) -> None:
        self._remove(held)
        if self._processing.get(held.job) is held:
            del self._processing[held.job]

    def _release(self, held: Held) -> None:
        self._remove(held)
        self.releases.append(held.token)

    def _acknowledge(self, held: Held) -> None:
        if held.is_acknowledged:
            return
        finished = self.unconfirmed[held.token] = held.generation, held.job
        self.acks.append(held.token)
        if held.extended_at is not None:
            self._ambiguous.add(held.token)
        self._finished[finished] = None
        if len(self._finished) > FINISHED_MAX:
            self._finished.popitem(last=False)
