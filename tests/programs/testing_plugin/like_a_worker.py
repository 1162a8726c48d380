import asyncio
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from greenworker import App, SoftTimeLimitExceeded
from greenworker.errors import EncodeError, TaskRevokedError, UnstorableResultError

app = App("like", results="sqlite:////nowhere/results.db")
HTTP = httpx.AsyncClient(trust_env=False, timeout=30)
started = threading.Event()
cleaned_up = threading.Event()
unblock = threading.Event()


class KeepAlive(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", 0), KeepAlive)
threading.Thread(target=server.serve_forever, daemon=True).start()


@pytest.fixture
def greenworker_app():
    for event in (started, cleaned_up, unblock):
        event.clear()
    return app


@app.task
async def visit():
    return (await HTTP.get(f"http://127.0.0.1:{server.server_port}")).status_code


@app.task(bind=True)
async def visit_twice(self):
    second = await visit.adelay()
    return [await visit(), await second.aget(20), self.request.id]


@pytest.mark.parametrize("fixture", ["eager_app", "greenworker_worker"] * 2)
def test_module_level_client(fixture, request):
    request.getfixturevalue(fixture)
    assert visit.delay().get(timeout=20) == 200
    assert visit_twice.apply_async(task_id="outer").get(timeout=20) == [200, 200, "outer"]


def test_module_level_client_from_async_caller(eager_app):
    async def view():
        return visit.delay().get()

    assert asyncio.run(view()) == 200


@app.task
async def fan_out(depth):
    async def send():
        return fan_out.delay(depth - 1).get()

    return await asyncio.gather(send(), send()) if depth else 0


def test_spawned_coroutine_sends_eagerly(eager_app):
    assert fan_out.delay(2).get() == [[0, 0], [0, 0]]


@app.task(bind=True)
def report(self, divisor):
    self.update_state(state="PROGRESS", meta=1 / divisor if divisor >= 0 else object())
    return app.AsyncResult(self.request.id).state


def test_eager_states_are_stored(eager_app):
    assert app.AsyncResult("unknown").state == "PENDING"
    assert app.AsyncResult(report.delay(1).id).get(timeout=0) == "PROGRESS"
    with pytest.raises(ZeroDivisionError):
        report.apply_async((0,), task_id="failing")
    assert app.AsyncResult("failing").state == "FAILURE"
    with pytest.raises(EncodeError):
        report.delay(-1)


def test_eager_revoke_does_not_raise(eager_app):
    app.AsyncResult(report.delay(1).id).revoke(terminate=True)


@app.task
def unstorable():
    return object()


@pytest.mark.parametrize("fixture", ["eager_app", "greenworker_worker"])
def test_unstorable_result_fails(fixture, request):
    request.getfixturevalue(fixture)
    with pytest.raises(UnstorableResultError):
        unstorable.delay().get(timeout=20)


def test_ignored_result_may_be_anything(eager_app):
    assert app.AsyncResult(unstorable.apply_async(ignore_result=True).id).state == "PENDING"


@pytest.mark.parametrize("greenworker_app", [App("storeless", results="none")])
def test_result_may_be_anything_without_a_store(eager_app):
    assert eager_app.task(unstorable.run).delay().successful()


@app.task
def looping():
    try:
        started.set()
        while True:
            time.sleep(0.01)
    finally:
        cleaned_up.set()


@app.task
async def awaiting():
    try:
        started.set()
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(0)
        cleaned_up.set()


@app.task
def blocking():
    try:
        started.set()
        unblock.wait(600)
    finally:
        cleaned_up.set()


@pytest.mark.parametrize("task", [looping, awaiting, blocking])
def test_terminate(greenworker_worker, task):
    result = task.delay()
    assert started.wait(20)
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=20)
    unblock.set()
    assert cleaned_up.wait(20)
    assert visit.delay().get(timeout=20) == 200


@pytest.mark.parametrize("task", [looping, awaiting])
def test_terminate_with_soft_signal(greenworker_worker, task):
    result = task.delay()
    assert started.wait(20)
    result.revoke(terminate=True, signal="SIGUSR1")
    with pytest.raises(SoftTimeLimitExceeded):
        result.get(timeout=20)


@dataclass
class Point:
    x: int


@app.task(pydantic=True)
def draw(point: Point):
    pass


def test_enqueued_models_match(assert_enqueued):
    draw.delay(Point(1))
    draw.delay(point=Point(2))
    assert_enqueued(draw, args=[Point(1)], count=1)
    assert_enqueued(draw, kwargs={"point": Point(2)}, count=1)


def test_apply_shares_the_loop_too(assert_enqueued):
    assert visit.apply().get() == 200
