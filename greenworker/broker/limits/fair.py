"""Fairness: the key by which a task's calls take turns, and the names of the side queues for their backlogs."""

from __future__ import annotations

import functools
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from greenworker.base.records import record
from greenworker.broker.limits.notation import WHOLE_TASK, LimitKey
from greenworker.broker.limits.store import SideQueue
from greenworker.errors import EncodeError

MAX_CACHED_LENGTH = 200  # of a key whose digest is cached


@record
class Fairness:
    """It ``is_implied`` if it comes from the key of ``max_running``, and not from ``fair``."""

    task: str
    key: LimitKey
    is_implied: bool = False

    @property
    def name(self) -> str:
        """What its side queues have as their ``task``."""
        return f"{self.task} in turns {self.key.notation}"

    def digest(self, args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any]) -> str:
        """Return what identifies a call's key, in all task names."""
        value = self.key.value(args, kwargs, headers)
        if type(value) is int or (type(value) is str and len(value) <= MAX_CACHED_LENGTH):
            return _cached_digest(self.key.name, value)
        try:
            return self.key.digest("fair", value)
        except EncodeError:  # no task should fail for the sake of its turn, so this counts as a call without the key
            return self.key.digest("fair", None)

    def side(self, queue: str, digest: str, priority: int) -> SideQueue:
        """Return a key's side queue. Each task name and priority has its own, so that none waits behind another."""
        return SideQueue(queue, self.name, f"{digest}_{zlib.crc32(self.name.encode()):08x}_{priority}")


@functools.lru_cache(1_000)
def _cached_digest(name: str, value: str | int) -> str:
    """Saves a tenth of the time that it takes to park a message."""
    return replace(WHOLE_TASK, name=name).digest("fair", value)


def digest_and_priority(side: SideQueue) -> tuple[str, int]:
    """Return what was passed to ``Fairness.side``."""
    digest, _, priority = side.key.split("_")
    return digest, int(priority)
