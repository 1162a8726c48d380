"""Results in Redis, with Celery's keys and documents, so that Celery and greenworker can read each other's results.

Storing a result writes one key, ``celery-task-meta-<task id>``, which expires, and publishes the result on the channel
of the same name, for those who wait for it. One script does both, and leaves a SUCCESS alone, since that is final.
Redis cannot decode the documents, so the script looks for the status at the place where each serializer writes it.

A batch is sent in one pipeline. All greenlets that store results or wait for them share ``[results] connections``
connections. One of these is for all subscriptions.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping, Sequence

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import meaning_of
from greenworker.broker.redis.connection_pool import RedisLinks
from greenworker.broker.redis.pubsub import RedisChannels
from greenworker.broker.redis.scripts import Script, ScriptCall
from greenworker.errors import ResultsAwayError, ResultsError
from greenworker.protocol.results import ResultMeta
from greenworker.results.record import Record, RefusedRecordError
from greenworker.results.store import ResultsOptions, WrittenResults, final, is_final
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

KEY_PREFIX = "celery-task-meta-"
CALL_TIMEOUT = 10.0  # seconds that Redis may take to answer
POLL_INTERVAL = 5.0  # seconds between two looks for a result, in case its message was lost
LARGEST_BYTES = 512 * 1024 * 1024  # Redis' limit of a value, unless its configuration says otherwise
SUSPECT_BYTES = 1024 * 1024  # larger records may be the reason why Redis, or a proxy before it, closes the connection
SUSPECT_TRIES = 3

# KEYS: the task's key. ARGV: document, seconds until it expires (0: never). Returns 0 if a SUCCESS was left there, else
# 1; or the text of the error if the result is stored, but cannot be published, so that it has to be looked for.
# json, msgpack and pickle (protocol 2, and from 4 on) write the status first. yaml sorts the keys; there the status
# is the only line that begins with "status: ".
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
local told = redis.pcall('PUBLISH', KEYS[1], ARGV[1])
return type(told) == 'table' and told.err or 1
""")

# Errors that are the fault of one record. All others pass by themselves, or the operator has to mend them.
_REFUSALS = re.compile(r"WRONGTYPE|exceeds maximum allowed size|invalid bulk length|Protocol error")


class RedisResults(WrittenResults):
    """The ResultStore (results/store.py) in a Redis server, or in the master that sentinels name."""

    def __init__(self, url: str, connecting: ConnectionOptions, options: ResultsOptions) -> None:
        super().__init__(mask_url(url), options)
        self._expires = "0" if not options.expires else str(max(1, math.ceil(options.expires)))
        self._links = RedisLinks(
            [url],
            connecting,
            max(1, options.connections - 1),
            name="results store",
            away=ResultsAwayError,
            refused=ResultsError,
            setting="[results] connections",
        )
        self._channels = RedisChannels(self._links.open)
        # These three belong to the writer's thread.
        self._largest_bytes: int | None = None  # the limit that Redis has told; None: it was not asked yet
        self._is_mute = False  # whether the log says that it must not publish
        self._suspect: tuple[Record | None, int] = None, 0  # a record, and how often Redis has hung up on it

    def start(self) -> None:
        """Raises ResultsError if Redis refuses the worker's login. If it is away, that is only logged."""
        self._links.reopen()
        self.writer.start()
        if self.options.create:
            try:
                self._links.ask(("PING",), CALL_TIMEOUT)
            except ResultsAwayError as exc:
                logger.error("%s. Tasks run all the same, and their acknowledgements wait.", exc)

    def stop(self) -> None:
        self.writer.stop()
        self._channels.close()
        self._links.close()

    # --- reading ------------------------------------------------------------------------------------------------

    def get(self, task_id: str) -> ResultMeta | None:
        return self._look(task_id, CALL_TIMEOUT)

    def _look(self, task_id: str, timeout: float) -> ResultMeta | None:
        document = self._links.ask(("GET", KEY_PREFIX + task_id), min(CALL_TIMEOUT, timeout))
        return None if document is None else self._decoded(task_id, document)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        deadline = time.monotonic() + timeout
        meta = self._look(task_id, timeout)
        if not is_final(meta):
            with self._channels.listening(KEY_PREFIX + task_id) as listener:
                while not is_final(meta) and (left := deadline - time.monotonic()) > 0:
                    document = listener.next(min(left, POLL_INTERVAL))
                    if document is not None:
                        meta = self._decoded(task_id, document)
                    else:
                        meta = self._look(task_id, deadline - time.monotonic())
        return final(meta, task_id, timeout)

    def forget(self, task_id: str) -> None:
        self._links.ask(("DEL", KEY_PREFIX + task_id), CALL_TIMEOUT)

    def _decoded(self, task_id: str, document: bytes) -> ResultMeta:
        return self.decoded(task_id, document, self.content_type, self.content_encoding)

    # --- writing, by the writer's thread ------------------------------------------------------------------------

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        largest = self._largest()
        failed: dict[Record, Exception] = {
            record: RefusedRecordError(f"Redis takes {largest} bytes at most")
            for record in batch
            if record.size > largest
        }
        small = [record for record in batch if record not in failed]
        try:
            replies = self._links.call([self._store(record) for record in small], CALL_TIMEOUT) if small else []
        except ResultsAwayError as exc:
            self._largest_bytes = None  # the next server may have another limit
            if len(small) != 1 or not self._is_culprit(small[0]):
                raise
            failed[small[0]] = RefusedRecordError(f"Redis hangs up on it: {exc}")
            return failed
        for record, reply in zip(small, replies, strict=True):
            if isinstance(reply, ResponseError):
                failed[record] = _reason(reply)
            elif isinstance(reply, bytes) and not self._is_mute:
                self._is_mute = True
                logger.warning(
                    "Redis stores results, but does not let the worker publish them, so callers get them up to %g s "
                    "late: the user's rights (ACL) need the channels %s* (%s)",
                    POLL_INTERVAL,
                    KEY_PREFIX,
                    reply.decode(errors="replace"),
                )
        return failed

    def _store(self, record: Record) -> ScriptCall:
        return STORE((KEY_PREFIX + record.task_id,), record.body, self._expires)

    def _is_culprit(self, record: Record) -> bool:
        """Whether Redis has hung up on this large record several times, although it answers otherwise."""
        self._links.ask(("PING",), CALL_TIMEOUT)
        before, tries = self._suspect
        self._suspect = record, (tries + 1 if before is record else 1)
        return record.size > SUSPECT_BYTES and self._suspect[1] >= SUSPECT_TRIES

    def _largest(self) -> int:
        """The largest value that Redis accepts. It hangs up on larger ones, which would look as if it were away."""
        if self._largest_bytes is None:
            limits = []
            for name in ("proto-max-bulk-len", "client-query-buffer-limit"):
                [reply] = self._links.call([("CONFIG", "GET", name)], CALL_TIMEOUT)
                if isinstance(reply, list) and len(reply) == 2:  # otherwise an ACL forbids it
                    limits.append(int(reply[1]))
            self._largest_bytes = min([LARGEST_BYTES, *limits])
        return self._largest_bytes


def _reason(reply: ResponseError) -> Exception:
    text = meaning_of(reply)
    return RefusedRecordError(text) if _REFUSALS.search(str(reply)) else ResultsError(f"Redis refuses: {text}")
