"""Any pidbox message decodes to a command or raises MalformedMessage; kombu's own messages are commands."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.errors import MalformedMessage
from greenworker.protocol.message import Envelope
from greenworker.protocol.pidbox import MAX_BODY_BYTES, decode_command, encode_reply

MESSAGE: dict[str, Any] = {
    "method": "ping",
    "arguments": {"a": 1},
    "destination": None,
    "pattern": None,
    "matcher": None,
    "ticket": "t",
    "reply_to": {"exchange": "reply.celery.pidbox", "routing_key": "r"},
}
VALUES = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=4,
)


def envelope(body: Any, **headers: Any) -> Envelope:
    return Envelope(json.dumps(body), "application/json", "utf-8", headers, {})


def test_kombu_command_is_decoded_and_reply_encoded() -> None:
    command = decode_command(envelope(MESSAGE, clock=7, expires=0), ["json"], "celery")
    assert (command.method, command.arguments, command.destination) == ("ping", {"a": 1}, None)
    assert (command.reply_to, command.ticket, command.clock, command.expires) == ("r", "t", 7, math.inf)
    assert str(command) == "ping(a=1)"
    reply = encode_reply("a@b", {"ok": "pong"}, command, 8)
    assert json.loads(reply.body) == {"a@b": {"ok": "pong"}}
    assert reply.headers == {"ticket": "t", "clock": 8}


@given(
    changed=st.dictionaries(st.sampled_from(sorted(MESSAGE)), VALUES),
    headers=st.dictionaries(st.sampled_from(["clock", "expires"]), VALUES),
)
def test_arbitrary_input_is_command_or_malformed_message(changed: dict[str, Any], headers: dict[str, Any]) -> None:
    try:
        command = decode_command(envelope({**MESSAGE, **changed}, **headers), ["json"], "celery")
    except MalformedMessage as exc:
        assert exc.reason
    else:
        assert command.method
        assert str(command)


def test_oversized_command_is_rejected_before_parsing() -> None:
    with pytest.raises(MalformedMessage, match="expected at most 4194304 bytes"):
        decode_command(Envelope(b"[" * (MAX_BODY_BYTES + 1), "application/json", "utf-8", {}, {}), ["json"], "celery")
