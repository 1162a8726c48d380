"""Groups and chords in Redis, under Celery's keys, so that Celery's workers and ours can finish a chord together.

The key ``celery-taskset-meta-<group id>`` holds a saved group. A chord adds these suffixes to it:

* ``.s``, its size, and ``.t``, the number of parts that were added later
* ``.j``, a sorted set: ``[1, task id, state, result]`` of each finished part -> its index
* ``.d``, a set of the finished parts, and ``.c``, the claim or "done". Celery has these two since 5.7.
* ``.f``, which is ours, and marks a failed chord whose parts are kept

Every command has one key, as clustered servers require, so their order matters: a part is added before the parts are
counted, and the size is deleted before the chord is marked as done.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.redis.connection import Command, describe_error, error_code
from greenworker.broker.redis.scripts import Script
from greenworker.broker.results.groups import ENDED_LIFETIME, by_chord, chord_lifetime
from greenworker.broker.results.record import Record, RefusedRecordError
from greenworker.broker.results.store import MAX_RESULT_DEPTH, ResultsOptions
from greenworker.errors import MalformedMessage, ResultsError
from greenworker.protocol.serialization import decode, encode

GROUP_PREFIX = "celery-taskset-meta-"
DONE = b"done"
CLAIM_LIFETIME = 30  # seconds; a Celery worker can take over from a dead one of ours only after that

# KEYS: the sorted set. ARGV: index, document, task id, lifetime (0: none). A part that ran twice may have two different
# results, and the parts of nested groups may share an index. Every serializer writes the id before the result.
# It sets the expiry and counts by itself, because a script that Redis does not know yet runs last in its pipeline.
ADD_PART = Script("""
local first, last = string.find(ARGV[2], ARGV[3], 1, true)
local known = false
for _, other in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], ARGV[1], ARGV[1])) do
    known = known or first and string.sub(other, first - 1, last + 1) == string.sub(ARGV[2], first - 1, last + 1)
end
if not known then redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2]) end
if ARGV[4] ~= '0' then redis.call('EXPIRE', KEYS[1], ARGV[4]) end
return redis.call('ZCARD', KEYS[1])
""")


class RedisGroups:
    """Implements GroupStore (broker/results/groups.py). ``call`` pipelines commands, and returns error replies too."""

    def __init__(
        self, call: Callable[[Sequence[Command]], list[Any]], options: ResultsOptions, prefix: str = GROUP_PREFIX
    ) -> None:
        self._call = call
        self._options = options
        self._prefix = prefix
        self._lifetime = chord_lifetime(options.expires)
        self._has_scripts = True

    def save_group(self, group_id: str, tree: Any) -> None:
        document, _, _ = encode({"result": tree}, self._options.serializer)
        self._checked(_set(self._prefix + group_id, document, self._options.expires))

    def restore_group(self, group_id: str) -> Any:
        (document,) = self._checked(("GET", self._prefix + group_id))
        if document is None:
            return None
        _, content_type, content_encoding = encode(None, self._options.serializer)
        try:
            return decode(document, content_type, content_encoding, (content_type,), MAX_RESULT_DEPTH)["result"]
        except (MalformedMessage, LookupError, TypeError) as exc:
            raise ResultsError(f"results store: group {group_id} cannot be read as {content_type}: {exc}") from exc

    def delete_group(self, group_id: str) -> None:
        self._checked(("DEL", self._prefix + group_id))

    def set_chord_size(self, group_id: str, size: int) -> None:
        key = self._prefix + group_id
        self._checked(("DEL", f"{key}.c"), _set(f"{key}.s", size, self._lifetime), *self._keep(key))

    def chord_progress(self, group_id: str) -> tuple[int, int | None]:
        return _progress(*self._checked(*_read_progress(self._prefix + group_id)))

    def count(self, records: Sequence[Record]) -> Mapping[Record, Exception]:
        chords = by_chord(records)
        pipelines = [self._counting(self._prefix + group, parts) for group, parts in chords.items()]
        replies = iter(self._call([command for commands in pipelines for command in commands]))
        failed: dict[Record, Exception] = {}
        for (group, parts), commands in zip(chords.items(), pipelines, strict=True):
            own = [next(replies) for _ in commands]
            error = next((reply for reply in own if isinstance(reply, ResponseError)), None)
            if error is None:
                counted, size = _progress(*own[-3:])
                self._conclude(group, parts, own[-4], max(counted, *own[: len(parts)]), size)
            elif self._has_scripts and error is own[0] and may_refuse_scripts(error):
                self._has_scripts = False
                return self.count(records)
            else:
                kind = RefusedRecordError if error_code(error) == "WRONGTYPE" else ResultsError
                failed.update(dict.fromkeys(parts, kind(f"Redis refused a command: {describe_error(error)}")))
        return failed

    def _counting(self, key: str, records: Sequence[Record]) -> list[Command]:
        """Return the commands that add parts to one chord, and then read its claim and its progress."""
        commands: list[Command] = []
        members = []
        for record in records:
            part = record.part
            assert part is not None
            index = "+inf" if part.index is None else part.index
            members.append(f"{part.task_id}:{index}")
            if self._has_scripts:
                commands.append(ADD_PART([f"{key}.j"], index, record.body, part.task_id, self._lifetime or 0))
            else:  # as in Celery before 5.7: a part that ran twice counts once only if its results are equal
                commands.append(("ZADD", f"{key}.j", index, record.body))
        keep = self._keep(key, f"{key}.j", f"{key}.d", f"{key}.s", f"{key}.t")
        return [*commands, ("SADD", f"{key}.d", *members), *keep, ("GET", f"{key}.c"), *_read_progress(key)]

    def _conclude(self, group: str, records: list[Record], claim: bytes | None, counted: int, size: int | None) -> None:
        parts = [record.part for record in records if record.part is not None]
        for part in parts:
            part.claimed, part.sized = False, size is not None or claim is not None
        if size is None:
            if claim == DONE:
                key = self._prefix + group
                (has_failed,) = self._checked(("GET", f"{key}.f"))
                self._checked(*self._dispose_of_parts(key, keep=has_failed is not None))
            return
        if claim == DONE:  # the chord was sent again, by a client older than Celery 5.7
            self._checked(("DEL", f"{self._prefix}{group}.c"))
        if counted >= size:
            part = next((each for each in parts if each.task_id.encode() == claim), parts[-1])
            part.claimed = self.claim(group, part.task_id)

    def claim(self, group_id: str, task_id: str) -> bool:
        key = f"{self._prefix}{group_id}.c"
        _, holder = self._checked(("SET", key, task_id, "NX", "EX", CLAIM_LIFETIME), ("GET", key))
        return bool(holder == task_id.encode())

    def chord_parts(self, group_id: str) -> list[bytes]:
        return list(self._checked(("ZRANGE", f"{self._prefix}{group_id}.j", 0, -1))[0])

    def has_ended(self, group_id: str) -> bool:
        (claim,) = self._checked(("GET", f"{self._prefix}{group_id}.c"))
        return bool(claim == DONE)

    def end_chord(self, group_id: str, *, keep_parts: bool = False) -> None:
        """See GroupStore. With ``keep_parts``, the parts stay for as long as results do."""
        key, expires = self._prefix + group_id, self._options.expires
        self._checked(
            _set(f"{key}.f", 1, ENDED_LIFETIME) if keep_parts else ("DEL", f"{key}.f"),
            ("DEL", f"{key}.s"),
            _set(f"{key}.c", DONE, ENDED_LIFETIME),
            ("DEL", f"{key}.t"),
            *self._dispose_of_parts(key, keep=keep_parts),
            *([("EXPIRE", key, math.ceil(expires))] if expires else []),
        )

    def _dispose_of_parts(self, key: str, *, keep: bool) -> list[Command]:
        keys = f"{key}.j", f"{key}.d"
        if not keep:
            return [("DEL", each) for each in keys]
        expires = self._options.expires
        return [("EXPIRE", each, math.ceil(expires)) if expires else ("PERSIST", each) for each in keys]

    def _keep(self, *keys: str) -> list[Command]:
        return [] if self._lifetime is None else [("EXPIRE", key, self._lifetime) for key in keys]

    def _checked(self, *commands: Command) -> list[Any]:
        replies = self._call(commands)
        for reply in replies:
            if isinstance(reply, ResponseError):
                raise ResultsError(f"results store: Redis refused a command: {describe_error(reply)}") from reply
        return replies


def may_refuse_scripts(reply: Any) -> bool:
    """Return whether this reply to a script may mean that the server runs none. Servers word that differently."""
    return isinstance(reply, ResponseError) and error_code(reply) in {"", "NOPERM"}


def _set(key: str, value: bytes | int, seconds: float | None) -> Command:
    return ("SET", key, value, "EX", math.ceil(seconds)) if seconds else ("SET", key, value)


def _read_progress(key: str) -> list[Command]:
    return [("ZCARD", f"{key}.j"), ("GET", f"{key}.t"), ("GET", f"{key}.s")]


def _progress(counted: int, added: bytes | None, size: bytes | None) -> tuple[int, int | None]:
    return counted, None if size is None else int(size) + int(added or 0)
