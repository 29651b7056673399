"""Lets one implementation serve both threads and asyncio.

Every call is written once, as a coroutine that waits only through this module. An event loop awaits the coroutine as
usual. `block` instead runs it in the calling thread, where each wait blocks and the coroutine never suspends.
"""

import asyncio
import contextlib
import functools
import math
import queue
import threading
import time
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")

_is_blocking = ContextVar("trunkline_is_blocking", default=False)


def is_blocking() -> bool:
    """Returns whether the current coroutine is run by `block`."""
    return _is_blocking.get()


def block(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to its end in this thread."""
    previous = _is_blocking.set(True)
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    finally:
        _is_blocking.reset(previous)
    raise AssertionError("a blocking call has awaited something outside of this module")


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Returns the blocking form of a coroutine method, with the same signature and documentation."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return block(method(self, *args, **kwargs))

    functools.update_wrapper(call, method)
    return call


def in_background(name: str, function: Callable[[], object]) -> None:
    """Calls `function` in a thread that does not keep the process alive."""
    threading.Thread(target=function, name=f"trunkline-{name}", daemon=True).start()


async def let_others_run() -> None:
    """Yields to the event loop, if there is one."""
    if not is_blocking():
        await asyncio.sleep(0)


class Notifier:
    """Wakes the threads and tasks that wait for a condition. It takes no lock, so a signal handler can use it."""

    def __init__(self) -> None:
        self._waiters: set[_Thread | _Task] = set()

    def notify(self) -> None:
        """Makes all waiters check their conditions again. Call it after the change."""
        for waiter in self._waiters.copy():
            self._waiters.discard(waiter)
            waiter.wake()

    async def wait_for(self, check: Callable[[], T], timeout: float = math.inf) -> T:
        """Returns the first true result of `check`, or its last result after `timeout` seconds."""
        if result := check():
            return result
        deadline = time.monotonic() + timeout
        while True:
            waiter = _Thread() if is_blocking() else _Task()
            self._waiters.add(waiter)
            try:
                if (result := check()) or (remaining := deadline - time.monotonic()) <= 0:
                    return result
                # A signal that arrives in another thread is handled only when the main thread wakes up.
                await waiter.sleep(min(remaining, 1))
            finally:
                self._waiters.discard(waiter)


class _Thread:
    def __init__(self) -> None:
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    def wake(self) -> None:
        self._wakeups.put(None)

    async def sleep(self, seconds: float) -> None:
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=seconds)


class _Task:
    def __init__(self) -> None:
        self._loop, self._woken = asyncio.get_running_loop(), asyncio.Event()

    def wake(self) -> None:
        # The loop may have been closed while this task was waiting.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._woken.set)

    async def sleep(self, seconds: float) -> None:
        timer = self._loop.call_later(seconds, self._woken.set)
        try:
            await self._woken.wait()
        finally:
            timer.cancel()
