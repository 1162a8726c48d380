import threading

from greenworker import App
from greenworker.execution.middleware import release
from tests.support.journal import note

release.RELEASE_TIMEOUT = 0.2  # read when the worker is made, which is after this import
app, calls = App("releases"), []


@app.task(name="release.count")
def counted():
    return len(calls)


@app.task(name="release.sleep")
def sleep():
    note(event="begin")
    threading.Event().wait(30)


def noted():
    note(event="released")


def fail():
    raise SystemExit("a release that exits")


def hang():
    threading.Event().wait()


def count():
    calls.append(None)
