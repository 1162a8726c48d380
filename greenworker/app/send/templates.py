"""Message templates: the fast path for sending. Most calls of a task differ only in their arguments and ids.

The common parts are cached as a template, from which the next message is built in half the time. The result is
identical to that of the full path (``Client.prepare``).
"""

from __future__ import annotations

from datetime import datetime

from greenworker.app.options import SendOptions
from greenworker.broker.publisher import Outgoing
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import Envelope, Limits, TaskMessage, embed, encode_body
from greenworker.protocol.signing import SIGNATURE_HEADER
from greenworker.settings.model import Settings

MAX_TEMPLATES = 1_000  # one per task name; a program may generate names without limit
# Options whose values can be compared and mean the same in every call.
_CACHEABLE_OPTIONS = frozenset(
    {"queue", "exchange", "routing_key", "priority", "ignore_result", "time_limit", "soft_time_limit", "serializer"}
)
# Headers that are specific to one call: when it is due, and how its body is compressed or signed.
_PER_CALL_HEADERS = frozenset({"eta", "expires", "compression", SIGNATURE_HEADER})


class MessageTemplates:
    """An App's message templates, by task name."""

    def __init__(self) -> None:
        self._templates: dict[str, MessageTemplate] = {}

    def find(self, name: str, options: SendOptions, settings: Settings) -> MessageTemplate | None:
        """Return the template for task ``name`` with these effective ``options``, or None if none matches."""
        template = self._templates.get(name)
        return template if template is not None and template.matches(options, settings) else None

    def add(self, options: SendOptions, settings: Settings, message: TaskMessage, outgoing: Outgoing) -> None:
        """Cache ``outgoing``, which carries ``message``, as a template if it is suitable."""
        has_room = message.task in self._templates or len(self._templates) < MAX_TEMPLATES
        if (
            has_room
            and _CACHEABLE_OPTIONS.issuperset(options)
            and _PER_CALL_HEADERS.isdisjoint(outgoing.envelope.headers)
        ):
            self._templates[message.task] = MessageTemplate(options, settings, message, outgoing)


class MessageTemplate:
    """The parts that calls of one task with the same options share. The first call's body is not retained."""

    def __init__(self, options: SendOptions, settings: Settings, message: TaskMessage, outgoing: Outgoing) -> None:
        self._options = options
        self._value_types = _value_types(options)
        self._settings = settings
        self._destination = outgoing.routing_key, outgoing.exchange, outgoing.queue
        self._headers = {**outgoing.envelope.headers, "argsrepr": "", "kwargsrepr": ""}
        self._properties = dict(outgoing.envelope.properties)
        self._time_limits = message.time_limit, message.soft_time_limit
        self._embed = embed(message)
        self._limits = Limits.of(settings.worker)
        self._serializer = options.get("serializer") or settings.task.serializer

    def matches(self, options: SendOptions, settings: Settings) -> bool:
        """Return True if this template applies to a call with ``options``."""
        return settings is self._settings and options == self._options and _value_types(options) == self._value_types

    def outgoing(self, message: TaskMessage, sent_at: datetime) -> Outgoing:
        """Build a message from the template and the arguments, ids, ``origin`` and ``reply_to`` of ``message``.

        Raises EncodeError.
        """
        args, kwargs = message.args, message.kwargs
        body, content_type, content_encoding = encode_body(
            message, (args, kwargs, self._embed), self._serializer, self._limits
        )
        headers = {
            **self._headers,
            "id": message.id,
            "timelimit": [*self._time_limits],  # a new list, because before_task_publish receivers may mutate it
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
        return Outgoing(Envelope(body, content_type, content_encoding, headers, properties), *self._destination)


def _value_types(options: SendOptions) -> list[type]:
    """Return the types of the values: True equals 1, but only one of them is a valid priority."""
    return [*map(type, options.values())]
