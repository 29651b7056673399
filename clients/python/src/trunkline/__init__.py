"""Client for Trunkline, a geo-distributed PubSub service. Start with `connect`."""

import pkgutil

from ._client import Client, connect
from ._consumer import Consumer
from ._errors import MaybeStoredError, NotStoredError, TrunklineError
from ._message import Message
from ._producer import PushResult

__all__ = [
    "Client",
    "Consumer",
    "MaybeStoredError",
    "Message",
    "NotStoredError",
    "PushResult",
    "TrunklineError",
    "connect",
]

# Stubs that an application generates from the protos are named `trunkline.v1`. This keeps them importable.
__path__ = pkgutil.extend_path(__path__, __name__)
