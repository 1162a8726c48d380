"""Retry policy, time limits, shared and keyed limits and circuit breakers from the INI file, with real workers."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from greenworker.errors import EXIT_CONFIG, EXIT_OK
from tests.conftest import new_broker_url
from tests.support.limits import Line, peak_concurrency
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, Scene
from tests.support.service_tasks import down_file
from tests.support.tiers import quick_only
from tests.support.worker import run, write_ini

MODULE = "tests.support.service_tasks"
SECTIONS: dict[str, dict[str, object]] = {
    "task tests.retry.*": {"autoretry_for": "KeyError, OSError", "max_retries": 2, "default_retry_delay": "0s"},
    "task tests.time.*": {"time_limit": "300ms"},
    "limit tests.running.*": {"max_running": "2 per argument account"},
}
CASES = [(broker, app, where) for broker in BROKERS for app in ("celery", "app") for where in ("green", "process")]


class Services(Scene):
    """A scene whose workers have the tasks of ``service_tasks``. Each test uses accounts of its own."""

    def send(self, task: str, *args: Any, count: int = 1, **options: Any) -> list[str]:
        return super().send(f"tests.{task}", *args, count=count, **options)

    def lines(self, account: str, **what: Any) -> list[Line]:
        what["account"] = account
        return [line for line in self.journal.lines() if all(line.get(key) == value for key, value in what.items())]

    def starts(self, account: str) -> list[float]:
        return sorted(line["at"] for line in self.lines(account, begins=True))

    def ended(self, account: str, count: int, timeout: float = 30.0, **what: Any) -> list[Line]:
        """Wait until ``count`` runs have ended, and return their lines."""
        wait_until(lambda: len(self.lines(account, begins=False, **what)) >= count, timeout, f"{count} runs", self.log)
        return self.lines(account, begins=False, **what)

    def down(self, account: str) -> Path:
        return down_file(self.journal.path, account)

    def log(self) -> str:
        return "\n".join(worker.output[-3000:] for worker in self.workers)

    def command(self, *words: str) -> str:
        done = run(self.folder, *words, "-C", str(self.folder / "client.ini"))
        assert done.returncode in {0, 1}, done.stderr
        return done.stdout


def open_services(
    folder: Path, request: pytest.FixtureRequest, broker: str, app: str = "celery", **sections: Any
) -> Services:
    url = new_broker_url(broker, folder, request)
    results = new_broker_url("redis", folder, request) if broker == "rabbitmq" else False
    return Services(folder, url, app=f"{MODULE}:{app}", results=results, **sections)


@pytest.fixture(scope="module", params=quick_only([" ".join(case) for case in CASES], "redis celery green"))
def scene(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    broker, app, isolation = request.param.split()
    with open_services(tmp_path_factory.mktemp("services"), request, broker, app) as scene:
        children = {"children": 4} if isolation == "process" else {}
        scene.start("worker", task={"isolation": isolation}, worker={"concurrency": 10, **children}, **SECTIONS)
        yield scene


@pytest.mark.parametrize("task", ["plain", "other", "coded"])
def test_the_section_s_retry_policy_overrides_the_code(scene: Services, task: str) -> None:
    account = f"retry-{task}"
    scene.down(account).touch()
    (task_id,) = scene.send(f"retry.{task}", account)
    scene.ended(account, 3)
    scene.workers[0].wait_for_line(rf"{task_id}\] (raised|failed)")
    assert len(scene.starts(account)) == 3


def test_the_section_s_time_limit_overrides_the_one_that_a_sender_copies_from_the_code(scene: Services) -> None:
    (task_id,) = scene.send("time.coded", "slow", 600, time_limit=600)
    scene.workers[0].wait_for_line(rf"(?i){task_id}.*time ?limit|time limit.*{task_id}")


def test_max_running_per_argument_by_position_or_keyword(scene: Services) -> None:
    scene.send("running.other", "pair", 0.1, count=4)
    scene.send("running.other", kwargs={"account": "pair", "seconds": 0.1}, count=4)
    scene.ended("pair", 8)
    assert peak_concurrency(scene.lines("pair")) <= 2


def test_max_running_in_the_decorator(scene: Services) -> None:
    scene.send("free.limited", "decorated", 0.1, count=6)
    scene.ended("decorated", 6)
    assert peak_concurrency(scene.lines("decorated")) <= 2


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_a_rate_from_remote_control_holds_for_prefetched_tasks(
    isolation: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    with open_services(tmp_path, request, "redis", worker={"concurrency": 1, "prefetch_multiplier": 10}) as scene:
        scene.send("free.plain", "first", 3)
        scene.send("free.plain", "behind", count=4)
        scene.start("worker", task={"isolation": isolation})
        wait_until(lambda: scene.starts("first"))
        scene.client.control.rate_limit("tests.free.plain", "1/h", reply=True, limit=1)
        scene.ended("behind", 1)
        scene.send("free.other", "last")
        scene.ended("last", 1)
        assert len(scene.starts("behind")) == 1


RABBIT = {"broker": {"url": "amqp://127.0.0.1:1//"}, "results": {"url": "none"}}  # never contacted


def check_config(folder: Path, app: str, ini: dict[str, Any]) -> tuple[int, str]:
    done = run(folder, "check-config", "--import", "-A", f"{MODULE}:{app}", "-C", str(write_ini(folder / "a.ini", ini)))
    return done.returncode, done.stderr


def test_check_config_names_the_file_the_line_and_the_task(tmp_path: Path) -> None:
    ini = {
        "limit tests.free.other": {"max_running": "2 per argument tenant"},
        "limit tests.rate.plain": {"max_running": "2"},
        "task tests.retry.plain": {"autoretry_for": "OSErrr"},
        "task tests.time.coded": {"soft_time_limit": "1h"},
        **RABBIT,
    }
    code, errors = check_config(tmp_path, "celery", ini)
    assert code == EXIT_CONFIG
    assert "a.ini:2: [limit tests.free.other] of task tests.free.other, max_running: the function has no" in errors
    assert "it takes account, seconds" in errors
    assert "of task tests.rate.plain, max_running: " in errors
    assert "autoretry_for: expected an exception class, such as OSError or requests.Timeout, got 'OSErrr'" in errors
    assert "its soft limit of 1h would exceed its hard limit of 10m" in errors
    assert "4 errors" in errors


@pytest.mark.full
def test_without_a_store_max_running_in_celery_s_decorator_is_only_a_warning(tmp_path: Path) -> None:
    code, errors = check_config(tmp_path, "celery", RABBIT)
    assert code == EXIT_OK
    assert "Ignoring max_running of task tests.free.limited" in errors
    assert check_config(tmp_path, "app", RABBIT)[0] == EXIT_CONFIG


@pytest.mark.full
def test_a_reload_with_a_limit_that_does_not_fit_keeps_the_worker(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    with open_services(tmp_path, request, "sqlite") as scene:
        (worker,) = scene.start("worker")
        with (tmp_path / "worker.ini").open("a") as file:
            file.write("\n[limit *]\nmax_running = 2 per argument tenant\n")
        worker.send(signal.SIGHUP)
        worker.wait_for_line("has no argument 'tenant'")
        scene.send("free.plain", "after")
        scene.ended("after", 1)
        assert "of task celery." not in worker.output
