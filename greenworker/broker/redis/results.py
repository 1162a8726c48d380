"""The Redis result store. It uses Celery's keys and documents, so Celery and greenworker can read each other's results.

Storing a result sets the expiring key ``celery-task-meta-<task id>``, and publishes the result on the channel of the
same name for any waiters. One script does both, and never overwrites a SUCCESS, which is final. Redis cannot decode the
documents, so the script looks for the status at the position where each serializer writes it.

A batch is sent as one pipeline. All greenlets that store or wait for results share ``[results] connections``
connections, one of which is reserved for pub/sub.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping, Sequence

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import describe_error
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.pubsub import RedisChannels
from greenworker.broker.redis.scripts import Script, ScriptCall
from greenworker.errors import ResultsAwayError, ResultsError
from greenworker.protocol.results import ResultMeta
from greenworker.results.record import Record, RefusedRecordError
from greenworker.results.store import BufferedResults, ResultsOptions, is_final, require_final
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

KEY_PREFIX = "celery-task-meta-"
CALL_TIMEOUT = 10.0  # seconds to wait for a reply
POLL_INTERVAL = 5.0  # seconds between polls for a result, in case its pub/sub message was lost
SUSPECT_BYTES = 1024 * 1024  # a larger record may be why Redis, or a proxy in front of it, closes the connection
SUSPECT_TRIES = 3

# KEYS: the task's key. ARGV: document, TTL in seconds (0: none).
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
if ARGV[2] == '0' then redis.call('SET', KEYS[1], ARGV[1]) else redis.call('SETEX', KEYS[1], ARGV[2], ARGV[1]) end
local reply = redis.pcall('PUBLISH', KEYS[1], ARGV[1])
return type(reply) == 'table' and reply.err or 1
""")

# Errors caused by the record itself. All others are transient, or need an operator.
_RECORD_ERRORS = re.compile(r"WRONGTYPE|exceeds maximum allowed size|invalid bulk length|Protocol error")


class RedisResults(BufferedResults):
    """The ResultStore (results/store.py) on a Redis server, or on the master behind sentinels."""

    def __init__(self, url: str, connecting: ConnectionOptions, options: ResultsOptions) -> None:
        super().__init__(mask_url(url), options)
        self._expires = "0" if not options.expires else str(max(1, math.ceil(options.expires)))
        self._pool = RedisConnectionPool(
            [url],
            connecting,
            max(1, options.connections - 1),
            name="results store",
            unavailable=ResultsAwayError,
            refused=ResultsError,
            setting="[results] connections",
        )
        self._channels = RedisChannels(self._pool.open)
        # Used only by the writer's thread:
        self._warned_cannot_publish = False  # whether the missing permission to publish was logged
        self._suspect: tuple[Record | None, int] = None, 0  # a record, and how often Redis disconnected on it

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

    # --- reading

    def get(self, task_id: str) -> ResultMeta | None:
        return self._read(task_id, CALL_TIMEOUT)

    def _read(self, task_id: str, timeout: float) -> ResultMeta | None:
        document = self._pool.execute(("GET", KEY_PREFIX + task_id), min(CALL_TIMEOUT, timeout))
        return None if document is None else self._decoded(task_id, document)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        deadline = time.monotonic() + timeout
        meta = self._read(task_id, timeout)
        if not is_final(meta):
            with self._channels.listening(KEY_PREFIX + task_id) as listener:
                while not is_final(meta) and (remaining := deadline - time.monotonic()) > 0:
                    document = listener.next(min(remaining, POLL_INTERVAL))
                    if document is not None:
                        meta = self._decoded(task_id, document)
                    else:
                        meta = self._read(task_id, deadline - time.monotonic())
        return require_final(meta, task_id, timeout)

    def forget(self, task_id: str) -> None:
        self._pool.execute(("DEL", KEY_PREFIX + task_id), CALL_TIMEOUT)

    def _decoded(self, task_id: str, document: bytes) -> ResultMeta:
        return self.decode_document(task_id, document, self.content_type, self.content_encoding)

    # --- writing, in the writer's thread

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        try:
            replies = self._pool.call([self._store(record) for record in batch], CALL_TIMEOUT)
        except ResultsAwayError as exc:
            if len(batch) != 1 or not self._is_too_large(batch[0]):
                raise
            reason = "Redis closes the connection when it is written, so it is probably too large (proto-max-bulk-len)"
            return {batch[0]: RefusedRecordError(f"{reason}: {exc}")}
        failed: dict[Record, Exception] = {}
        for record, reply in zip(batch, replies, strict=True):
            if isinstance(reply, ResponseError):
                failed[record] = _write_error(reply)
            elif isinstance(reply, bytes) and not self._warned_cannot_publish:
                self._warned_cannot_publish = True
                logger.warning(
                    "Redis stores results but does not let the worker publish them, so callers get them up to %g s "
                    "late: the user's ACL must allow the channels %s* (%s)",
                    POLL_INTERVAL,
                    KEY_PREFIX,
                    reply.decode(errors="replace"),
                )
        return failed

    def _store(self, record: Record) -> ScriptCall:
        return STORE((KEY_PREFIX + record.task_id,), record.body, self._expires)

    def _is_too_large(self, record: Record) -> bool:
        """Return whether Redis has repeatedly disconnected on this large record while it is otherwise responsive."""
        self._pool.execute(("PING",), CALL_TIMEOUT)
        before, tries = self._suspect
        self._suspect = record, (tries + 1 if before is record else 1)
        return record.size > SUSPECT_BYTES and self._suspect[1] >= SUSPECT_TRIES


def _write_error(reply: ResponseError) -> Exception:
    text = describe_error(reply)
    if _RECORD_ERRORS.search(str(reply)):
        return RefusedRecordError(text)
    return ResultsError(f"Redis refused a command: {text}")
