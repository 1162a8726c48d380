"""Tasks with ``pydantic=True``."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from enum import Enum

from pydantic import BaseModel, Field

from greenworker import App
from tests.support.journal import note

app = App("typed", set_as_current=False)


class Size(Enum):
    SMALL = 1
    LARGE = 2


class Item(BaseModel, strict=True):
    cents: int = Field(alias="priceCents")
    due: date = date(2030, 1, 2)


@app.task(name="tests.bill", pydantic=True, autoretry_for=(Exception,))
def bill(items: list[Item], size: Size = Size.SMALL) -> Invoice:
    return Invoice(sum(item.cents for item in items) * size.value)


@dataclass
class Invoice:
    cents: int


@app.task(name="tests.merge", pydantic=True)
async def merge(*invoices: Invoice, **named: Invoice) -> Invoice:
    return Invoice(sum(each.cents for each in (*invoices, *named.values())))


@app.task(name="tests.total", pydantic=True)
def total(invoices: list[Invoice], fee: Invoice) -> Invoice:
    return Invoice(sum(each.cents for each in invoices) + fee.cents)


@app.task(name="tests.remind", pydantic=True, bind=True)
def remind(self, invoice: Invoice) -> Invoice:
    if self.request.retries == 0:
        raise self.retry(kwargs={"invoice": Invoice(invoice.cents + 5)}, countdown=0)
    if self.request.retries == 1:
        raise self.retry(countdown=0)
    return invoice


@app.task(name="tests.wrong", pydantic=True, autoretry_for=(Exception,))
def wrong() -> Invoice:
    return {"cents": "many"}


@app.task(name="tests.refund", pydantic=True)
def refund(request, exc: Exception, traceback, invoice: Invoice) -> None:
    note(id=request.id, cents=invoice.cents)


@app.task(name="tests.untyped")
def untyped(value):
    return value


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


class Charge(BaseModel, frozen=True):
    order: int


class Refund(BaseModel, frozen=True):
    order: int


@app.task(name="tests.describe", pydantic=True, bind=True)
def describe(self, retries: int, *changes: Charge | Refund | Patch) -> list[str]:
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    return [f"{type(each).__name__} {each.model_dump(exclude_unset=True)}" for each in changes]


@app.task(name="tests.undo", pydantic=True)
def undo(request, exc, traceback, change: Charge | Refund) -> None:
    note(id=request.id, kind=type(change).__name__)
