"""The backend for Django's tasks, in a project made by ``startproject``, with real workers.

The assertions are in ``tests/programs/django_backend/client.py``, since they need a Django process. On Python 3.12 and
later, pip installs Django 6, and they use ``django.tasks`` in place of the backport.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from greenworker.errors import EXIT_OK
from tests.conftest import new_broker_url
from tests.support.integrations.django_site import Site
from tests.support.tiers import quick_only
from tests.support.worker import run, write_ini


@pytest.fixture
def site(tmp_path: Path) -> Site:
    site = Site(tmp_path)
    site.add_tasks()
    return site


CASES = [
    ("sqlite", "yes", ""),
    ("sqlite", "no", "-P eventlet -A mysite.settings"),
    ("sqlite", "yes", "--isolation process"),
    ("redis", "yes", ""),
    ("rabbitmq", "yes", ""),
]


@pytest.mark.environment("use_tz", "flags")
@pytest.mark.parametrize(("broker", "use_tz", "flags"), quick_only(CASES, CASES[0]))
def test_backend_fulfills_django_tasks_contract(
    site: Site, broker: str, use_tz: str, flags: str, request: pytest.FixtureRequest
) -> None:
    site.use(broker, request)
    site.environ["USE_TZ"] = use_tz
    site.python("manage.py", "migrate")
    with site.worker(*flags.split()) as worker:
        site.expect("Contract")
        assert worker.stop() == EXIT_OK


def test_tasks_are_sent_when_their_transaction_commits(site: Site) -> None:
    with (site.folder / "mysite/settings.py").open("a") as file:
        file.write("DATABASES['second'] = {**DATABASES['default'], 'NAME': 'second.sqlite3'}\n")
    (site.folder / "eager.ini").write_text("[task]\nalways_eager = yes\n")
    site.environ["GREENWORKER_BROKER_PUBLISH_TIMEOUT"] = "0.5s"
    site.environ["GREENWORKER_WORKER_MAX_BODY_BYTES"] = "1000000"
    assert "Ran 0 tests" not in site.python("manage.py", "test", "transactions")


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
def test_duplicates_enqueued_before_the_first_worker_share_a_result(
    site: Site, broker: str, request: pytest.FixtureRequest
) -> None:
    site.use(broker, request)
    limits = {"limit shop.tasks.*": {"unique": "by args for 1h"}}
    site.environ["GREENWORKER_CONFIG"] = str(write_ini(site.folder / "client.ini", limits))
    site.expect("Duplicates.test_before_the_worker")
    with site.worker(**limits):
        site.expect("Duplicates.test_with_the_worker")


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis", "rabbitmq"])
def test_tasks_run_in_priority_order(site: Site, broker: str, request: pytest.FixtureRequest) -> None:
    site.use(broker, request)
    queue = {"queue default": {"max_priority": 9}} if broker == "rabbitmq" else {}
    with site.worker("-c", "1", "--prefetch-multiplier", "1", "-Q", "default", **queue):
        site.expect("OneAtATime")


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_retries_come_from_the_ini_file(site: Site, isolation: str) -> None:
    policy = {"autoretry_for": "OSError", "max_retries": 2, "default_retry_delay": "0s", "time_limit": "2s"}
    limit = {"max_running": "1 per argument failures", "rate_limit": "2/s per argument failures", "shared": "yes"}
    limit |= {"pause_after": "2 failures in 1m per argument failures", "max_pause": "1s"}
    with site.worker("--isolation", isolation, **{"task shop.*": policy, "limit shop.tasks.flaky": limit}) as worker:
        site.expect("Retries")
        worker.wait_for_line("breaker of shop.tasks.flaky for 3 is open")


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
def test_run_after_outlasts_the_result_expiry(site: Site, broker: str, request: pytest.FixtureRequest) -> None:
    site.use(broker, request)
    site.environ["GREENWORKER_RESULTS_EXPIRES"] = "1s"
    with site.worker():
        site.expect("Expiry")


@pytest.mark.full
def test_doctor_counts_the_pooled_connections(site: Site, request: pytest.FixtureRequest) -> None:
    site.use("redis", request)
    with (site.folder / "mysite/settings.py").open("a") as file:
        file.write("DATABASES['default'] = {'ENGINE': 'django.db.backends.postgresql', 'NAME': 'unused'}\n")
    with site.worker():
        report = run(site.folder, "doctor", "-b", json.loads(site.environ["OPTIONS"])["broker"], timeout=60).stdout
    assert "No task has lately failed for lack of a connection" in report


@pytest.mark.full
def test_a_time_limit_fails_the_task(site: Site) -> None:
    with site.worker("--time-limit", "0.2"):
        site.expect("TimeLimit")


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
def test_a_task_whose_process_is_killed_counts_its_attempts(
    site: Site, broker: str, request: pytest.FixtureRequest
) -> None:
    site.use(broker, request)
    with site.worker("--processes", "1", broker={"lease_timeout": "3s"}):
        site.expect("Crash")


@pytest.mark.full
def test_commands_find_the_project_and_its_broker(site: Site, request: pytest.FixtureRequest) -> None:
    url = new_broker_url("redis", site.folder, request)
    with (site.folder / "mysite/settings.py").open("a") as file:
        file.write(f"_OURS['OPTIONS']['broker'] = {url!r}\n")
    with site.worker():
        assert "worker@" in run(site.folder, "status").stdout
        assert "mail" in run(site.folder, "call", "shop.tasks.describe", "--wait").stdout


@pytest.mark.full
def test_missing_backend_setting_is_explained(tmp_path: Path) -> None:
    done = run(Site(tmp_path).folder, "worker")
    assert done.returncode != EXIT_OK
    assert 'mysite.settings: expected TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}' in done.stderr
