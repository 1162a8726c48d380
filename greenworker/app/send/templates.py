"""The short way to a message: most calls of a task differ from the one before in arguments and ids alone.

What the two have in common is kept as a draft, from which the next message is made in half of the time. It is the same
as the long way makes it (``Client.prepare``).
"""

from __future__ import annotations

from datetime import datetime

from greenworker.app.options import SendOptions
from greenworker.broker.publisher import Outgoing
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import Envelope, Limits, TaskMessage, embed, encode_body
from greenworker.protocol.signing import SIGNATURE_HEADER
from greenworker.settings.model import Settings

MOST_DRAFTS = 1_000  # names of tasks; a program may make up new ones without an end
# Options whose values can be compared, and say the same in each call.
_PLAIN = frozenset(
    {"queue", "exchange", "routing_key", "priority", "ignore_result", "time_limit", "soft_time_limit", "serializer"}
)
# Headers that say something of one call alone: when it is due, and how its own bytes are packed or signed.
_OF_ONE_CALL = frozenset({"eta", "expires", "compression", SIGNATURE_HEADER})


class Drafts:
    """The drafts of an App, by name of the task."""

    def __init__(self) -> None:
        self._drafts: dict[str, Draft] = {}

    def find(self, name: str, options: SendOptions, settings: Settings) -> Draft | None:
        """The draft for a call of the task ``name`` with ``options``, all those in force. None if it has to go the long
        way.
        """
        draft = self._drafts.get(name)
        return draft if draft is not None and draft.is_for(options, settings) else None

    def keep(self, options: SendOptions, settings: Settings, message: TaskMessage, outgoing: Outgoing) -> None:
        """Make a draft of ``outgoing``, which carries ``message``, if others can be made from it."""
        has_place = message.task in self._drafts or len(self._drafts) < MOST_DRAFTS
        if has_place and _PLAIN.issuperset(options) and _OF_ONE_CALL.isdisjoint(outgoing.envelope.headers):
            self._drafts[message.task] = Draft(options, settings, message, outgoing)


class Draft:
    """What calls of one task with the same options have in common. The body of the first is not kept."""

    def __init__(self, options: SendOptions, settings: Settings, message: TaskMessage, outgoing: Outgoing) -> None:
        self._options = options
        self._kinds = _kinds(options)
        self._settings = settings
        self._way = outgoing.routing_key, outgoing.exchange, outgoing.queue
        self._headers = {**outgoing.envelope.headers, "argsrepr": "", "kwargsrepr": ""}
        self._properties = dict(outgoing.envelope.properties)
        self._time_limits = message.time_limit, message.soft_time_limit
        self._embed = embed(message)
        self._limits = Limits.of(settings.worker)
        self._serializer = options.get("serializer") or settings.task.serializer

    def is_for(self, options: SendOptions, settings: Settings) -> bool:
        """Whether a call with ``options`` can be made from it."""
        return settings is self._settings and options == self._options and _kinds(options) == self._kinds

    def outgoing(self, message: TaskMessage, sent_at: datetime) -> Outgoing:
        """``message`` as a call with the draft's options: its arguments, ids, ``origin`` and ``reply_to`` count.

        Raises EncodeError.
        """
        args, kwargs = message.args, message.kwargs
        body, content_type, content_encoding = encode_body(
            message, (args, kwargs, self._embed), self._serializer, self._limits
        )
        headers = {
            **self._headers,
            "id": message.id,
            "timelimit": [*self._time_limits],  # a list of its own: receivers of before_task_publish may change it
            "root_id": message.root_id or message.id,
            "parent_id": message.parent_id,
            "argsrepr": bounded_repr(args),
            "kwargsrepr": bounded_repr(kwargs),
            "origin": message.origin,
        }
        properties = {
            **self._properties,
            "correlation_id": message.correlation_id or message.id,
            "reply_to": message.reply_to or "",
            "timestamp": int(sent_at.timestamp()),
        }
        return Outgoing(Envelope(body, content_type, content_encoding, headers, properties), *self._way)


def _kinds(options: SendOptions) -> list[type]:
    """True equals 1, but only one of them is a priority."""
    return [*map(type, options.values())]
