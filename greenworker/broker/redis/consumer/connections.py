"""A consumer's line to Redis: one connection for commands and one for the bell. When either breaks, both are replaced.

A broken socket does not lose the consumer its messages, because they are leased to its session and not to the socket.
The source gives up only when the line was down for too long to keep the lease. While the line is down, ``up`` is False
and ``call`` raises one of LINK_ERRORS; ``come_back`` connects again.

Redis may also refuse commands: because its memory is full, a right is missing, or a key has another type. That is
logged once, and tried again later.
"""

from __future__ import annotations

import logging
import os
import random
import time
from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import LINK_ERRORS, Command, Link, checked, meaning_of, open_link
from greenworker.broker.redis.consumer.wakeup import Bell, BellRefusedError
from greenworker.broker.redis.scripts import ScriptCall
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
REFUSED_DELAY = 1.0  # seconds between two tries of what Redis refuses
# Seconds between two looks for messages. With a bell, looks are only needed in case a ring was lost, so the interval
# grows from the first value to the second while they find nothing. Without a bell, messages are found in no other way.
POLL_INTERVAL, POLL_INTERVAL_MAX = 1.0, 5.0
POLL_INTERVAL_WITHOUT_BELL = 0.2

Step = tuple[Command, Callable[[Any], None] | None]  # a command, and what its reply is given to, if to anything


class Line:
    """Used by the consumer's loop alone, except for ``do_unanswered``."""

    def __init__(self, url: str, options: ConnectionOptions, reply_timeout: float) -> None:
        """Connect. A reply may take ``reply_timeout`` seconds. Raises BrokerError, LoginRefusedError."""
        self._url = url
        self._options = options
        self.reply_timeout = reply_timeout
        self._queues: Sequence[str] = ()
        self._commands: Link | None = None
        self._bell: Bell | None = None
        self._without_bell = False  # True once Redis has refused a bell, which was logged
        self._retry_at, self._retry_delay = 0.0, RETRY_DELAY
        self._down_since: float | None = None  # monotonic; None while the line is up
        self.poll_interval = POLL_INTERVAL
        self._connect()
        self._silent_fd = os.eventfd(0, os.EFD_CLOEXEC)  # never readable: what to wait on in place of the bell

    @property
    def up(self) -> bool:
        return self._down_since is None

    @property
    def down_for(self) -> float:
        """Seconds since the line broke; 0 while it is up."""
        return 0.0 if self._down_since is None else time.monotonic() - self._down_since

    @property
    def retry_in(self) -> float:
        """Seconds until ``come_back`` tries again."""
        return max(0.0, self._retry_at - time.monotonic())

    def call(self, *commands: Command, meanwhile: Callable[[], object] = lambda: None) -> list[Any]:
        """As ``Link.call``. If it raises one of LINK_ERRORS, the line is down."""
        if self._commands is None:
            raise ConnectionError("the line to Redis is down")
        try:
            return self._commands.call(commands, self.reply_timeout, meanwhile)
        except LINK_ERRORS as exc:
            self.broke(exc)
            raise

    def ask(self, command: Command) -> Any:
        """Send one command and return its reply. Raises as ``call``, and ResponseError if Redis refuses it."""
        return checked(self.call(command))[0]

    def carry_out(self, steps: Sequence[Step], meanwhile: Callable[[], object]) -> None:
        """Send the commands of ``steps`` in one round trip, and pass on their replies. Raises as ``call``.

        If Redis refuses some of the commands, the replies to the others are passed on, then ResponseError is raised.
        """
        replies = self.call(*(command for command, _ in steps), meanwhile=meanwhile)
        for (_, take_reply), reply in zip(steps, replies, strict=True):
            if take_reply is not None and not isinstance(reply, ResponseError):
                take_reply(reply)
        checked(replies)

    def do_unanswered(self, command: ScriptCall) -> None:
        """As ``Link.do_unanswered``. Does nothing while the line is down."""
        commands = self._commands
        if commands is not None:
            commands.do_unanswered(command)

    def watch(self, queues: Sequence[str]) -> None:
        """Have the bell ring for these queues. If it raises one of LINK_ERRORS, the line is down."""
        self._queues = tuple(queues)
        try:
            self._watch()
        except LINK_ERRORS as exc:
            self.broke(exc)
            raise

    # --- breaking and reconnecting

    def broke(self, reason: object) -> None:
        """Close both connections and log ``reason``: one of them broke, or leads to a server that is of no use."""
        self._drop()
        if self._down_since is None:
            self._down_since = time.monotonic()
            logger.warning("The connection to %s broke, connecting again: %s", mask_url(self._url), reason)

    def come_back(self, check: Callable[[], None]) -> bool:
        """Connect again and set up the bell as before, if it is time for a try; returns whether the line is up.

        ``check`` is called with the new connections. If it raises one of LINK_ERRORS, BrokerError or ResponseError,
        this try has failed; other exceptions are passed on.
        """
        if self.retry_in:
            return False
        try:
            self._connect()
            self._watch()
            check()
        except (*LINK_ERRORS, BrokerError, ResponseError) as exc:
            self._drop()
            logger.debug("Connecting again failed: %s", exc)
            self._retry_at = time.monotonic() + self._retry_delay * random.uniform(0.5, 1.0)
            self._retry_delay = min(self._retry_delay * 2, RETRY_DELAY_MAX)
            return False
        logger.warning("Connected to %s again, after %.1f s", mask_url(self._url), self.down_for)
        self._down_since = None
        self._retry_delay = RETRY_DELAY
        return True

    def close(self) -> None:
        """Close the connections for good. Harmless twice."""
        self._drop()
        if self._silent_fd >= 0:
            os.close(self._silent_fd)
            self._silent_fd = -1

    def _connect(self) -> None:
        self._commands = open_link(self._url, self._options)
        if self._without_bell:
            return
        link = open_link(self._url, self._options)
        try:
            self._bell = Bell(link, self.reply_timeout)
        except BellRefusedError as exc:
            link.drop()
            self._do_without_bell(exc)
        except BaseException:
            link.drop()
            raise

    def _watch(self) -> None:
        if self._bell is None:
            return
        assert self._commands is not None
        try:
            self._bell.watch(self._commands, self._queues, self.reply_timeout)
        except BellRefusedError as exc:
            self._bell.drop()
            self._bell = None
            self._do_without_bell(exc)

    def _do_without_bell(self, exc: BellRefusedError) -> None:
        self._without_bell = True
        self.poll_interval = POLL_INTERVAL_WITHOUT_BELL
        logger.warning(
            "Redis does not tell when messages come (CLIENT TRACKING, SUBSCRIBE %s): looking for them every %g s. %s",
            "__redis__:invalidate",
            POLL_INTERVAL_WITHOUT_BELL,
            exc,
        )

    def _drop(self) -> None:
        commands, self._commands = self._commands, None
        bell, self._bell = self._bell, None
        if commands is not None:
            commands.drop()
        if bell is not None:
            bell.drop()

    # --- waiting

    def fileno(self, hear: bool = True) -> int:
        """The descriptor to wait on. With ``hear`` False the bell does not wake us: there is no room for messages."""
        return self._bell.fileno() if hear and self._bell is not None else self._silent_fd

    def wait(self, waiter: LoopWaiter, timeout: float, hear: bool) -> bool:
        """Wait until the bell rings (if ``hear``), ``waiter`` is woken, or ``timeout`` seconds are over.

        Returns whether the bell rang. If it raises one of LINK_ERRORS, the line is down.
        """
        return waiter.wait(self.fileno(hear), timeout) and self.rang()

    def rang(self) -> bool:
        """Whether consumed queues have changed since the last call. After one of LINK_ERRORS the line is down."""
        if self._bell is None:
            return False
        try:
            rang = self._bell.rang()
            self._bell.keep_alive()
        except LINK_ERRORS as exc:
            self.broke(exc)
            raise
        return rang

    def polled(self, found: bool) -> None:
        """Adapt ``poll_interval``: a look for messages, made without a ring of the bell, has ``found`` some or none."""
        if not self._without_bell:
            self.poll_interval = POLL_INTERVAL if found else min(self.poll_interval * 1.5, POLL_INTERVAL_MAX)


class Refusal:
    """Whether Redis refuses commands of a consumer, and when to try again. Used by the consumer's loop alone."""

    def __init__(self) -> None:
        self._reason: str | None = None
        self._retry_at = 0.0  # monotonic

    @property
    def retry_in(self) -> float:
        """Seconds to wait before Redis is asked again; 0 if it may be asked now."""
        return max(0.0, self._retry_at - time.monotonic())

    def begin(self, error: ResponseError) -> None:
        """Redis has refused a command with ``error``."""
        reason = meaning_of(error)
        if reason != self._reason:
            logger.error("Redis refuses what a consumer needs, trying again every %g s: %s", REFUSED_DELAY, reason)
        self._reason = reason
        self._retry_at = time.monotonic() + REFUSED_DELAY

    def try_now(self) -> None:
        """Do not wait for the next try."""
        self._retry_at = 0.0

    def end(self) -> None:
        """Redis has accepted all commands of a turn."""
        if self._reason is not None:
            logger.warning("Redis does as it is told again")
            self._reason = None


class Problem:
    """Logs what a script reports to be wrong with a queue's key, whenever that changes."""

    def __init__(self, text: str) -> None:
        """``text`` is the log message, with a ``%s`` for the problem."""
        self._text = text
        self._last = b""

    def now(self, problem: bytes) -> None:
        """Log ``problem`` if it is a new one. Empty: nothing is wrong."""
        if problem != self._last and problem:
            logger.error(self._text, problem.decode(errors="replace"))
        self._last = problem
