"""Everything that an unstarted task can wait for in a worker."""

from __future__ import annotations

from greenworker.base.records import record


@record
class Wait:
    """``reason`` is a word for programs, and ``text`` completes the sentence "The task waits for ...".

    With ``looks_ahead``, the worker raises its prefetch meanwhile even on RabbitMQ, where that costs much, so that
    other queues are not held up. That is pointless if their tasks would wait too, or if the wait is short.
    """

    reason: str
    text: str
    looks_ahead: bool = True


SLOT = Wait("slots", "a free slot", looks_ahead=False)
LOOP = Wait("loop", "its turn in the event loop", looks_ahead=False)
CONNECTION = Wait("pool", "a database connection")
DATABASE = Wait("database", "its turn in the database", looks_ahead=False)
PROJECT_POOL = Wait("pool", "a connection pool or asyncio loop of the project")
CHILD = Wait("child", "a child process")
ONE_AT_A_TIME = Wait("max_running", "the end of the last run, since it runs one at a time")
RATE = Wait("rate", "its rate limit")
HOST = Wait("host", "the limit of a host that it calls")
PERMIT = Wait("max_running", "a permit of its limits")
LIMIT_STORE = Wait("limit_store", "the limit store, which does not answer")
START_LOG = Wait("quarantine", "the record of its earlier runs")
QUARANTINE = Wait("quarantine", "its turn among the tasks that were running when a worker crashed")
