"""A node's mailbox: receives remote-control messages, runs their commands, and sends the replies.

Rules this file keeps:

* A faulty message gets an error as reply, or is dropped and counted. It never does more to the worker than a line in
  the log.
* ``ping`` is answered at once, whatever other commands do. All others run one after another, in order, but one that
  hangs does not hold up the others.
* No pattern keeps a node busy. Anybody who can write to the broker can send one, and some regular expressions, such as
  ``(a+)+$``, take Python years to match. So the number of ways in which a pattern could match a name is estimated
  first, and a pattern with more than MAX_WAYS is refused.
"""

from __future__ import annotations

import functools
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from kombu import matcher

from greenworker.app.remote.broadcast import node_queue
from greenworker.app.remote.commands import NO_COMMAND, NodeCommand
from greenworker.broker.drivers import driver_of
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.control.node import Node
from greenworker.errors import BrokerError, EncodeError, GreenworkerError, MalformedMessage, StateFolderError
from greenworker.protocol.control_state import ordered_by
from greenworker.protocol.display import bounded_text
from greenworker.protocol.message import Envelope
from greenworker.protocol.pidbox import REPLY_EXCHANGE, Command, decode_command, encode_reply

logger = logging.getLogger(__name__)

AT_ONCE = "ping"
ROUTINE = ("enable_events", "heartbeat")  # monitors send these every few seconds
CLOCK_SKEW = 5.0  # seconds that a client's clock may be behind ours without its commands counting as expired
REPLY_TIMEOUT = 5.0  # seconds for the broker to take a reply
REPLY_EXPIRES = 10.0  # seconds; kombu's reply queues live as long without their client
TELL_INTERVAL = 60.0  # seconds between two log lines about dropped messages
STOP_TIMEOUT = 1.0
PATIENCE = 0.25  # seconds that a command waits for the one before; Celery's clients wait 1 s for an answer
LIMIT = 50  # commands at once


class Mailbox:
    """``on_message`` is for the listener's thread; any thread may use the rest.

    ``dropped`` counts the messages that could not be answered.
    """

    def __init__(self, node: Node, publisher: Publisher, commands: Mapping[str, NodeCommand]) -> None:
        self.dropped = 0
        self._node = node
        self._publisher = publisher
        self._commands = commands
        self._turns = Turns()
        self._told_at = float("-inf")  # monotonic; when a dropped message was last logged
        self._failed: set[str] = set()  # commands whose traceback was logged

    def queue(self, connection: Any) -> Any:
        """The queue for this node's messages."""
        return node_queue(self._node.hostname)

    def on_message(self, message: Any) -> None:
        """Handle a kombu message: if it is for this node, have its command run and answered."""
        envelope = Envelope(message.body, message.content_type, message.content_encoding, message.headers, {})
        try:
            command = decode_command(envelope, self._node.settings.broker.accept)
            self._node.logical_clock.adjust(command.clock)
            if not is_for(self._node.hostname, command):
                return
        except MalformedMessage as exc:
            self._drop(exc.reason)
            return
        if time.time() > command.expires + CLOCK_SKEW:
            self._drop(
                f"{command.method!r} came {time.time() - command.expires:.0f} s after its sender stopped to wait"
            )
        elif command.method == AT_ONCE:
            self._answer(command)
        elif not self._turns.take(command.method, functools.partial(self._answer, command)):
            names = ", ".join(self._turns.names)
            self._reply(command, {"error": f"not begun: {LIMIT} commands have not ended yet ({names})"})

    def stop(self) -> None:
        """Wait a moment for running commands, so that whoever asked for a shutdown still gets an answer."""
        left = self._turns.wait(STOP_TIMEOUT)
        if left:
            logger.warning("Remote commands are left behind: %s", ", ".join(left))

    def _drop(self, reason: str) -> None:
        self.dropped += 1
        if time.monotonic() - self._told_at > TELL_INTERVAL:
            self._told_at = time.monotonic()
            logger.warning("Remote-control message dropped (%d so far): %s", self.dropped, reason)

    # --- in the command's thread --------------------------------------------------------------------------------

    def _answer(self, command: Command) -> None:
        self._reply(command, self._run(command))

    def _run(self, command: Command) -> Any:
        known = self._commands.get(command.method)
        if known is None:
            return {"error": NO_COMMAND.format(bounded_text(command.method, 80))}
        if known.group == "control":
            logger.log(logging.DEBUG if command.method in ROUTINE else logging.INFO, "Remote control: %s", command)
        order = ordered_by(command.method, command.arguments)
        if order is not None and command.destination is None and command.pattern is None:
            self._node.consumer.orders.note(order)  # Celery's clients do not keep it on the broker
        try:
            return known.run(self._node, command.arguments)
        except (GreenworkerError, ValueError) as exc:  # the command cannot be carried out; the text says why
            logger.info("Remote control: %s is refused: %s", command.method, exc)
            return {"error": str(exc)}
        except Exception as exc:  # reported to whoever has sent the command; this node goes on
            first = command.method not in self._failed
            self._failed.add(command.method)
            logger.error("The remote command %s failed: %r", command, exc, exc_info=first)
            return {"error": f"{type(exc).__name__}: {exc}"}

    def _reply(self, command: Command, answer: Any) -> None:
        if command.reply_to is None:
            return
        clock = self._node.logical_clock.forward()
        try:
            envelope = encode_reply(self._node.hostname, answer, command, clock)
        except EncodeError as exc:  # can happen only with a user's own command
            error = {"error": f"{command.method} has run, but its answer: {exc}"}
            envelope = encode_reply(self._node.hostname, error, command, clock)
        broker_url = self._node.settings.broker.url[0]
        queue = driver_of(broker_url).reply_queue(f"{command.reply_to}.{REPLY_EXCHANGE}", REPLY_EXPIRES)
        try:
            outgoing = Outgoing(envelope, command.reply_to, REPLY_EXCHANGE, queue, mandatory=False)
            self._publisher.publish([outgoing], REPLY_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            self._drop(f"the answer to {command.method} could not be sent: {exc}")


# --- one after another ------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Turn:
    """One command that runs, or waits for its turn."""

    name: str
    begun: threading.Event = field(default_factory=threading.Event)
    ended: threading.Event = field(default_factory=threading.Event)


class Turns:
    """Each command has a thread of its own (green in a patched process). It begins when the one before it has ended, or
    PATIENCE seconds after that one has begun. So ``add_consumer`` and ``cancel_consumer`` keep their order, for
    example.
    """

    def __init__(self) -> None:
        self._room = threading.Semaphore(LIMIT)
        self._turns: set[Turn] = set()  # those that have not ended
        self._last: Turn | None = None  # written by ``take``
        self._patience = PATIENCE  # written by ``take``

    @property
    def names(self) -> list[str]:
        """The commands that have not ended, each name once."""
        return sorted({turn.name for turn in self._turns.copy()})

    def take(self, name: str, call: Callable[[], None]) -> bool:
        """Run ``call`` in its turn. Only one thread may use this.

        If LIMIT commands are running, it waits PATIENCE seconds for one to end. Returns False, and does not run
        ``call``, if none does. After that, calls return False at once until there is room again, so that a hundred
        commands do not wait PATIENCE seconds each.
        """
        if not self._room.acquire(timeout=self._patience):
            self._patience = 0.0
            return False
        self._patience = PATIENCE
        previous, turn = self._last, Turn(name)
        self._last = turn
        self._turns.add(turn)
        threading.Thread(target=self._run, args=(turn, previous, call), name=f"control {name}", daemon=True).start()
        return True

    def wait(self, timeout: float) -> list[str]:
        """Wait until all have ended; returns the names of those that have not after ``timeout`` seconds."""
        deadline = time.monotonic() + timeout
        for turn in self._turns.copy():
            turn.ended.wait(max(0.0, deadline - time.monotonic()))
        return self.names

    def _run(self, turn: Turn, previous: Turn | None, call: Callable[[], None]) -> None:
        if previous is not None:
            previous.begun.wait(LIMIT * PATIENCE)
            previous.ended.wait(PATIENCE)
        turn.begun.set()
        try:
            call()
        except Exception:  # the next one must get its turn
            logger.exception("The remote command %s could not be run to its end", turn.name)
        finally:
            self._turns.discard(turn)  # before ``ended`` is set, because ``wait`` looks at the set after that
            turn.ended.set()
            self._room.release()


# --- for which nodes a message is -------------------------------------------------------------------------------------


MAX_PATTERN_CHARS = 1_000
MAX_WAYS = 1_000_000  # so many take some hundredths of a second

_match: Any = matcher.match  # its annotations say bytes, but it is made for text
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


def is_for(hostname: str, command: Command) -> bool:
    """Whether ``command`` is for the node called ``hostname``. Raises MalformedMessage for an unusable pattern."""
    if command.destination is not None:
        return hostname in command.destination
    if command.pattern is None or command.matcher is None:
        return True
    fault = _fault(command.pattern, command.matcher, len(hostname))
    if fault is None:
        try:
            return bool(_match(hostname, command.pattern, command.matcher))
        except Exception as exc:  # re.error, and what kombu and matchers of others raise
            fault = str(exc)
    raise MalformedMessage(f"pattern {bounded_text(command.pattern, 80)!r}: {fault}")


def _fault(pattern: str, matcher_name: str, length: int) -> str | None:
    """Why this pattern is refused for a name of ``length`` characters; None if it is not."""
    if len(pattern) > MAX_PATTERN_CHARS:
        return f"expected at most {MAX_PATTERN_CHARS} characters, got {len(pattern)}"
    if matcher_name != "pcre":  # glob patterns, the other kind, are always fast
        return None
    ways, alternatives = 1, [1]  # ``alternatives`` has an entry for each open group
    for token in _TOKENS.finditer(pattern):
        match token.lastgroup:
            case "extension" | "repeated_group":
                return "expected no group that is repeated or begins with (?, other than (?:...)"
            case "open":
                alternatives.append(1)
            case "branch":
                alternatives[-1] += 1
            case "close" if len(alternatives) > 1:
                ways *= alternatives.pop()
            case "repeat":
                ways *= length + 1
    if ways * alternatives[0] > MAX_WAYS:
        return "expected fewer repetitions (* + ? {}) and alternatives (|): it could match in too many ways"
    return None
