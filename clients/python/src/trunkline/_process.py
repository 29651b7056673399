"""Keeps a forked process from using the state of its parent."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

T = TypeVar("T")

# The seconds that a fork waits at most for one block of `delaying_forks`.
FORK_WAIT_MAX = 1.0

_forks = 0
# Held during a fork. It is reentrant, because a signal handler may fork too.
_fork_lock = threading.RLock()
# One event for each running block of `delaying_forks`, which is set at its end.
_blocks: set[threading.Event] = set()


def _before_fork() -> None:
    _fork_lock.acquire()
    for ended in _blocks.copy():
        ended.wait(FORK_WAIT_MAX)


def _after_fork_in_parent() -> None:
    _fork_lock.release()


def _after_fork_in_child() -> None:
    global _forks, _fork_lock
    _forks, _fork_lock = _forks + 1, threading.RLock()
    _blocks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Makes forks wait for the calls of a background thread, because grpcio cannot fork safely during a call."""
    ended = threading.Event()
    with _fork_lock:
        _blocks.add(ended)
    try:
        yield
    finally:
        _blocks.discard(ended)
        ended.set()


def current_process() -> tuple[int, int]:
    """Identifies this process. It needs both parts, because PIDs are reused and a fork in C code runs no hooks."""
    return os.getpid(), _forks


class PerProcess(Generic[T]):
    """A value that each process creates on first use."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        # A child keeps the values of its parent, so that it does not run their finalizers.
        self._values: dict[tuple[int, int], T] = {}

    def get(self) -> T:
        process = current_process()
        return self._values.get(process) or self._values.setdefault(process, self._create())
