"""The names of keys in Redis: kombu's, so that greenworker and Celery can share queues, and greenworker's own.

greenworker's own keys all have the prefix ``greenworker:``. The main ones:

* ``sessions``, a sorted set: a consumer's session -> when its lease runs out (milliseconds of Redis' clock)
* ``held:SESSION``, a sorted set: the tag of each message that the session has taken and not settled -> its number,
  counted in the order of taking
* ``parked``, a sorted set: a queue's key, NUL, a message -> when the message is due (milliseconds)
* ``published:ID``, a string: the result of a publish, kept for a while so that a second try does not publish twice
* ``start:ID:RETRIES``, a string: a redelivered task that runs, or was running when its process died (task_stores.py)
* ``sweeper``, a string: a lock, held by the consumer that is looking for messages of dead consumers
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions

PRIORITY_STEPS = (0, 3, 6, 9)  # kombu's: a queue has a list for each, and 0 is delivered first
SEPARATOR = "\x06\x16"  # kombu's, between parts of a key or of a binding
UNACKED = "unacked"  # a hash: tag -> JSON of [message, exchange, routing key]
UNACKED_INDEX = "unacked_index"  # a sorted set: tag -> when it was taken (seconds)

OWN_PREFIX = "greenworker:"
SESSIONS = f"{OWN_PREFIX}sessions"
PARKED = f"{OWN_PREFIX}parked"
SWEEPER = f"{OWN_PREFIX}sweeper"
HELD_PREFIX = f"{OWN_PREFIX}held:"
TAG_PREFIX = "gw:"  # marks greenworker's tags in ``unacked``, where Celery's are plain UUIDs


@record
class Layout:
    """How kombu's clients name their keys: by the transport options ``global_keyprefix``, ``sep``, ``priority_steps``.

    Each Link puts the ``prefix`` before all keys, greenworker's own included. Only what stands in the arguments of a
    script, or in patterns, has to be given it by others.
    """

    prefix: str = ""
    separator: str = SEPARATOR
    steps: Sequence[int] = PRIORITY_STEPS

    @classmethod
    def of(cls, options: ConnectionOptions) -> Layout:
        """The layout of a broker; a results store has no such options."""
        if options.section != "broker":
            return KOMBUS
        steps = tuple(sorted(options.priority_steps)) or PRIORITY_STEPS
        return cls(options.global_keyprefix, options.sep or SEPARATOR, steps)


KOMBUS = Layout()


def queue_key(queue: str, priority: int, layout: Layout = KOMBUS) -> str:
    """The list of ``queue`` for messages of this priority."""
    step = layout.steps[bisect(layout.steps, priority) - 1]
    return f"{queue}{layout.separator}{step}" if step else queue


def queue_keys(queue: str, layout: Layout = KOMBUS) -> tuple[str, ...]:
    """All lists of a queue, in the order in which they are emptied."""
    return tuple(queue_key(queue, step, layout) for step in layout.steps)


def held_key(session: str) -> str:
    """The set of the tags that a session holds."""
    return f"{HELD_PREFIX}{session}"


def tag_of(session: str, number: int) -> str:
    """The tag of the ``number``-th message that a session took. It is never used for another one."""
    return f"{TAG_PREFIX}{session}:{number}"


def number_of(tag: str) -> int:
    """The number in a tag made by ``tag_of``."""
    return int(tag.rpartition(":")[2])


def published_key(publish_id: str) -> str:
    """The key that holds the result of a publish."""
    return f"{OWN_PREFIX}published:{publish_id}"


def start_key(key: str) -> str:
    """The key for the start of a redelivered task; ``key`` is the task's id and retries."""
    return f"{OWN_PREFIX}start:{key}"


def bindings_key(exchange: str) -> str:
    """kombu's binding table of an exchange, a set."""
    return f"_kombu.binding.{exchange}"


def permanent_bindings_key(exchange: str) -> str:
    """The set of an exchange's bindings whose queues do not expire. kombu keeps the binding table while it has any."""
    return f"_kombu.binding_permanent.{exchange}"


def fanout_channel(database: int, exchange: str, routing_key: str) -> str:
    """The channel on which kombu broadcasts the messages of a fanout exchange."""
    return f"/{database}.{exchange}" + (f"/{routing_key}" if routing_key else "")
