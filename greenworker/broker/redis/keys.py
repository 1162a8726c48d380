"""Redis key names: kombu's, so that greenworker and Celery can share queues, and greenworker's own.

greenworker's keys all start with ``greenworker:``. The main ones are:

* ``sessions``, a sorted set: consumer session -> expiry of its lease (milliseconds, by Redis' clock)
* ``failed``, ``failed:ID`` and two more: the tasks that have failed (failed_tasks.py)
* ``heads``, a hash: side queue of ``ordered`` -> tag of the last message that was taken from it
* ``held:SESSION``, a sorted set: tag of each unsettled message of the session -> its sequence number
* ``idle:QUEUE``, a sorted set: session that waits for a message -> since when (consumer/line.py)
* ``parked``, a sorted set of messages that are delayed on the broker: list key, NUL, message -> due time (milliseconds)
* ``popped:QUEUE``, a list that has a message only for an instant (consumer/blocking_pops.py)
* ``published:ID``, a string: the receipt of a publish, kept for a while so that a retry does not publish twice
* ``searched:QUEUE:DIGEST``, a string: exists during the pause between two searches past the same task names
* ``start:ID:RETRIES``, a string: a redelivered task that is running, or was when its process died (task_stores.py)
* ``sweeper``, a string: the lock of the consumer that is restoring the messages of dead consumers
"""

from __future__ import annotations

import zlib
from bisect import bisect
from collections.abc import Iterable, Sequence

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions

PRIORITY_STEPS = (0, 3, 6, 9)  # kombu's default: a queue has one list per step, and 0 is delivered first
SEPARATOR = "\x06\x16"  # kombu's default, between the parts of a key or a binding
UNACKED = "unacked"  # a hash: tag -> JSON of [message, exchange, routing key]
UNACKED_INDEX = "unacked_index"  # a sorted set: tag -> time of delivery (seconds)

OWN_PREFIX = "greenworker:"
SESSIONS = f"{OWN_PREFIX}sessions"
PARKED = f"{OWN_PREFIX}parked"
HEADS = f"{OWN_PREFIX}heads"
SWEEPER = f"{OWN_PREFIX}sweeper"
HELD_PREFIX = f"{OWN_PREFIX}held:"
WAKEUP_PREFIX = f"{OWN_PREFIX}wakeup:"  # followed by a session: its pub/sub channel
TAG_PREFIX = "gw:"  # distinguishes greenworker's tags in ``unacked`` from Celery's, which are plain UUIDs


@record
class Layout:
    """The key layout that kombu's transport options ``global_keyprefix``, ``sep`` and ``priority_steps`` define.

    RedisConnection adds ``prefix`` to all keys, including greenworker's own. Callers need to add it only to keys in
    script arguments and patterns.
    """

    prefix: str = ""
    separator: str = SEPARATOR
    steps: Sequence[int] = PRIORITY_STEPS

    @classmethod
    def of(cls, options: ConnectionOptions) -> Layout:
        """Return the layout for these options. Result stores have only a prefix."""
        if options.section != "broker":
            return cls(options.global_keyprefix)
        steps = tuple(sorted(options.priority_steps)) or PRIORITY_STEPS
        return cls(options.global_keyprefix, options.sep or SEPARATOR, steps)

    def step_of(self, priority: int) -> int:
        """Return the step whose list has the messages of this priority."""
        return self.steps[bisect(self.steps, priority) - 1]


DEFAULT_LAYOUT = Layout()


def queue_key(queue: str, priority: int, layout: Layout = DEFAULT_LAYOUT) -> str:
    """Return the key of the list of ``queue`` for this priority."""
    step = layout.step_of(priority)
    return f"{queue}{layout.separator}{step}" if step else queue


def queue_keys(queue: str, layout: Layout = DEFAULT_LAYOUT) -> tuple[str, ...]:
    """Return the keys of all lists of a queue, in the order in which they are consumed."""
    return tuple(queue_key(queue, step, layout) for step in layout.steps)


def held_key(session: str) -> str:
    """Return the key of the set of tags that a session holds."""
    return f"{HELD_PREFIX}{session}"


def line_key(queue: str) -> str:
    """Return the key of the line of a queue's idle consumers."""
    return f"{OWN_PREFIX}idle:{queue}"


def popped_key(queue: str) -> str:
    """Return the key of the list into which a blocking pop moves a message of ``queue``."""
    return f"{OWN_PREFIX}popped:{queue}"


def searched_key(queue: str, tasks: Iterable[str]) -> str:
    """Return the key that exists while searches of ``queue`` past these task names pause."""
    digest = zlib.crc32(ascii(sorted(tasks)).encode())
    return f"{OWN_PREFIX}searched:{queue}:{digest:x}"


def tag_of(session: str, number: int) -> str:
    """Return the tag of a session's ``number``-th message. Tags are never reused."""
    return f"{TAG_PREFIX}{session}:{number}"


def number_of(tag: str) -> int:
    """Return the sequence number in a tag from ``tag_of``."""
    return int(tag.rpartition(":")[2])


def published_key(publish_id: str) -> str:
    """Return the key of a publish receipt."""
    return f"{OWN_PREFIX}published:{publish_id}"


def start_key(key: str) -> str:
    """Return the key of a redelivered task's start record. ``key`` is the task's id and retry count."""
    return f"{OWN_PREFIX}start:{key}"


def bindings_key(exchange: str) -> str:
    """Return the key of kombu's binding table for an exchange, a set."""
    return f"_kombu.binding.{exchange}"


def permanent_bindings_key(exchange: str) -> str:
    """Return the key of the bindings whose queues never expire. kombu keeps the binding table while there are any."""
    return f"_kombu.binding_permanent.{exchange}"


def fanout_channel(database: int, exchange: str, routing_key: str) -> str:
    """Return the pub/sub channel on which kombu broadcasts the messages of a fanout exchange."""
    return f"/{database}.{exchange}" + (f"/{routing_key}" if routing_key else "")
