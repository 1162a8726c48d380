"""Nodes whose Apps share a name but have different periodic tasks: exactly one node sends each task."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.app.signature import Signature
from greenworker.broker.beat import Progress
from greenworker.settings import load_settings
from greenworker.worker.beat.leases import METADATA_KEY, NodeProfile
from greenworker.worker.beat.scheduler import Scheduler, beat_store, leases
from tests.support.beat import BROKERS, broker_url, take_headers
from tests.support.clocks import FakeClock
from tests.support.polling import wait_until

pytestmark = pytest.mark.every_environment  # each broker has its own store


class Nodes:
    """Schedulers without threads, which the test steps manually."""

    def __init__(self, url: str, folder: Path) -> None:
        self.url = url
        self.clock = FakeClock()
        self.all: list[Scheduler] = []
        self._folder = folder

    def start(self, queue: str = "celery", every: int = 10, **tasks: str | Signature) -> Scheduler:
        """Start a node of an App named ``config``, with ``tasks`` (name=task) due every ``every`` seconds."""
        environ = {
            "GREENWORKER_BROKER_URL": self.url,
            "GREENWORKER_TASK_DEFAULT_QUEUE": queue,
            "STATE_DIRECTORY": str(self._folder),
        }
        app = App("config", settings=load_settings(environ=environ), clock=self.clock, set_as_current=False)
        for name, task in tasks.items():
            app.schedule(name, task, every)
        self.all.append(Scheduler(app, beat_store(app, create=True), self.clock))
        self.all[-1]._run_once()
        return self.all[-1]

    def stop(self, node: Scheduler) -> None:
        self.all.remove(node)
        node._step_down()
        node._app.close()

    def next(self, turns: int = 1) -> list[str]:
        """Step each node ``turns`` times to notice the others. Return the tasks sent in the next 10 s, sorted."""
        for node in self.all * turns:
            node._run_once()
        self.clock.advance(10)
        for node in self.all:
            node._run_once()
        return sorted(headers["task"] for headers in take_headers(self.url))


@pytest.fixture(params=BROKERS)
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(broker_url(request.param, tmp_path, request), tmp_path)
    yield nodes
    for node in [*nodes.all]:
        nodes.stop(node)


def test_two_projects_with_same_name_both_send_their_tasks(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    shop = nodes.start(mail="shop.mail", cleanup="shop.cleanup")
    blog = nodes.start(feed="blog.feed", cleanup="blog.cleanup")
    both = ["blog.cleanup", "blog.feed", "shop.cleanup", "shop.mail"]
    assert nodes.next() == both
    nodes.start(mail="shop.mail", cleanup="shop.cleanup")
    nodes.stop(shop)
    assert nodes.next() == both
    nodes.stop(blog)
    assert nodes.next() == ["shop.cleanup", "shop.mail"]


def test_rolling_upgrade_that_adds_a_task_sends_each_task_once(nodes: Nodes) -> None:
    old = nodes.start(a="shop.a", b="shop.b")
    new = nodes.start(a="shop.a", b="shop.b", c="shop.c")
    every = ["shop.a", "shop.b", "shop.c"]
    assert nodes.next() == every
    nodes.start(a="shop.a", b="shop.b", c="shop.c")
    nodes.stop(old)
    for _ in range(3):  # whichever node takes over
        assert nodes.next(turns=2) == every
    nodes.stop(new)
    assert nodes.next(turns=2) == every
    nodes.start(a="shop.a", b="shop.b")
    assert nodes.next() == every


def test_released_lease_can_move_to_node_holding_another(nodes: Nodes) -> None:
    first = nodes.start(a="shop.a", b="shop.b")
    nodes.start(b="shop.b", c="shop.c")
    blog = nodes.start(x="blog.x")
    assert blog._leases.held == 2
    nodes.stop(first)
    assert nodes.next(turns=2) == ["blog.x", "shop.b", "shop.c"]
    assert blog._leases.held == 1
    known = leases(blog._app, beat_store(blog._app), blog.tasks)  # as other nodes see it
    assert known.progress()["x"].sent == int(nodes.clock.utcnow().timestamp())
    known.close()


@pytest.mark.parametrize("has_digests", [False, True])
def test_continues_from_a_list_that_an_earlier_release_has_stored(nodes: Nodes, has_digests: bool) -> None:
    """0.1.0 stored only the progress, and the releases up to 0.11.0 no destinations."""
    first = nodes.start(a="shop.a")
    store = beat_store(first._app)
    stored = store.progress()
    nodes.stop(first)
    metadata = stored.pop(METADATA_KEY)
    if has_digests:
        written = json.loads(metadata.schedule)
        older = {"calls": written["calls"], "queue": "celery", "variants": written["variants"]}
        stored[METADATA_KEY] = Progress(0, 0, json.dumps(older))
    with closing(store):
        wait_until(store.lead)
        assert store.begin(stored)
    nodes.clock.advance(10)
    nodes.start(a="shop.a", b="shop.b")
    assert nodes.next() == ["shop.a", "shop.a", "shop.b"], "the one that it has missed, too"


def sent(node: Scheduler) -> list[str]:
    """Return the names of the periodic tasks that the node has sent at the current time."""
    now = int(node._clock.utcnow().timestamp())
    return sorted(name for name, progress in node._progress.items() if progress.sent == now)


@pytest.mark.parametrize("call", [Signature("tasks.tick"), Signature("tasks.tick") | Signature("tasks.tock")])
def test_sites_with_their_own_queues_both_send_a_task(nodes: Nodes, call: Signature) -> None:
    shop, blog, standby = (nodes.start(queue=queue, tick=call) for queue in ("celery", "blog", "blog"))
    assert nodes.next() == ["tasks.tick"]
    assert (sent(shop), sent(blog), sent(standby)) == (["tick"], ["tick"], [])


def test_a_site_keeps_its_progress_when_another_takes_its_lease(nodes: Nodes) -> None:
    tasks = {"tick": "tasks.tick", "common": Signature("tasks.common").set(queue="common")}
    shop = nodes.start(**tasks)
    blog = nodes.start(queue="blog", **tasks)
    assert nodes.next() == ["tasks.tick"]
    nodes.stop(shop)
    assert nodes.next(turns=2) == []
    assert (blog._leases.held, sent(blog)) == (0, ["common", "tick"])
    nodes.start(**tasks)
    assert nodes.next() == ["tasks.tick"] * 2, "the one that it has missed, too"


def test_a_task_that_moves_to_another_queue_keeps_its_progress(nodes: Nodes) -> None:
    nodes.stop(nodes.start(queue="old", tick="tasks.tick"))
    nodes.clock.advance(10)
    nodes.start(tick="tasks.tick")
    assert nodes.next() == ["tasks.tick"] * 2


def test_conflicting_task_definition_is_logged(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    same = {"same": Signature("tasks.same", ("eu",)), "report": Signature("tasks.report", ("eu",))}
    nodes.start(**same)
    nodes.start(**same)
    assert nodes.next() == ["tasks.report", "tasks.same"]
    assert "not sent" not in caplog.text and "no node sends" not in caplog.text
    for other in (Signature("tasks.report", ("us",)), same["report"].set(priority=3)):
        caplog.clear()
        nodes.start(**{**same, "report": other})
        assert "this node's versions are not sent: report. Unless" in caplog.text
    nodes.start(every=60, same=same["same"])
    assert "this node's versions are not sent: same. Unless" in caplog.text


def test_argument_with_broken_repr_does_not_prevent_sending(nodes: Nodes) -> None:
    class Unshown(dict):
        def __repr__(self) -> str:
            raise RuntimeError("its database is not there yet")

    nodes.start(odd=Signature("tasks.odd", (Unshown(),)), plain="tasks.plain")
    assert nodes.next() == ["tasks.odd", "tasks.plain"]


def test_copied_projects_are_distinguished_by_file_path(nodes: Nodes) -> None:
    task = nodes.start(tick="tasks.tick").tasks[0]
    assert NodeProfile("/one/tasks.py").digest(task) != NodeProfile("/two/tasks.py").digest(task)
