import contextvars

from greenworker.execution.coroutines import CoroutineRunner
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.backends import get_backend
from tests.support.patched import POOL

LIB = get_backend(POOL)
runner, calls, get_ident = CoroutineRunner(LIB), HubCalls(LIB), LIB.original("_thread", "get_ident")
home, variable = get_ident(), contextvars.ContextVar("variable", default=None)


class Store:
    place = "here"

    def where(self, *, asked):
        return get_ident(), asked, variable.get()

    def fail(self):
        raise KeyError("missing")
