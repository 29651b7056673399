"""Keeps a forked process from using the state of its parent."""

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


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
