"""Finds the open responses that their task is not reading, perhaps because it waits for another call.

A task may open all its streams before it reads the first, hand a response to another thread, or give one up halfway
with an exception that keeps it open. It may also wait for a lock or a pooled connection whose holder waits for a call,
which nothing here can see. So a response that stays unread for ABANDONED_AFTER stops counting.
"""

from __future__ import annotations

from dataclasses import dataclass

# All in seconds
POLL_INTERVAL = 0.5
UNREAD_AFTER = 2.0  # if the task has not begun to read
GATHERED_AFTER = 0.1  # the same, if its run has left another one unread: it may be opening many before it reads any
GATHERING_POLL_INTERVAL = 0.05
PAUSED_AFTER = 5.0  # between two reads
STALLED_AFTER = 60.0  # in one read. Its server may be thinking, but the waiting call may also block its event loop.
ABANDONED_AFTER = 30.0  # without any read

NOT_BEGUN = (0, False)  # the state of a Reading

# In place of a run's id
RUN_ENDED = 0
NO_RUN = 1  # as in a batch, or in a thread of the project that no task has started


class Reading:
    """A context manager for each read of one response."""

    def __init__(self, *, is_in_read: bool = False) -> None:
        self._count = 0
        self.is_in_read = is_in_read

    def __enter__(self) -> None:
        self._count += 1
        self.is_in_read = True

    def __exit__(self, *exc_info: object) -> None:
        self.is_in_read = False

    def state(self) -> tuple[int, bool]:
        """Return a number that grows from 0 as the response is read, and whether a read is waiting for the server."""
        return self._count, self.is_in_read


@dataclass(slots=True)
class _Response:
    reading: Reading
    state: tuple[int, bool]
    changed_at: float
    run_id: int
    is_reported: bool = False

    def timeout(self, *, is_gathering: bool) -> float:
        count, is_active = self.state
        if is_active:
            return STALLED_AFTER
        if count:
            return PAUSED_AFTER
        return GATHERED_AFTER if is_gathering else UNREAD_AFTER


class OpenResponses:
    """Only one thread may call the last two methods. Any thread may call the rest, and so may a finalizer."""

    def __init__(self) -> None:
        self._responses: dict[int, _Response] = {}  # by the number of the call
        self.gathering_runs: set[int] = set()  # their ids, as of the last ``take_unread``

    def add(self, number: int, run_id: int, reading: Reading, now: float) -> None:
        self._responses[number] = _Response(reading, reading.state(), now, run_id)

    def discard(self, number: int) -> None:
        self._responses.pop(number, None)

    def is_being_read(self, number: int) -> bool:
        """Return whether a thread is in a read of that response."""
        response = self._responses.get(number)
        return response is not None and response.reading.is_in_read

    def take_unread(self, now: float) -> list[int]:
        """Return the calls whose responses have turned out to be unread. Each is returned once."""
        unread = []
        gathering_runs = set()
        for number, response in self._responses.copy().items():
            state = response.reading.state()
            timeout = response.timeout(is_gathering=response.run_id in self.gathering_runs)
            if state != response.state:
                response.state, response.changed_at = state, now
            elif now > response.changed_at + timeout and not response.is_reported:
                response.is_reported = True
                unread.append(number)
            if response.is_reported and response.state == NOT_BEGUN:
                gathering_runs.add(response.run_id)
        self.gathering_runs = gathering_runs - {RUN_ENDED, NO_RUN}
        return unread

    def abandoned(self, now: float) -> list[int]:
        """Return the calls whose responses nobody has read for a long time, as of the last ``take_unread``."""
        old = (pair for pair in self._responses.copy().items() if now > pair[1].changed_at + ABANDONED_AFTER)
        return [number for number, response in old if not response.state[1]]
