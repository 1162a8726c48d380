"""The Redis result store. It uses Celery's keys and documents, so Celery and greenworker can read each other's results.

Storing a result sets the expiring key ``celery-task-meta-<task id>``, and publishes the result on the channel of the
same name for any waiters. One script does both, and never overwrites a SUCCESS, which is final. Redis cannot decode the
documents, so the script looks for the status at the position where each serializer writes it.

A batch is sent as one pipeline of single-key commands, which clustered servers accept. Where scripts are refused, it
takes two pipelines with the commands of Celery's backend: one reads the existing results, the other writes.

All greenlets that store or wait for results share ``[results] connections`` connections, one of which is reserved for
pub/sub.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import Command, describe_error
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.groups import GROUP_PREFIX, RedisGroups, may_refuse_scripts
from greenworker.broker.redis.keys import Layout
from greenworker.broker.redis.pubsub import RedisChannels
from greenworker.broker.redis.scripts import Script, ScriptCall
from greenworker.broker.results.record import Record, RefusedRecordError
from greenworker.broker.results.store import (
    POLL_INTERVAL,
    BufferedResults,
    Document,
    OnAnnouncement,
    ResultsOptions,
    is_final,
    require_final,
)
from greenworker.errors import ResultsAwayError, ResultsError
from greenworker.protocol.results import SUCCESS, ResultMeta
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

KEY_PREFIX = "celery-task-meta-"
CALL_TIMEOUT = 10.0  # seconds to wait for a reply
SUSPECT_BYTES = 1024 * 1024  # a larger record may be why Redis, or a proxy in front of it, closes the connection
SUSPECT_TRIES = 3

# KEYS: the task's key. ARGV: document, TTL in seconds (0: none), and optionally any third value, which makes the script
# return -1 and do nothing if it cannot tell the status of an existing value in JSON.
# Returns 0 if an existing SUCCESS was kept, otherwise 1. If the result was stored but could not be published, returns
# the error text; waiters then find the result by polling.
# json, msgpack and pickle (protocols 2 and 4+) write the status first. yaml sorts the keys, but there the status is the
# only line that starts with "status: ".
STORE = Script(r"""
local head = redis.call('GETRANGE', KEYS[1], 0, 63)
local final = string.find(head, '^{"status": ?"SUCCESS"')
    or string.find(head, '^.\166status\167SUCCESS')
    or string.find(head, '^\128.\149........}\148%(\140\6status\148\140\7SUCCESS')
    or string.find(head, '^\128.}q.%(X\6%z%z%zstatusq.X\7%z%z%zSUCCESS')
if not final and string.find(head, '^children:') then
    final = string.find(redis.call('GET', KEYS[1]), '\nstatus: SUCCESS\n', 1, true)
end
if final then return 0 end
if ARGV[3] and head ~= '' and not string.find(head, '^{"status": ?"%u+"') then return -1 end
if ARGV[2] == '0' then redis.call('SET', KEYS[1], ARGV[1]) else redis.call('SETEX', KEYS[1], ARGV[2], ARGV[1]) end
local reply = redis.pcall('PUBLISH', KEYS[1], ARGV[1])
return type(reply) == 'table' and reply.err or 1
""")

# Errors caused by the record itself. All others are transient, or need an operator.
_RECORD_ERRORS = re.compile(r"WRONGTYPE|exceeds maximum allowed size|invalid bulk length|Protocol error")


class RedisWriter(BufferedResults):
    """Writes results to Redis through ``pool``, under ``key_prefix`` and the task's id."""

    groups: RedisGroups

    def __init__(self, location: str, pool: RedisConnectionPool, options: ResultsOptions, key_prefix: str) -> None:
        super().__init__(location, options)
        self._pool = pool
        self._key_prefix = key_prefix
        group_prefix = key_prefix.replace(KEY_PREFIX, GROUP_PREFIX)
        self.groups = RedisGroups(lambda commands: pool.call(commands, CALL_TIMEOUT), options, group_prefix)
        self._expires = b"%d" % (max(1, math.ceil(options.expires)) if options.expires else 0)
        # Used only by the writer's thread:
        self._has_scripts = True
        self._warned_cannot_publish = False  # whether the missing permission to publish was logged
        self._suspect: tuple[Record | None, int] = None, 0  # a record, and how often Redis disconnected on it

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        results = [record for record in batch if record.part is None]
        try:
            replies = self._store(results) if results else []
            failed = dict(self.groups.count(batch)) if len(results) < len(batch) else {}
        except ResultsAwayError as exc:
            if len(batch) != 1 or not self._is_too_large(batch[0]):
                raise
            reason = "Redis closes the connection when it is written, so it is probably too large (proto-max-bulk-len)"
            return {batch[0]: RefusedRecordError(f"{reason}: {exc}")}
        for record, reply in zip(results, replies, strict=True):
            if isinstance(reply, ResponseError):
                failed[record] = _write_error(reply)
            elif isinstance(reply, bytes) and not self._warned_cannot_publish:
                self._warned_cannot_publish = True
                logger.warning(
                    "Redis stores results but does not let the worker publish them, so callers get them up to %g s "
                    "late: the user's ACL must allow the channels %s* (%s)",
                    POLL_INTERVAL,
                    self._key_prefix,
                    reply.decode(errors="replace"),
                )
        return failed

    def _store(self, batch: Sequence[Record]) -> list[Any]:
        """Store the records, and return STORE's reply for each."""
        if not self._has_scripts:
            return self._store_without_scripts(batch)
        prefix = self._key_prefix
        calls = [ScriptCall(STORE, (b"1", prefix + record.task_id, record.body, self._ttl(record))) for record in batch]
        replies = self._pool.call(calls, CALL_TIMEOUT)
        if not all(map(may_refuse_scripts, replies)):
            return replies
        refusal, replies = replies[0], self._store_without_scripts(batch)
        if not any(isinstance(reply, ResponseError) for reply in replies):
            self._has_scripts = False
            logger.info("Storing results without a script, because %s refuses it: %s", self.location, refusal)
        return replies

    def _ttl(self, record: Record) -> bytes:
        extra = record.meta.extra_ttl
        return b"%d" % (int(self._expires) + math.ceil(extra)) if extra and self.options.expires else self._expires

    def _store_without_scripts(self, batch: Sequence[Record]) -> list[Any]:
        """Like ``_store``, but not atomically: a SUCCESS that arrives between the two steps is overwritten."""
        keys = [self._key_prefix + record.task_id for record in batch]
        replies = self._pool.call([("GET", key) for key in keys], CALL_TIMEOUT)
        final: set[str] = set()
        written: list[int] = []
        commands: list[Command] = []
        for index, (key, record, found) in enumerate(zip(keys, batch, replies, strict=True)):
            if isinstance(found, ResponseError):
                continue
            replies[index] = 0
            if key in final or (found and self._has_succeeded(record.task_id, found)):
                continue
            if record.meta.status == SUCCESS:
                final.add(key)
            written.append(index)
            commands.append(
                ("SET", key, record.body) if self._expires == b"0" else ("SETEX", key, self._ttl(record), record.body)
            )
            commands.append(("PUBLISH", key, record.body))
        done = self._pool.call(commands, CALL_TIMEOUT)
        for index, stored, published in zip(written, done[::2], done[1::2], strict=True):
            replies[index] = str(published).encode() if isinstance(published, ResponseError) else 1
            if isinstance(stored, ResponseError):
                replies[index] = stored
        return replies

    def _has_succeeded(self, task_id: str, document: bytes) -> bool:
        try:
            return self._decoded(task_id, document).status == SUCCESS
        except ResultsError:  # not a result, so the script would overwrite it too
            return False

    def _is_too_large(self, record: Record) -> bool:
        """Return whether Redis has repeatedly disconnected on this large record while it is otherwise responsive."""
        self._pool.execute(("PING",), CALL_TIMEOUT)
        before, tries = self._suspect
        self._suspect = record, (tries + 1 if before is record else 1)
        return record.size > SUSPECT_BYTES and self._suspect[1] >= SUSPECT_TRIES

    def _decoded(self, task_id: str, document: bytes) -> ResultMeta:
        return self.decode_document(task_id, document, self.content_type, self.content_encoding)


class RedisResults(RedisWriter):
    """The ResultStore (results/store.py) on a Redis server, or on the master behind sentinels or in a cluster."""

    def __init__(self, url: str, connecting: ConnectionOptions, options: ResultsOptions) -> None:
        pool = RedisConnectionPool(
            [url],
            connecting,
            max(1, options.connections - 1),
            name="results store",
            unavailable=ResultsAwayError,
            refused=ResultsError,
            setting="[results] connections",
        )
        super().__init__(mask_url(url), pool, options, KEY_PREFIX)
        self._channels = RedisChannels(pool.open)
        self._channel_prefix = Layout.of(connecting).prefix + KEY_PREFIX

    def start(self) -> None:
        """Raise ResultsError if Redis refuses the worker's login. If Redis is unreachable, only log that."""
        self._pool.reopen()
        self.writer.start()
        if self.options.create:
            try:
                self._pool.execute(("PING",), CALL_TIMEOUT)
            except ResultsAwayError as exc:
                logger.error("%s. Tasks still run, but their acks are delayed.", exc)

    def stop(self) -> None:
        self.writer.stop()
        self._channels.close()
        self._pool.close()

    def get(self, task_id: str) -> ResultMeta | None:
        return self._read(task_id, CALL_TIMEOUT)

    def _read(self, task_id: str, timeout: float) -> ResultMeta | None:
        document = self._pool.execute(("GET", KEY_PREFIX + task_id), min(CALL_TIMEOUT, timeout))
        return None if document is None else self._decoded(task_id, document)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        deadline = time.monotonic() + timeout
        meta = self._read(task_id, timeout)
        if not is_final(meta):
            with self._channels.listening(self._channel_prefix + task_id) as listener:
                while not is_final(meta) and (remaining := deadline - time.monotonic()) > 0:
                    document = listener.next(min(remaining, POLL_INTERVAL))
                    if document is not None:
                        meta = self._decoded(task_id, document)
                    else:
                        meta = self._read(task_id, deadline - time.monotonic())
        return require_final(meta, task_id, timeout)

    def read_documents(self, task_ids: Sequence[str]) -> Mapping[str, Document | ResultsError]:
        replies = self._pool.call([("GET", KEY_PREFIX + task_id) for task_id in task_ids], CALL_TIMEOUT)
        found: dict[str, Document | ResultsError] = {}
        for task_id, reply in zip(task_ids, replies, strict=True):
            if isinstance(reply, ResponseError):
                found[task_id] = ResultsError(f"Redis refused to read the result of {task_id}: {describe_error(reply)}")
            elif reply is not None:
                found[task_id] = Document(reply, self.content_type, self.content_encoding)
        return found

    def subscribed(self, task_id: str, on_announcement: OnAnnouncement) -> AbstractContextManager[object]:
        def listener(body: bytes | None) -> None:
            on_announcement(None if body is None else Document(body, self.content_type, self.content_encoding))

        return self._channels.subscribed(self._channel_prefix + task_id, listener)

    def forget(self, task_id: str) -> None:
        self._pool.execute(("DEL", KEY_PREFIX + task_id), CALL_TIMEOUT)


def _write_error(reply: ResponseError) -> Exception:
    text = describe_error(reply)
    if _RECORD_ERRORS.search(str(reply)):
        return RefusedRecordError(text)
    return ResultsError(f"Redis refused a command: {text}")
