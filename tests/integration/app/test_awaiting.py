"""Sending, waiting, following and revoking from an event loop, on each broker and result store."""

from __future__ import annotations

import asyncio
import gc
import statistics
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import uvloop

from greenworker import App, AsyncResult, group
from greenworker.broker.results.watcher import Subscription
from greenworker.errors import PublishError, ResultsAwayError, ResultsError, ResultTimeoutError, TaskRevokedError
from greenworker.protocol.results import ResultMeta
from greenworker.settings import load_settings
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.tiers import quick_only

STORES = {"sqlite": True, "redis": "redis", "rabbitmq": "rpc"}
TIMEOUT = 40.0
ISOLATIONS = pytest.mark.parametrize("isolation", ["green", "process"])


def jobs_scene(open_scene: OpenScene, broker: str) -> Scene:
    scene = open_scene(broker, app="jobs", results=STORES[broker])
    (scene.folder / "jobs.py").write_text(load_program("awaiting/jobs"))
    return scene


@pytest.fixture(scope="module", params=quick_only(STORES, "sqlite", "redis"))
def app(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[App]:
    scene = jobs_scene(open_module_scene, request.param)
    with scene.worker() as worker:
        yield scene.client
        assert worker.stop() == 0


def unsent(app: App) -> AsyncResult:
    return app.AsyncResult(str(uuid.uuid4()))


def store(result: AsyncResult, state: str, value: Any) -> None:
    """Store a state as a worker would."""
    results = result.app.result_store
    results.store(ResultMeta(result.id, state, value, reply_to=results.reply_to()))


def assert_nothing_is_watched() -> None:
    wait_until(lambda: "results-watcher" not in {thread.name for thread in threading.enumerate()})


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_tasks_and_workflows_can_be_awaited(app: App, run: Any) -> None:
    add = app.signature("jobs.add", (1,))

    async def main() -> None:
        result = await add.aapply_async((2,), priority=3)
        assert await result.aget(TIMEOUT) == 3
        assert await app.AsyncResult(result.id).aget(timeout=0) == 3
        assert await (await (add | add).adelay(1)).aget(TIMEOUT) == 3
        assert await (await group(add, add).adelay(1)).aget(TIMEOUT) == [2, 2]
        if app.results.groups is not None:
            assert await (await (group(add, add) | app.signature("jobs.total")).adelay(1)).aget(TIMEOUT) == 4
        assert await (await add.aapply_async((2,), ignore_result=True)).aget() is None
        failed = await group(add, add).adelay("text")
        with pytest.raises(TypeError):
            await failed.aget(TIMEOUT)
        assert isinstance(await failed[1].aget(TIMEOUT, propagate=False), TypeError)

        late = await group(add, add).aapply_async((1,), countdown=50)
        with pytest.raises(ResultTimeoutError, match="member 1 of 2"):
            await late.aget(0.01)
        await late.arevoke()
        with pytest.raises(ResultTimeoutError, match=r"after 0\.01 s: its state is PENDING"):
            await unsent(app).aget(0.01)

    run(main())


@ISOLATIONS
def test_async_tasks_can_await_other_tasks(app: App, isolation: str) -> None:
    result = app.send_task(f"jobs.awaits_{isolation}")
    assert result.get(TIMEOUT) == [result.id] * 14


@ISOLATIONS
@pytest.mark.parametrize(("state", "kind"), [("SUCCESS", str), ("FAILURE", LookupError), ("REVOKED", TaskRevokedError)])
def test_updates_end_with_the_final_state(app: App, tmp_path: Path, isolation: str, state: str, kind: type) -> None:
    gate = tmp_path / "gate"

    async def main() -> None:
        result = await app.signature(f"jobs.steps_{isolation}").adelay(str(gate), retries=int(state == "FAILURE"))
        async for update in result.aupdates(TIMEOUT):
            if update.state == "PROGRESS" and state == "REVOKED":
                await result.arevoke(terminate=True)
            elif update.state == "PROGRESS":
                assert update.info["current"] == 1
                gate.touch()
        assert update.state == state
        assert isinstance(update.info, kind)
        assert [each async for each in result.aupdates()] == [update]

    asyncio.run(main())


def test_on_message_gets_each_state_once(app: App) -> None:
    result = unsent(app)
    seen = []

    def on_message(message: dict[str, Any]) -> None:
        seen.append((message["task_id"], message["status"], message["result"]))
        store(result, "PROGRESS" if len(seen) < 3 else "SUCCESS", len(seen))

    store(result, "PROGRESS", 0)
    assert result.get(TIMEOUT, on_message=on_message) == 3
    assert seen == [*((result.id, "PROGRESS", number) for number in range(3)), (result.id, "SUCCESS", 3)]


def test_error_in_on_message_reaches_the_caller(app: App) -> None:
    result = unsent(app)
    store(result, "PROGRESS", 0)
    with pytest.raises(ZeroDivisionError):
        result.get(TIMEOUT, on_message=lambda message: 1 / message["result"])
    assert_nothing_is_watched()


def test_updates_never_go_backwards(app: App) -> None:
    result = unsent(app)

    def work() -> None:
        for number in range(300):
            store(result, "PROGRESS", number)
        store(result, "SUCCESS", 300)

    async def main() -> list[int]:
        working = asyncio.create_task(asyncio.to_thread(work))
        seen = [update.info async for update in result.aupdates(TIMEOUT) if update.state != "PENDING"]
        await working
        return seen

    seen = asyncio.run(main())
    assert seen == sorted({*seen, 300})


def test_2000_waiters_share_threads_and_connections_and_leak_nothing(app: App) -> None:
    async def main() -> None:
        threads = threading.active_count()
        files = psutil.Process().num_fds()
        results = [unsent(app) for _ in range(2_000)]
        waiters = [asyncio.create_task(result.aget()) for result in results]
        instant = await app.signature("jobs.add").adelay(1, 2)
        assert await instant.aget(TIMEOUT) == 3
        assert threading.active_count() <= threads + 6
        assert psutil.Process().num_fds() <= files + 12
        for number, result in enumerate(results[:600]):
            store(result, "SUCCESS", number)
        assert await asyncio.gather(*waiters[:600]) == list(range(600))
        async for _ in unsent(app).aupdates():
            break
        for waiter in waiters:
            waiter.cancel()
        await asyncio.to_thread(assert_nothing_is_watched)

    asyncio.run(main())
    gc.collect()
    assert not [each for each in gc.get_objects() if type(each) is Subscription]


@pytest.mark.full
def test_result_arrives_within_100_ms_among_2000_waiters(app: App) -> None:
    async def main() -> list[float]:
        results = [unsent(app) for _ in range(2_000)]
        waiters = [asyncio.create_task(result.aget()) for result in results]
        delays = []
        for result, waiter in zip(results[:50], waiters, strict=False):
            stored_at = time.monotonic()
            store(result, "SUCCESS", None)
            await waiter
            delays.append(time.monotonic() - stored_at)
        return delays

    speed.at_most(statistics.quantiles(asyncio.run(main()), n=10)[-1], 0.1, "p90 of the seconds until a result arrives")


@pytest.mark.full
@pytest.mark.parametrize("broker", STORES)
def test_updates_follow_a_task_to_another_worker(open_scene: OpenScene, broker: str) -> None:
    scene = jobs_scene(open_scene, broker)
    gate = scene.folder / "gate"
    (first,) = scene.start("first", worker={"shutdown_timeout": "1s"})

    async def main() -> None:
        async for update in scene.call("jobs.steps_green", str(gate)).aupdates(90.0):
            if update.state == "PROGRESS" and first.alive:
                first.stop()
                gate.touch()
                scene.start("second")
        assert update.info == "done"

    asyncio.run(main())


def test_waiter_outlasts_an_outage_of_the_store(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    proxy = scene.proxy()
    result = unsent(open_scene(results=scene.through(proxy)).client)
    direct = open_scene(results=scene.url).client.AsyncResult(result.id)

    async def main() -> None:
        updates = result.aupdates(TIMEOUT)
        assert (await anext(updates)).state == "PENDING"
        proxy.refuse()
        proxy.cut()
        latecomer = asyncio.create_task(result.aget(TIMEOUT))
        with pytest.raises(ResultsAwayError):
            await result.aget(0.01)
        store(direct, "SUCCESS", 1)
        proxy.refuse(False)
        assert (await anext(updates)).info == 1
        assert await latecomer == 1

    asyncio.run(main())


def test_unreadable_result_fails_only_its_own_waiter(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    scene.celery.backend.client.set("celery-task-meta-garbled", "{")
    scene.celery.backend.client.lpush("celery-task-meta-list", "1")
    scene.celery.backend.mark_as_done("good", 1)

    async def main() -> list[Any]:
        waiters = [scene.client.AsyncResult(name).aget(TIMEOUT) for name in ("garbled", "list", "good")]
        return await asyncio.gather(*waiters, return_exceptions=True)

    assert [type(each) for each in asyncio.run(main())] == [ResultsError, ResultsError, int]


def test_waiting_without_a_store_is_an_error(open_scene: OpenScene) -> None:
    with pytest.raises(ResultsError, match="results are switched off"):
        asyncio.run(unsent(open_scene().client).aget())


def test_call_behind_stuck_ones_times_out_and_is_never_made() -> None:
    release = threading.Event()
    made = threading.Event()

    async def main(app: App) -> None:
        stuck = [app.send_in_thread(lambda: release.wait(TIMEOUT)) for _ in range(4)]
        ended = asyncio.gather(*stuck)
        try:
            with pytest.raises(PublishError, match="nothing was sent"):
                await asyncio.create_task(app.send_in_thread(made.set))
        finally:
            release.set()
        await ended

    settings = load_settings(environ={"HOME": "/nowhere", "GREENWORKER_BROKER_PUBLISH_TIMEOUT": "1s"})
    with App("stuck", settings=settings, set_as_current=False) as app:
        asyncio.run(main(app))
    assert not made.is_set()


def test_eager_tasks_can_await_more_tasks_than_there_are_threads(open_scene: OpenScene) -> None:
    app = open_scene(task={"always_eager": "yes"}).client

    @app.task
    async def depth(left: int) -> int:
        if not left:
            return 0
        result = await depth.adelay(left - 1)
        return 1 + await result.aget()

    assert asyncio.run(depth(8)) == 8
    with pytest.raises(TypeError, match="missing a required argument"):
        asyncio.run(depth.aapply_async())
