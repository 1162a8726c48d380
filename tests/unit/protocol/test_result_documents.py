"""Unusual, hostile and invalid result documents. The conformance tests compare valid ones with Celery's."""

from __future__ import annotations

import sys
import types
from datetime import UTC, datetime
from typing import Any

import httpx
import pytest
from celery.utils.serialization import get_pickleable_exception

from greenworker.errors import EncodeError, ResultsError, UnstorableResultError
from greenworker.protocol.results import (
    FAILURE,
    RETRY,
    STARTED,
    SUCCESS,
    ResultMeta,
    decode_exception,
    decode_meta,
    encode_exception,
    encode_meta,
)
from greenworker.protocol.serialization import encode

DONE = datetime(2031, 1, 2, tzinfo=UTC)


def test_date_done_is_null_for_unready_states() -> None:
    for status in (STARTED, RETRY):
        assert encode_meta(ResultMeta("t", status, date_done=DONE))["date_done"] is None
    assert encode_meta(ResultMeta("t", SUCCESS, date_done=DONE))["date_done"] == "2031-01-02T00:00:00+00:00"


def test_result_meta_round_trips() -> None:
    meta = ResultMeta("t", SUCCESS, [1], None, [[["c", None], None]], DONE, "p", "g")
    assert decode_meta(encode_meta(meta)) == meta


def test_exception_with_surrogates_can_be_decoded() -> None:
    """A lone surrogate represents a non-UTF-8 byte in a file name."""
    meta = ResultMeta("t", FAILURE, ValueError("caf\udce9.txt"), 'raise ValueError("caf\udce9.txt")')
    for traceback in (encode_meta(meta)["traceback"], meta.traceback):  # as we store it, and as other writers may
        read = decode_meta({**encode_meta(meta), "traceback": traceback})
        assert read.result.args == ("caf\udce9.txt",)
        assert read.traceback == 'raise ValueError("caf\\udce9.txt")'


def test_exception_returned_as_success_value_raises_encode_error() -> None:
    with pytest.raises(EncodeError):
        encode(encode_meta(ResultMeta("t", SUCCESS, ValueError("returned"))), "json")


def test_unserializable_result_raises_encode_error() -> None:
    with pytest.raises(EncodeError, match="as json"):
        encode(encode_meta(ResultMeta("t", SUCCESS, object())), "json")


@pytest.mark.parametrize(
    ("document", "words"),
    [
        (None, ["a mapping", "nothing"]),
        ([], ["a mapping", "list"]),
        ({}, ["status"]),
        ({"status": SUCCESS}, ["task_id"]),
        ({"status": 3, "task_id": "t"}, ["status", "3"]),
        ({"status": SUCCESS, "task_id": "t", "date_done": "soon"}, ["date_done", "'soon'"]),
        ({"status": SUCCESS, "task_id": "t", "children": 3}, ["children", "a list"]),
        ({"status": SUCCESS, "task_id": "t", "traceback": 3}, ["traceback", "text"]),
    ],
)
def test_invalid_document_is_rejected_with_reason(document: Any, words: list[str]) -> None:
    with pytest.raises(ResultsError) as caught:
        decode_meta(document)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("os", "system"),
        ("builtins", "eval"),
        ("builtins", "SystemExit"),
        ("builtins", "KeyboardInterrupt"),
        ("builtins", "BaseException"),
        ("builtins", "list"),
        ("greenworker.errors", "StopTask"),
        ("subprocess", "Popen.__init__"),
        ("", ""),
        ("a.b", "C.<locals>.D"),
        (3, 4),
        (None, None),
        ("x\0", "y\0"),
        ("\ud800", "\ud800"),
        ("m" * 10_000, "n" * 10_000),
    ],
)
def test_decode_exception_only_instantiates_exceptions(module: Any, name: Any) -> None:
    exc = decode_exception({"exc_module": module, "exc_type": name, "exc_message": ["echo hello", 1]})
    assert isinstance(exc, Exception)
    assert exc.args == ("echo hello", 1)
    assert type(exc).__init__ is Exception.__init__


def test_decode_exception_imports_nothing() -> None:
    """Nor does it trigger a module's lazy ``__getattr__``, such as the one in greenworker's own package."""
    lazy = types.ModuleType("lazy_module_of_this_test")
    lazy.__dict__["__getattr__"] = lambda name: pytest.fail(f"asked for {name}")
    sys.modules[lazy.__name__] = lazy
    try:
        exc = decode_exception({"exc_module": lazy.__name__, "exc_type": "SomeError", "exc_message": []})
    finally:
        del sys.modules[lazy.__name__]
    assert type(exc).__name__ == "SomeError"
    assert "antigravity" not in sys.modules
    decode_exception({"exc_module": "antigravity", "exc_type": "FallError", "exc_message": []})
    assert "antigravity" not in sys.modules


def test_non_list_exc_message_becomes_single_argument() -> None:
    exc = decode_exception({"exc_module": "builtins", "exc_type": "ValueError", "exc_message": "text"})
    assert (type(exc), exc.args) == (ValueError, ("text",))


def test_exception_with_broken_or_unserializable_args_is_encoded() -> None:
    class NoArgsError(Exception):
        @property
        def args(self) -> Any:
            raise RuntimeError("no args")

    assert "NoArgsError" in encode_exception(NoArgsError())["exc_message"][0]
    document = encode_exception(UnstorableResultError("a", object()))
    assert document["exc_message"][0] == "a"
    assert document["exc_message"][1].startswith("<object object")
    encode(document, "json")


def test_non_exception_result_in_exception_state_is_unchanged() -> None:
    assert decode_meta({"status": FAILURE, "task_id": "t", "result": "text"}).result == "text"
    assert decode_meta({"status": RETRY, "task_id": "t", "result": None}).result is None


def test_exception_that_cannot_be_rebuilt_becomes_its_nearest_base_class() -> None:
    raised = httpx.HTTPStatusError("503", request=httpx.Request("GET", "/"), response=httpx.Response(503))
    rebuilt = decode_exception(encode_exception(raised))
    assert type(rebuilt) is type(get_pickleable_exception(raised)) is httpx.HTTPError
    assert rebuilt.args == ("503",)
