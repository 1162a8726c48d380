"""``pydantic=True``: an argument arrives as it was sent, or the caller learns that it would not."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy
import sqlmodel
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, PrivateAttr, RootModel

from greenworker import App
from greenworker.errors import ConversionError
from greenworker.protocol.locks import LOCK_HEADER, TYPES_HEADER
from greenworker.protocol.message import TaskMessage, decode_task
from greenworker.settings import load_settings
from tests.support.app.typed_tasks import Charge, Patch, Refund, Size

SETTINGS = load_settings(overrides={("broker", "url"): "redis://127.0.0.1:1"}, environ={"HOME": "/nowhere"})


class Wire:
    """A task with one parameter, and the way of its messages."""

    def __init__(self, annotation: Any, **options: Any) -> None:
        def echo(value: annotation) -> annotation:
            return value

        self.app = App("wire", settings=SETTINGS, set_as_current=False)
        self.task = self.app.task(pydantic=True, **options)(echo)

    def send(self, value: Any) -> TaskMessage:
        return decode_task(self.app.prepare(self.task.name, (value,), {}, {}).envelope, ("json",))

    def receive(self, message: TaskMessage) -> Any:
        return self.task.typed_call.load_arguments(message.args, message.kwargs, message.headers)[0][0]

    def carry(self, value: Any) -> Any:
        return self.receive(self.send(value))


class Job(BaseModel, serialize_by_alias=True):
    dry_run: bool = Field(False, serialization_alias="dryRun")


class Colour(StrEnum):
    RED = "red"


class SignedPatch(Patch):
    author: str = ""


@dataclass
class Entry:
    change: Charge | Refund


class Order(BaseModel, strict=True):
    id: UUID = Field(default_factory=uuid4)
    due: date | str | None = None
    amount: float = 0.0
    details: dict[str, Any] = {}
    parts: "list[Charge | Refund | Patch | Job | Order | Reorder]" = []
    _cache: object = PrivateAttr(default_factory=object)


class Reorder(Order):
    pass


class Row(sqlmodel.SQLModel, table=True):
    id: UUID = sqlmodel.Field(default_factory=uuid4, primary_key=True)
    created: datetime


Order.model_rebuild()


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Charge | Refund, Refund(order=1)),
        (Job, Job(dry_run=True)),
        (Patch | SignedPatch, SignedPatch()),
        (dict[int, tuple[Entry, ...]], {1: (Entry(Refund(order=1)),)}),
        (RootModel[list[Charge | Refund]], RootModel[list[Charge | Refund]]([Refund(order=1)])),
        (set[Charge | Refund], {Refund(order=1)}),
        (str | Colour, Colour.RED),
        (int | Size, Size.LARGE),
        (dict[str, Any], {"price": Decimal("1.10"), "days": (date(2030, 1, 2),), "ratio": math.nan}),
    ],
)
def test_class_and_value_are_kept(annotation: Any, value: Any) -> None:
    assert repr(Wire(annotation).carry(value)) == repr(value)


def orders(parts: Any) -> Any:
    details = st.dictionaries(st.text(max_size=2), st.uuids() | st.dates() | st.floats() | st.text(), max_size=2)
    due = st.dates() | st.dates().map(str) | st.none()
    optional = {"due": due, "amount": st.floats(), "details": details, "parts": st.lists(parts, max_size=3)}
    fields = st.fixed_dictionaries({}, optional=optional)
    return fields.map(Order.model_validate) | fields.map(Reorder.model_validate)


PATCHES = st.dictionaries(st.sampled_from(["name", "email"]), st.none() | st.text()).map(Patch.model_validate)
LEAVES = st.builds(Charge) | st.builds(Refund) | st.builds(Job, dry_run=st.booleans()) | PATCHES


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(orders(LEAVES | orders(LEAVES)))
def test_any_order_arrives_as_it_was_sent(order: Order) -> None:
    arrived = Wire(Order | Reorder).carry(order)
    assert repr(arrived) == repr(order)
    assert arrived.model_dump_json(exclude_unset=True) == order.model_dump_json(exclude_unset=True)


def test_table_has_its_types_even_after_a_commit_has_expired_it() -> None:
    engine = sqlmodel.create_engine("sqlite://", poolclass=sqlalchemy.StaticPool)
    Row.metadata.create_all(engine)
    row = Row(created=datetime(2030, 1, 2, tzinfo=UTC))
    assert Wire(Row).task.apply((row,)).get().model_dump() == row.model_dump()
    with sqlmodel.Session(engine) as session:
        session.add(row)
        session.commit()
        (arrived,) = Wire(list[Row]).carry([row])
        assert (arrived.id, arrived.created) == (row.id, row.created)
    engine.dispose()


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_what_only_looks_different_is_sent(caplog: pytest.LogCaptureFixture) -> None:
    class Export(BaseModel):
        at: datetime
        folder: Path = "/srv"
        scale: float = 1

    repeated_hour = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    assert Wire(Export).carry(Export(at=repeated_hour)).folder == Path("/srv")
    assert Wire(Order).carry({"due": date(2030, 1, 2)}).model_fields_set == {"due"}
    assert not caplog.records


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (Annotated[Decimal, AfterValidator(lambda x: x * 100)], Decimal(1), "value would arrive with another value"),
        (Annotated[Size, PlainSerializer(lambda _: 1)], Size.LARGE, "value would arrive with another value"),
        (dict[str, Any], {"a": Patch()}, "value.a would arrive as dict instead of Patch"),
    ],
)
def test_change_fails_in_the_caller(annotation: Any, value: Any, problem: str) -> None:
    with pytest.raises(ConversionError, match=problem):
        Wire(annotation).send(value)


def test_subclass_excluded_field_and_result_warn_once(caplog: pytest.LogCaptureFixture) -> None:
    class Account(BaseModel):
        token: str | None = Field(None, exclude=True)

    patches, accounts, changes = Wire(Patch), Wire(Account), Wire(Charge | Refund)
    for _ in range(2):
        assert patches.carry(SignedPatch(name="x", author="y")).model_dump(exclude_unset=True) == {"name": "x"}
        assert accounts.carry(Account(token="t")).token is None
        assert changes.task.apply((Refund(order=1),)).successful()
    subclass, excluded, result = caplog.messages
    assert "as Patch instead of SignedPatch" in subclass
    assert "value.token" in excluded
    assert "result would arrive as Charge instead of Refund" in result


def test_hints_of_a_replaced_argument_are_ignored() -> None:
    wire = Wire(Patch)
    message = wire.send(Patch(name="x"))
    message.args = [{"email": "y"}]
    assert wire.receive(message).model_fields_set == {"email"}


def test_unknown_class_and_damaged_header_fail_the_task() -> None:
    message = Wire(Charge | Refund).send(Refund(order=1))
    with pytest.raises(ConversionError, match=r"no class .*Refund"):
        Wire(Charge).receive(message)
    message.headers[TYPES_HEADER] = "AAAA"
    with pytest.raises(ConversionError, match="damaged"):
        Wire(Charge).receive(message)


def test_long_list_has_a_short_header() -> None:
    assert len(Wire(list[Patch]).send([Patch(name="x")] * 10_000).headers[TYPES_HEADER]) < 1000


def test_refund_is_no_duplicate_of_a_charge() -> None:
    wire = Wire(Charge | Refund, unique="by args for 1m")
    assert wire.send(Charge(order=1)).headers[LOCK_HEADER] != wire.send(Refund(order=1)).headers[LOCK_HEADER]


def test_iterator_is_read_only_once(caplog: pytest.LogCaptureFixture) -> None:
    numbers, _ = Wire(tuple[Iterable[int], Charge | Refund]).carry(([1, 2], Refund(order=1)))
    assert list(numbers) == [1, 2]
    assert "has an iterator" in caplog.text
