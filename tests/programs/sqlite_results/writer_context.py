import contextvars
import pathlib
import sys
import threading

from greenworker.broker.results.store import ResultsOptions
from greenworker.broker.sqlite.results import SqliteResults
from greenworker.green.backends import get_backend
from greenworker.protocol.results import SUCCESS, ResultMeta
from tests.support.patched import POOL

get_backend(POOL).install_context_inheritance()
variable = contextvars.ContextVar("greenworker_variable", default=None)
seen, stored = [], threading.Event()
results = SqliteResults(pathlib.Path(sys.argv[1]), ResultsOptions(create=True))
results.start()
variable.set("a task")
results.store(ResultMeta("1", SUCCESS, 1), lambda: (seen.append(variable.get()), stored.set()))
assert stored.wait(10) and seen == [None], seen
results.stop()
