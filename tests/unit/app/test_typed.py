"""``pydantic=True`` in the caller: what is sent, and what is refused."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest
from pydantic import BaseModel, SecretStr

from greenworker import App
from greenworker.errors import AppError, ConversionError, EncodeError
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.settings import load_settings
from greenworker.testing.enqueued import RecordingPublisher
from tests.support.app import typed_tasks
from tests.support.app.typed_tasks import Invoice, Item, Size, bill, merge, untyped

if TYPE_CHECKING:
    from decimal import Decimal


class Login(BaseModel):
    password: SecretStr


@pytest.fixture
def other_app() -> App:
    settings = load_settings(overrides={("broker", "url"): "redis://127.0.0.1:1"}, environ={"HOME": "/nowhere"})
    return App("other", settings=settings, set_as_current=False)


@pytest.fixture
def sent(other_app: App) -> Iterator[list[Any]]:
    publisher = RecordingPublisher()
    with typed_tasks.app.lent(other_app.settings):
        typed_tasks.app.use_publisher(publisher)
        yield publisher.sent


def test_the_wire_is_plain_json(sent: list[Any]) -> None:
    bill.delay([Item(priceCents=1)], size=Size.LARGE)
    assert json.loads(sent[0].envelope.body)[:2] == [[[{"cents": 1, "due": "2030-01-02"}]], {"size": 2}]


@pytest.mark.parametrize(
    ("signature", "problem"),
    [
        (bill.s([Invoice(1)]), r"items\.0: .*Item \(got Invoice\)"),
        (bill.s([], 3), "size: Input should be 1 or 2"),
        (untyped.s(1) | bill.si([], 3), "size"),
        (untyped.s(1) | bill.s(size=3), "size"),
        (untyped.s(1) | bill.s(colour=3), "unexpected keyword argument 'colour'"),
        (untyped.s(1) | merge.s(object()), "cannot be converted to JSON"),
    ],
)
def test_wrong_argument_fails_in_the_caller(sent: list[Any], signature: Any, problem: str) -> None:
    with pytest.raises(ConversionError, match=problem):
        signature.delay()
    assert not sent


@pytest.mark.parametrize("value", [Item(priceCents=1), [Invoice(1)], Size.SMALL])
def test_error_without_the_option_names_it(sent: list[Any], value: Any) -> None:
    with pytest.raises(EncodeError, match="pydantic=True"):
        untyped.delay(value)
    with pytest.raises(EncodeError, match=r"tests\.untyped .*pydantic=True"):
        (merge.s(Invoice(1)) | untyped.si(value)).delay()


def test_direct_call_and_apply_return_objects(sent: list[Any]) -> None:
    assert bill([{"cents": 2}]) == bill.apply(([Item(priceCents=2)],)).get() == Invoice(2)


def test_equal_unique_calls_share_a_lock(other_app: App) -> None:
    task = other_app.task(pydantic=True, unique="by args for 1m")(bill.run)

    def lock(*more: Size) -> Any:
        return other_app.prepare(task.name, ([Item(priceCents=1)], *more), {}, {}).envelope.headers[LOCK_HEADER]

    assert lock() == lock(Size.SMALL) != lock(Size.LARGE)


def test_secret_is_not_sent_as_asterisks(other_app: App) -> None:
    @other_app.task(pydantic=True)
    def log_in(login: Login) -> None: ...

    with pytest.raises(ConversionError, match="login contains a secret"):
        other_app.prepare(log_in.name, (Login(password="x"),), {}, {})


def test_annotation_must_exist_at_run_time(other_app: App) -> None:
    @other_app.task(pydantic=True)
    def pay(amount: Decimal) -> None: ...

    with pytest.raises(ConversionError, match=r"'Decimal' is not defined.*TYPE_CHECKING"):
        pay(1)


def test_only_the_option_needs_pydantic(other_app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert other_app.task(untyped.run).apply((1,)).get() == 1
    with pytest.raises(AppError, match="pip install pydantic"):
        other_app.task(pydantic=True)(bill.run)
