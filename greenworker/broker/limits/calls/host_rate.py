"""The cluster-wide rate of a host."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from greenworker.base.clock import Clock
from greenworker.broker.limits.calls.store_requests import Question, StoreRequests
from greenworker.broker.limits.rate_limits import SharedRate
from greenworker.broker.limits.store import Starts, StartsClaim


class HostRate(SharedRate):
    """Asks the store together with all other hosts. ``call_soon`` has a function called in the arbiter's thread."""

    def __init__(
        self,
        name: str,
        rate: float,
        requests: StoreRequests,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        super().__init__(name, rate, calls=requests.client, clock=clock, call_soon=call_soon, on_granted=lambda: None)
        self._requests = requests
        self._was_refused = False

    def _ask(self, wanted: int) -> None:
        def on_reply(results: list[Starts] | None) -> None:
            starts = None if results is None else results[0]
            self._was_refused = starts is not None and not starts.count
            self._call_soon(partial(self._on_reply, starts, wanted))

        question = Question([StartsClaim(self._name, self.rate, wanted, self.burst)], on_reply)
        self._call_soon(partial(self._requests.ask, question, is_repeat=self._was_refused))
