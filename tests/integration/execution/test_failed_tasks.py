"""Workers keep failed tasks on the broker, and ``greenworker failed`` runs them again."""

from __future__ import annotations

import ast
import io
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from greenworker import chord
from greenworker.app.remote.failed_tasks import find_failed
from greenworker.cli.main import run
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.tiers import quick_only
from tests.support.worker import Worker

pytestmark = pytest.mark.quick_cases("celery redis")

SECTIONS: dict[str, Any] = {
    "task green.*": {"thread_safe": "yes"},
    "task child.*": {"isolation": "process"},
    "task shop.secret": {"keep_failed": "no"},
    "task child.late": {"isolation": "process", "keep_failed": "3d"},
}
KEPT = [f"{where}.{name}" for where in ("green", "child") for name in ("early", "late", "hooked", "retrying", "slow")]
KEY = "a-key-of-at-least-thirty-two-characters"


class Shop:
    """A worker of ``programs/failed_tasks/shop.py``, and the commands of its operator."""

    def __init__(self, scene: Scene, kind: str) -> None:
        self.scene = scene
        self.kind = kind
        self.broken = scene.folder / "broken"
        self.read_output: Callable[[], Any]
        (scene.folder / "shop.py").write_text(load_program("failed_tasks/shop"))

    def worker(self, **sections: Any) -> Worker:
        environ = {"KIND": self.kind, "BROKER": self.scene.url, "BACKEND": self.scene.results_url}
        return self.scene.worker(app="shop:app", environ=environ, **SECTIONS, **sections)

    def command(self, *words: str) -> tuple[int, str, str]:
        self.read_output()
        return run([*words, "-C", str(self.scene.folder / "client.ini")]), *self.read_output()

    def failed(self, *words: str) -> tuple[int, str, str]:
        return self.command("failed", *words, "-Q", "celery")

    def kept(self, *words: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.failed("list", "--json", *words)[1].splitlines()]

    def wait_kept(self, count: int) -> list[dict[str, Any]]:
        wait_until(lambda: len(self.kept()) >= count, what=f"{count} failed tasks", state=self.kept)
        return self.kept()

    def wait_result(self, task_id: str, value: Any) -> None:
        def stored() -> Any:
            return self.scene.client.AsyncResult(task_id).result

        wait_until(lambda: stored() == value, what=f"the result {value}", state=stored)


@pytest.fixture(
    scope="module",
    params=quick_only(
        [f"{kind} {broker}" for kind in ("celery", "own") for broker in BROKERS], "celery redis", "own rabbitmq"
    ),
)
def running(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Shop]:
    kind, broker = request.param.split()
    shop = Shop(open_module_scene(broker, results="redis"), kind)
    with shop.worker() as worker:
        assert "kept on the broker for 3d, with their arguments" in worker.output
        yield shop
        assert "cannot be kept" not in worker.output


@pytest.fixture
def shop(running: Shop, capsys: pytest.CaptureFixture[str]) -> Shop:
    running.read_output = capsys.readouterr
    running.failed("drop", "--all", "--force")
    running.broken.touch()
    return running


@pytest.fixture
def open_shop(open_scene: OpenScene, capsys: pytest.CaptureFixture[str]) -> Callable[..., Shop]:
    def opened(broker: str = "sqlite", **options: Any) -> Shop:
        shop = Shop(open_scene(broker, results="redis", **options), "celery")
        shop.read_output = capsys.readouterr
        shop.broken.touch()
        return shop

    return opened


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_failures_and_timeouts_are_kept_and_succeed_when_retried(shop: Shop) -> None:
    for name in ("green.expected", "child.expected", "shop.secret"):
        assert isinstance(shop.scene.outcome(shop.scene.call(name, name).id), KeyError)
    ids = {name: shop.scene.call(name, name).id for name in KEPT}
    kept = {each["task"]: each for each in shop.wait_kept(len(KEPT))}
    assert {name: each["id"] for name, each in kept.items()} == ids
    for name, each in kept.items():
        assert ast.literal_eval(each["arguments"])[0] == name
        assert each["tries"] == (2 if "retrying" in name else 1)
        assert each["kind"] == ("TimeLimitExceeded" if "slow" in name else "KeyError")
        assert ("in slow" if "slow" in name else "in work") in each["traceback"]
    assert shop.command("dead", "list")[0] == 1

    shop.broken.unlink()
    assert shop.failed("retry", "--all")[:2] == (0, "10 failed tasks sent again\n")
    for name, task_id in ids.items():
        shop.wait_result(task_id, name)
    last = {line["order"]: line for line in shop.scene.journal.lines()}
    assert {last[name]["attempt"] for name in KEPT} == {0}
    assert last["green.early"]["pid"] != last["child.early"]["pid"]
    assert shop.kept() == []


def test_hidden_arguments_are_kept_only_where_keep_failed_is_set(shop: Shop) -> None:
    ids = {name: shop.scene.call(name, "card-4242", argsrepr="(<hidden>,)").id for name in ("green.late", "child.late")}
    sign = shop.scene.client.signature
    (sign("green.early", ["plain"]) | sign("shop.wrap", ["card-4242"], immutable=True, argsrepr="(<hidden>,)")).delay()
    shop.wait_kept(3)
    with ExitStack() as stack:
        found = find_failed(shop.scene.client, ["celery"], stack)
        assert {each.details.task for each in found if b"4242" in each.letter.envelope.body} == {"child.late"}
    shop.broken.unlink()
    _, output, errors = shop.failed("retry", "--all")
    assert "1 failed task sent again" in output
    assert "so the arguments were not kept; to keep them, set [task] keep_failed" in output + errors
    shop.wait_result(ids["child.late"], "card-4242")


def test_a_chain_continues_but_chords_and_revoked_and_expired_tasks_are_skipped(shop: Shop) -> None:
    client = shop.scene.client
    failing, wrap = client.signature("green.early", ("a",)), client.signature("shop.wrap")
    chained = (failing.clone() | wrap.clone()).delay()
    chord([failing.clone(), failing.clone() | wrap.clone()])(wrap.clone())
    revoked, expired = shop.scene.call("green.late", "b"), shop.scene.call("green.late", "c", expires=2)
    shop.wait_kept(5)
    shop.scene.client.control.revoke(revoked.id)
    shop.broken.unlink()
    sent = shop.scene.wait_notes(1, expired)[0]["at"]
    wait_until(lambda: time.time() > sent + 2)

    code, output, errors = shop.failed("retry", "--all")
    assert (code, output) == (0, "1 failed task sent again\n")
    assert f"({revoked.id}): revoked" in errors and f"({expired.id}): expired" in errors
    assert "Skipping 2 failed tasks" in errors and "part of a chord" in errors
    shop.wait_result(chained.id, ["a"])
    assert len(shop.kept()) == 4


def test_filters_and_confirmations(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    (long,) = shop.scene.send("green.early", "x" * 2_000 + "needle")
    shop.wait_kept(1)
    with celery_client(shop.scene.url, None) as celery:
        other = celery.send_task("child.late", ("password",), argsrepr="(hidden)").id
    assert [each["arguments"] for each in shop.wait_kept(2)][1] == "(hidden)"

    def ids(*words: str) -> list[str]:
        return [each["id"] for each in shop.kept(*words)]

    assert ids("--match", "needle") == ids("--task", "*.early") == ids(long[:8]) == [long]
    assert ids("--limit", "1") == ids("--reason", "for ***") == [other]
    assert ids("--error", "KeyError", "--since", "1h") == [long, other]
    assert ids("--error", "Key") == ids("--since", "2999-01-01T00:00") == []
    assert "(hidden)" in shop.failed("list")[1]
    assert "Traceback" in shop.failed("show", other)[1]
    assert shop.failed("retry")[0] == shop.failed("drop", "--all")[0] == 64

    monkeypatch.setattr("sys.stdin", Terminal("no\nyes\nyes\n"))
    code, output, _ = shop.failed("retry", "--all")
    assert code == 1 and "part of their work" in output and ids() == [long, other]
    assert shop.failed("retry", "--all")[1].endswith("2 failed tasks sent again\n")
    assert [len(each["history"]) for each in shop.wait_kept(2)] == [1, 1]
    assert shop.failed("drop", long)[1].endswith("1 failed task deleted\n")
    assert ids() == [other]


def test_a_task_that_failed_twice_is_sent_once_and_one_without_its_body_never(shop: Shop) -> None:
    for count in (1, 2):
        shop.scene.call("green.early", "twice", task_id="failed-twice")
        shop.wait_kept(count)
    shop.scene.call("green.early", 1, "x" * 4_000_000)
    shop.wait_kept(3)
    shop.broken.unlink()
    _, output, errors = shop.failed("retry", "--all")
    assert output == "1 failed task sent again\n" and "too large" in errors
    shop.wait_result("failed-twice", "twice")
    assert [each["kind"] for each in shop.kept()] == ["TypeError"]


def test_kept_tasks_are_not_work(shop: Shop) -> None:
    shop.scene.send("green.early", 1)
    shop.wait_kept(1)
    queues = json.loads(shop.command("queues", "--json")[1])["queues"]
    assert [(name, each["depth"], each["dead"]) for name, each in queues.items()] == [("celery", 0, 0)]
    assert shop.command("purge", "--force")[0] == 0
    assert len(shop.kept()) == 1


@pytest.mark.full
def test_a_retry_is_signed_again_only_with_the_right_key(open_shop: Callable[..., Shop]) -> None:
    shop = open_shop(security={"keys": KEY})
    config = shop.scene.folder / "client.ini"
    with shop.worker():
        (task_id,) = shop.scene.send("green.retrying", 7)
        shop.wait_kept(1)
        shop.broken.unlink()
        right = config.read_text()
        for line, reason in ((f"keys = {KEY[::-1]}", "matches none"), ("", "must be signed again")):
            config.write_text(right.replace(f"keys = {KEY}", line))
            code, _, errors = shop.failed("retry", task_id)
            assert code == 1 and reason in errors
        config.write_text(right)
        assert shop.failed("retry", task_id)[0] == 0
        shop.wait_result(task_id, 7)


def test_an_early_acked_task_that_a_shutdown_interrupts_is_kept(open_shop: Callable[..., Shop]) -> None:
    shop = open_shop()
    with shop.worker() as worker:
        (task_id,) = shop.scene.send("shop.hang", 1)
        shop.scene.wait_notes(1, task_id)
        worker.stop(signal.SIGQUIT)
    assert [(each["id"], each["kind"]) for each in shop.kept()] == [(task_id, "TaskLostError")]


@pytest.mark.full
def test_failures_during_an_outage_are_kept_when_the_broker_is_back(open_shop: Callable[..., Shop]) -> None:
    shop = open_shop("redis")
    proxy = shop.scene.proxy()
    with shop.worker(broker={"url": shop.scene.through(proxy)}) as worker:
        (task_id,) = shop.scene.send("shop.hang", 1, time_limit=1)
        shop.scene.wait_notes(1, task_id)
        proxy.refuse()
        assert "TimeLimit" in repr(shop.scene.outcome(task_id))
        assert shop.kept() == []
        proxy.refuse(False)
        assert [each["id"] for each in shop.wait_kept(1)] == [task_id]
    assert "cannot be kept" not in worker.output


@pytest.mark.full
def test_without_permission_tasks_are_acked_and_one_warning_says_so(
    open_shop: Callable[..., Shop], rabbitmq: RabbitMQ, rabbitmq_url: str
) -> None:
    user = f"restricted{os.getpid()}"
    rabbitmq.set_password(user, "password")
    rabbitmq.allow(user, rabbitmq_url.rpartition("/")[2], "^(?!.*failed).*")
    shop = open_shop(url=rabbitmq_url.replace("guest:guest", f"{user}:password"))
    with shop.worker() as worker:
        for _ in range(2):
            for task_id in shop.scene.send("green.late", 1, count=20):
                assert isinstance(shop.scene.outcome(task_id), KeyError)
            assert "celery.greenworker.failed" in worker.wait_for_line("cannot be kept")
        assert worker.stop() == 0
    assert worker.output.count("cannot be kept") == 1
    assert shop.scene.waiting() == 0 and len(shop.scene.ids("run")) == 40
