"""Runs a sequence of steps that wait for the broker or the result store, without a slot or a thread that waits.

A sequence is a generator that yields an ``Operation`` where it would wait. ``run_sequence`` starts that, and resumes
the generator in the thread that completes it. Code after a ``yield`` must therefore not block.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from greenworker.base.clock import Clock
from greenworker.broker.delivery import Delivery
from greenworker.errors import (
    EncodeError,
)
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Request

# Starts background work, and calls its argument when that is done
type Operation = Callable[[Callable[..., None]], None]
type Steps[T] = Generator[Operation, Any, T]


def run_sequence(steps: Steps[None], value: Any = None, error: EncodeError | None = None) -> None:
    """Run ``steps`` to its next ``yield`` and start the yielded operation, whose callback resumes it.

    The ``yield`` returns the callback's argument, or raises the operation's EncodeError. The operation starts only
    after the generator is suspended, so it may call back at once, or from another thread.
    """
    try:
        if error is None:
            operation = steps.send(value)
        else:
            operation = steps.throw(error)
    except StopIteration:
        return
    try:
        operation(partial(run_sequence, steps))
    except EncodeError as exc:
        run_sequence(steps, error=exc)


def await_redelivery(request: Request, lost: Delivery, ledger: Ledger, clock: Clock) -> Steps[float]:
    """Wait until the broker redelivers a message whose connection was lost. Return the seconds waited.

    If another worker receives the message instead, the sequence is never resumed: that worker runs the task.
    """

    def wait(resume: Callable[[], None]) -> None:
        if not ledger.await_redelivery(request, lost, resume):
            resume()

    since = clock.monotonic()
    yield wait
    return clock.monotonic() - since
