"""A node's mailbox: receives remote-control messages, runs their commands and sends the replies.

Rules:

* An invalid message gets an error reply, or is dropped and counted. Its only effect on the worker is a log line.
* ``ping`` is answered immediately, regardless of other commands. All others run in order, one at a time, but a command
  that hangs does not block the rest.
* No pattern can tie up a node. Anyone who can write to the broker can send one, and some regular expressions, such as
  ``(a+)+$``, take Python years to match. So the number of paths that the matcher could try is estimated first, and
  a pattern with more than MAX_MATCH_PATHS is rejected.
"""

from __future__ import annotations

import functools
import logging
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from kombu import matcher

from greenworker.app.remote.commands import NO_COMMAND, NodeCommand
from greenworker.broker.drivers import driver_class_for
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.control.command_table import COMMANDS
from greenworker.control.node import Node
from greenworker.errors import (
    BrokerError,
    EncodeError,
    GreenworkerError,
    MalformedMessage,
    RefusedError,
    StateFolderError,
)
from greenworker.protocol.control_state import to_persisted
from greenworker.protocol.display import bounded_text
from greenworker.protocol.message import Envelope
from greenworker.protocol.pidbox import REPLY_EXPIRES, Command, decode_command, encode_reply, reply_exchange

logger = logging.getLogger(__name__)

IMMEDIATE_COMMAND = "ping"
ROUTINE_COMMANDS = ("enable_events", "heartbeat")  # monitors send these every few seconds
REVOKING_COMMANDS = ("revoke", "revoke_by_stamped_headers", "terminate", "unrevoke")
CLOCK_SKEW = 5.0  # seconds that a client's clock may lag behind ours before its commands count as expired
REPLY_TIMEOUT = 5.0  # seconds for the broker to accept a reply
LOG_INTERVAL = 60.0  # minimum seconds between log lines about dropped messages
STOP_TIMEOUT = 1.0
ORDERING_TIMEOUT = 0.25  # seconds that a command waits for the previous one; Celery clients wait 1 s for a reply
MAX_COMMANDS = 50  # maximum number of concurrent commands
MAX_CLAIMS = 1_000  # pings that are remembered, so that none is answered twice


class Mailbox:
    """Dispatches remote-control messages. Only the listener's thread calls ``on_message``; the rest is thread-safe.

    ``dropped`` counts the messages that could not be answered.
    """

    def __init__(self, node: Node, publisher: Publisher, commands: Mapping[str, NodeCommand]) -> None:
        self.dropped = 0
        self._node = node
        self._publisher = publisher
        self._commands = commands
        self._namespace = node.settings.cluster.control_exchange
        self._reply_exchange = reply_exchange(self._namespace)
        self._runner = CommandRunner()
        self._logged_at = float("-inf")  # monotonic; when a dropped message was last logged
        self._failed: set[str] = set()  # commands whose traceback was logged
        self._claims: OrderedDict[int, str] = OrderedDict()  # who answers each ping, by its ticket's hash

    def on_message(self, message: Any) -> None:
        """Handle a kombu message: if it is addressed to this node, run its command and reply."""
        envelope = Envelope(message.body, message.content_type, message.content_encoding, message.headers, {})
        try:
            command = decode_command(envelope, self._node.settings.broker.accept, self._namespace)
            self._node.logical_clock.adjust(command.clock)
            name = self._addressed_as(command)
            if name is None and self._is_for_predecessor(command):
                name, command = self._node.hostname, replace(command, reply_to=None)
        except MalformedMessage as exc:
            self._drop(exc.reason)
            return
        if name is None or (command.method == IMMEDIATE_COMMAND and not self._claim(command, "listener")):
            return
        if time.time() > command.expires + CLOCK_SKEW and not _lasts(command):
            self._drop(f"{command.method!r} arrived {time.time() - command.expires:.0f} s after its sender timed out")
        elif command.method == IMMEDIATE_COMMAND:
            self._handle(name, command)
        elif not self._runner.submit(command.method, functools.partial(self._handle, name, command)):
            names = ", ".join(self._runner.names)
            self._reply(name, command, {"error": f"not started: {MAX_COMMANDS} commands are still running ({names})"})

    def answer_ping(self, envelope: Envelope, publish: Callable[[Envelope, str, str], None]) -> None:
        """Reply if this is a ping for this node that the listener has not seen. Takes no lock: see StandIn."""
        with suppress(MalformedMessage):  # the listener gets it too, and reports it
            command = decode_command(envelope, self._node.settings.broker.accept, self._namespace)
            name = self._addressed_as(command)
            if command.method == IMMEDIATE_COMMAND and name and command.reply_to and self._claim(command, "stand-in"):
                reply = encode_reply(name, {"ok": "pong"}, command, self._node.logical_clock.value)
                publish(reply, self._reply_exchange, command.reply_to)

    def _claim(self, ping: Command, claimant: str) -> bool:
        if len(self._claims) > MAX_CLAIMS:
            self._claims.popitem(last=False)
        return ping.ticket is None or self._claims.setdefault(hash(ping.ticket), claimant) == claimant  # atomic

    def _addressed_as(self, command: Command) -> str | None:
        """Return the name under which this node replies to ``command``, or None if the command is for other nodes."""
        name = self._node.hostname
        return name if is_for(name, command) else None

    def _is_for_predecessor(self, command: Command) -> bool:
        """Return whether this process is on standby for a node that ``command`` changes. Only that one replies."""
        handover, handler = self._node.handover, self._commands.get(command.method)
        if not (handover.is_standby and handover.name) or handler is None or handler.group != "control":
            return False
        return is_for(handover.name, command)

    def stop(self) -> None:
        """Wait briefly for running commands, so that the sender of a shutdown command still gets its reply."""
        unfinished = self._runner.wait(STOP_TIMEOUT)
        if unfinished:
            logger.warning("Abandoning unfinished remote commands: %s", ", ".join(unfinished))

    def _drop(self, reason: str) -> None:
        self.dropped += 1
        if time.monotonic() - self._logged_at > LOG_INTERVAL:
            self._logged_at = time.monotonic()
            logger.warning("Remote-control message dropped (%d so far): %s", self.dropped, reason)

    # --- in the command's thread --------------------------------------------------------------------------------

    def _handle(self, name: str, command: Command) -> None:
        self._reply(name, command, self._run(command))

    def _run(self, command: Command) -> Any:
        handler = self._commands.get(command.method)
        if handler is None:
            return {"error": NO_COMMAND.format(bounded_text(command.method, 80))}
        if handler.group == "control":
            logger.log(
                logging.DEBUG if command.method in ROUTINE_COMMANDS else logging.INFO, "Remote control: %s", command
            )
        persisted = to_persisted(command.method, command.arguments)
        is_for_all = command.destination is None and command.pattern is None
        if command.method == "shutdown" and is_for_all:
            self._node.worker.is_shutdown_broadcast = True
        is_built_in = handler is COMMANDS.get(command.method)
        if persisted is not None and is_for_all and is_built_in:
            self._node.consumer.control_state.remember(persisted)  # Celery clients do not persist it on the broker
        try:
            return handler.run(self._node, command.arguments)
        except (GreenworkerError, ValueError) as exc:  # an expected failure; the message explains it
            logger.info("Remote control: %s rejected: %s", command.method, exc)
            return {"error": str(exc)}
        except Exception as exc:  # reported to the sender; this node keeps running
            first = command.method not in self._failed
            self._failed.add(command.method)
            logger.error("Remote command %s failed: %r", command, exc, exc_info=first)
            return {"error": f"{type(exc).__name__}: {exc}"}

    def _reply(self, name: str, command: Command, reply: Any) -> None:
        if command.reply_to is None:
            return
        clock = self._node.logical_clock.forward()
        try:
            envelope = encode_reply(name, reply, command, clock)
        except EncodeError as exc:  # only possible with a custom command
            error = {"error": f"{command.method} ran, but its reply cannot be encoded: {exc}"}
            envelope = encode_reply(name, error, command, clock)
        broker_url = self._node.settings.broker.url[0]
        queue = driver_class_for(broker_url).reply_queue(f"{command.reply_to}.{self._reply_exchange}", REPLY_EXPIRES)
        try:
            outgoing = Outgoing(envelope, command.reply_to, self._reply_exchange, queue, mandatory=False)
            self._publisher.publish([outgoing], REPLY_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            # RabbitMQ refuses a message whose queue is being deleted, as that of a sender which has enough replies is.
            has_sender_left = isinstance(exc, RefusedError) and exc.temporary
            if has_sender_left:
                logger.debug("The sender of %s no longer waits for its reply: %s", command.method, exc)
                return
            self._drop(f"cannot send the reply to {command.method}: {exc}")


# --- command ordering -------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class _PendingCommand:
    """A command that is running or waiting to run."""

    name: str
    started: threading.Event = field(default_factory=threading.Event)
    finished: threading.Event = field(default_factory=threading.Event)


class CommandRunner:
    """Runs commands in order, each on its own thread (a greenlet in a patched process).

    A command starts when the previous one finishes, or ORDERING_TIMEOUT seconds after that one started. This keeps
    ``add_consumer`` and ``cancel_consumer`` in order, for example.
    """

    def __init__(self) -> None:
        self._capacity = threading.Semaphore(MAX_COMMANDS)
        self._pending: set[_PendingCommand] = set()  # unfinished commands
        self._last: _PendingCommand | None = None  # written by ``submit``
        self._admission_timeout = ORDERING_TIMEOUT  # written by ``submit``

    @property
    def names(self) -> list[str]:
        """The distinct names of the unfinished commands."""
        return sorted({pending.name for pending in self._pending.copy()})

    def submit(self, name: str, call: Callable[[], None]) -> bool:
        """Schedule ``call`` after the previous command. Only one thread may call this.

        If MAX_COMMANDS are running, wait ORDERING_TIMEOUT seconds for one to finish, and return False without running
        ``call`` if none does. Further calls then return False immediately until one finishes, so that a hundred
        commands do not wait ORDERING_TIMEOUT seconds each.
        """
        if not self._capacity.acquire(timeout=self._admission_timeout):
            self._admission_timeout = 0.0
            return False
        self._admission_timeout = ORDERING_TIMEOUT
        previous, pending = self._last, _PendingCommand(name)
        self._last = pending
        self._pending.add(pending)
        threading.Thread(target=self._run, args=(pending, previous, call), name=f"control {name}", daemon=True).start()
        return True

    def wait(self, timeout: float) -> list[str]:
        """Wait up to ``timeout`` seconds for all commands, and return the names of the unfinished ones."""
        deadline = time.monotonic() + timeout
        for pending in self._pending.copy():
            pending.finished.wait(max(0.0, deadline - time.monotonic()))
        return self.names

    def _run(self, pending: _PendingCommand, previous: _PendingCommand | None, call: Callable[[], None]) -> None:
        if previous is not None:
            previous.started.wait(MAX_COMMANDS * ORDERING_TIMEOUT)
            previous.finished.wait(ORDERING_TIMEOUT)
        pending.started.set()
        try:
            call()
        except Exception:  # the next command must still run
            logger.exception("Unexpected error in remote command %s", pending.name)
        finally:
            self._pending.discard(pending)  # before setting ``finished``, because ``wait`` reads the set afterwards
            pending.finished.set()
            self._capacity.release()


# --- destination matching ---------------------------------------------------------------------------------------------


MAX_PATTERN_CHARS = 1_000
MAX_MATCH_PATHS = 1_000_000  # this many take a few hundredths of a second

_match: Any = matcher.match  # annotated as bytes, but meant for str
_TOKENS = re.compile(
    r"""  \\.                                      # an escaped character
        | \[\^?\]?(?:\\.|[^\]\\])*\]               # a set of characters
        | (?P<extension>\(\?(?!:))                 # (?=...), (?P<...>...), (?x) and others
        | (?P<open>\()(?:\?:)?
        | (?P<branch>\|)
        | (?P<repeated_group>\)(?=[*+?{]))
        | (?P<close>\))
        | (?P<repeat>[*+?]|\{[0-9,]*\})[?+]?
    """,
    re.VERBOSE | re.DOTALL,
)


def _lasts(command: Command) -> bool:
    """Return whether a command holds until it is undone. A node that was blocked must then apply it, however late."""
    return command.method in REVOKING_COMMANDS or to_persisted(command.method, command.arguments) is not None


def is_for(hostname: str, command: Command) -> bool:
    """Return whether ``command`` is addressed to ``hostname``. Raise MalformedMessage for an unusable pattern."""
    if command.destination is not None:
        return hostname in command.destination
    if command.pattern is None or command.matcher is None:
        return True
    error = _pattern_error(command.pattern, command.matcher, len(hostname))
    if error is None:
        try:
            return bool(_match(hostname, command.pattern, command.matcher))
        except Exception as exc:  # re.error, or whatever kombu or a custom matcher raises
            error = str(exc)
    raise MalformedMessage(f"pattern {bounded_text(command.pattern, 80)!r}: {error}")


def _pattern_error(pattern: str, matcher_name: str, length: int) -> str | None:
    """Return why the pattern is rejected for a name of ``length`` characters, or None if it is acceptable."""
    if len(pattern) > MAX_PATTERN_CHARS:
        return f"expected at most {MAX_PATTERN_CHARS} characters, got {len(pattern)}"
    if matcher_name != "pcre":  # glob patterns, the only other kind, are always fast
        return None
    paths, alternatives = 1, [1]  # ``alternatives`` has an entry for each open group
    for token in _TOKENS.finditer(pattern):
        match token.lastgroup:
            case "extension" | "repeated_group":
                return "repeated groups are not allowed, nor groups that start with (? other than (?:...)"
            case "open":
                alternatives.append(1)
            case "branch":
                alternatives[-1] += 1
            case "close" if len(alternatives) > 1:
                paths *= alternatives.pop()
            case "repeat":
                paths *= length + 1
    if paths * alternatives[0] > MAX_MATCH_PATHS:
        return "expected fewer repetitions (* + ? {}) and alternatives (|): it could match in too many ways"
    return None
