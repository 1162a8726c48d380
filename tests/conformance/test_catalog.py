"""The catalog agrees with our source, with the installed packages, and with what a live worker has patched."""

import re

import django
import pytest
from celery import Celery

from greenworker.base.catalog import guard
from greenworker.base.catalog.integrations import INTEGRATIONS
from tests.support.programs import load_program
from tests.support.repository.private_names import PACKAGE, files_of, foreign_names, sources
from tests.support.worker import Worker

# A worker with the locked versions, or with one of the pools, does not need these.
NOT_ALWAYS_PATCHED = {
    "psycopg.waiting:wait_connect",  # eventlet
    "geventhttpclient.client:HTTPClient.request",  # eventlet
    "celery.app.base:Celery.send_task",  # after in_transaction
    "threading:_start_new_thread",
    "threading:_start_joinable_thread",
    *("_thread:start_new_thread", "multiprocessing.connection:wait", "billiard.connection:wait"),  # eventlet
}
ONLY_IN_CHILDREN = {"threading:Thread.start"}


def words(*tables):
    return set(re.findall(r"\w+", str(tables)))


def test_every_private_name_in_the_source_has_a_row():
    unknown = foreign_names(sources())
    for row in guard.ROWS.values():
        for path in files_of(row):
            unknown[path] -= words(row.private_names, row.optional_names, row.unchecked_names)
    unknown = {path: names for path, names in unknown.items() if names}
    assert not unknown, (
        f"use public names, or add these to rows of greenworker/base/catalog that have their files: {unknown}"
    )


@pytest.mark.parametrize(
    "source",
    [
        "connection._secret",
        "class Ours:\n _secret = 1\nconnection._secret",
        "getattr(connection, '_secret', None)",
        "from kombu import _secret",
        "import kombu._secret",
        "class Ours(Theirs):\n def _secret(self): super()._secret()",
        "class Ours(Theirs):\n def run(self): self._own = self._secret",
    ],
)
def test_each_form_of_use_is_found(source):
    assert foreign_names({"module.py": source}) == {"module.py": {"_secret"}}


@pytest.mark.parametrize("name", guard.ROWS)
def test_a_row_has_only_names_that_its_code_uses(name):
    row = guard.ROWS[name]
    assert [path for path in row.code.split() if not (PACKAGE / path).exists()] == []
    used = set(re.findall(r"\w+", " ".join(sources()[path] for path in files_of(row))))
    listed = words(*row.private_names.values(), *row.optional_names.values(), *row.unchecked_names.values())
    assert {word for word in listed if word.startswith("_")} <= used


def test_the_installed_packages_have_the_names():
    skipped = {*INTEGRATIONS, "eventlet"}  # the first have a test of their own, and importing eventlet warns
    if django.VERSION < (6,):
        skipped.add("django_results")
    for row in guard.ROWS.values():
        if row.name not in skipped:
            assert guard.first_missing(row.private_names) == ""
            assert guard.first_missing(row.optional_names) == ""


@pytest.mark.quick_cases("gevent")
@pytest.mark.every_environment
@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads"])
def test_a_live_worker_has_the_patches_of_the_catalog_and_no_others(pool, tmp_path, redis_url):
    files = {"proj.py": load_program("catalog/project"), "census.py": load_program("catalog/census")}
    ini = {"task proj.in_worker": {"isolation": "green"}, "task proj.in_child": {"isolation": "process"}}
    ini |= {"worker": {"reuse_connections": "yes"}, "host *": {"max_running": 100}}
    environ = {"BROKER": redis_url, "BACKEND": redis_url}
    arguments = [] if pool == "gevent" else ["-P", pool]
    with (
        Worker(
            tmp_path, app="proj", files=files, ini=ini, environ=environ, arguments=arguments, start_timeout=80
        ) as worker,
        Celery(broker=redis_url, backend=redis_url, set_as_current=False) as client,
    ):
        in_worker = client.send_task("proj.in_worker").get(timeout=60)
        in_child = client.send_task("proj.in_child").get(timeout=60)
    print(f"{in_worker['count']} patches in the worker, and {in_child['count']} in a child")
    unknown = {*in_worker["unknown"], *in_child["unknown"]}
    assert not unknown, f"add these to the patches of a row in greenworker/base/catalog: {unknown}"
    assert "Cannot adapt" not in worker.output
    if pool == "gevent":
        absent = {name for name, is_in_place in in_worker["in_place"].items() if not is_in_place}
        assert {name for name in absent if not name.startswith("eventlet")} <= NOT_ALWAYS_PATCHED | ONLY_IN_CHILDREN
    assert all(in_child["in_place"][name] for name in ONLY_IN_CHILDREN)
