"""The fast way to read and write JSON gives what the standard library gives."""

from __future__ import annotations

import enum
import json
import subprocess
import sys
import uuid
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from kombu.utils import json as kombu_json

from greenworker.broker.redis.message import pack
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.protocol.serialization import parse_json

texts = st.text(st.characters(exclude_categories=()))  # with lone surrogates
scalars = st.none() | st.booleans() | st.integers() | st.floats() | texts
values = st.recursive(scalars, lambda inner: st.lists(inner) | st.dictionaries(texts, inner), max_leaves=8)


class Size(enum.IntEnum):
    SMALL = 1


@given(values)
@example([2**64, -(10**30), -0.0, 5e-324, float("nan"), "\ud800"])
def test_any_value_is_read_as_python_reads_it(value: Any) -> None:
    text = json.dumps(value)
    assert repr(parse_json(text)) == repr(json.loads(text))


@given(st.text('[]{}",:.-+eE019 \\utrfalsN\n\x00é', max_size=8))
@example("1e999")
@example('{"a":1,"a":2}')
@example('"\x01"')
@example("01")
def test_any_text_is_read_or_refused_as_python_does(text: str) -> None:
    try:
        expected = json.loads(text)
    except ValueError:
        with pytest.raises(ValueError, match=r"line \d+ column"):
            parse_json(text)
    else:
        assert repr(parse_json(text)) == repr(expected)


@given(values)
@example(datetime(2031, 1, 1, tzinfo=UTC))
@example([uuid.UUID(int=1)])
@example(Decimal("1.10"))
@example(b"bytes")
@example(Size.SMALL)
@example([float("inf")])
@example({None: 1})
@example(10**30)
def test_arguments_and_headers_arrive_as_kombu_would_send_them(value: Any) -> None:
    expected = repr(kombu_json.loads(kombu_json.dumps(value)))
    envelope = encode_task(TaskMessage("id", "task", [value], {"named": value}, headers={"own": value}))
    args, kwargs, _ = kombu_json.loads(envelope.body)
    text = pack(envelope, "", "queue")
    header = kombu_json.loads(text)["headers"]["own"]
    assert [repr(args[0]), repr(kwargs["named"]), repr(header)] == [expected] * 3
    assert text.isascii()


@pytest.mark.full
@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs concurrent.interpreters")
def test_a_subinterpreter_can_import_a_project_and_encode_its_tasks() -> None:
    inside = "import greenworker; print(greenworker.App('shop').prepare('add', [1], {}, {}).envelope.body[:4])"
    outside = f"from concurrent import interpreters; interpreters.create().exec({inside!r})"
    done = subprocess.run([sys.executable, "-u", "-c", outside], capture_output=True, text=True, check=False)
    assert done.stdout == "b'[[1]'\n", done.stderr
