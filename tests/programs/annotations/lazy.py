"""Annotations that only Python 3.14 leaves unevaluated. Prints the results of three tasks."""
# ruff: noqa: F821

from dataclasses import dataclass
from typing import TYPE_CHECKING

from greenworker import App, signals

if TYPE_CHECKING:
    from decimal import Decimal

app = App("lazy")


@signals.task_prerun.connect
def before(sender: Decimal, **kwargs): ...


@app.task(bind=True, unique="by args for 1m")
def pay(self, amount: Decimal | None) -> Decimal:
    if not self.request.retries:
        raise self.retry(kwargs={"amount": amount + 1})
    return amount


@app.task
def report(request: Decimal, exc, traceback):
    print(type(exc).__name__)


@app.task(bind=True, pydantic=True)
def first(self: Decimal, items: list[Later] | None) -> Later:
    return items[0]


@dataclass
class Later:
    cents: int


print(pay.apply((1,)).get())
pay.apply((None,), link_error=report.s(), throw=False)
print(first.apply(([{"cents": 3}],)).get())
