"""The base of the result stores in SQL databases, which announce nothing and so are polled."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, nullcontext

from greenworker.broker.results.store import BufferedResults, OnAnnouncement, is_final, require_final
from greenworker.protocol.results import ResultMeta

EXPIRY_INTERVAL = 30.0  # seconds
MIN_POLL, MAX_POLL = 0.005, 0.1  # seconds between polls while waiting for a result


class PolledResults(BufferedResults):
    """Implements the waiting parts of ResultStore."""

    poll_interval = 0.05  # one query serves hundreds of callers

    def get(self, task_id: str) -> ResultMeta | None:
        raise NotImplementedError

    def subscribed(self, task_id: str, on_announcement: OnAnnouncement) -> AbstractContextManager[object]:
        return nullcontext()

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        deadline, poll = time.monotonic() + timeout, MIN_POLL
        while not is_final(meta := self.get(task_id)):
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                break
            time.sleep(min(poll, remaining))
            poll = min(poll * 1.5, MAX_POLL)
        return require_final(meta, task_id, timeout)
