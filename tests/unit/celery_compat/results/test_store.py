"""The shared result backend of a Celery project: retries during an outage, and reading results."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context
from celery.backends.cache import CacheBackend
from celery.exceptions import Reject

from greenworker.celery_compat.results import backends
from greenworker.celery_compat.results.backends import MAX_FAILURES, OUTAGE_TIMEOUT, ClientPool, Outage
from greenworker.celery_compat.results.store import CeleryResults, share_backend
from greenworker.errors import ResultsError, ResultTimeoutError, SettingsError

LATER = 0.05  # seconds until the awaited result is stored
from tests.support.polling import wait_until


def away() -> None:
    raise ConnectionError("nobody answers")


def impatiently(call: Callable[[], Any]) -> Any:
    """Run ``call`` with an outage timeout of zero."""
    context = copy_context()
    context.run(OUTAGE_TIMEOUT.set, 0.0)
    return context.run(call)


def test_message_is_requeued_after_outage_timeout(caplog: pytest.LogCaptureFixture) -> None:
    outage = Outage("redis://results")
    for _ in range(3):
        with pytest.raises(Reject) as raised:
            impatiently(lambda: outage.retry(away))
        assert raised.value.requeue
    assert [record.levelname for record in caplog.records] == ["ERROR"]


@pytest.fixture
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retry interval."""
    monkeypatch.setattr(backends, "RETRY_INTERVAL", 0.1)


@pytest.mark.usefixtures("quickly")
def test_all_waiters_resume_once_one_reaches_the_backend() -> None:
    outage, back, tries, stored = Outage("redis://results"), threading.Event(), [], []
    outage.begin(ConnectionError())

    def store() -> None:
        tries.append(back.is_set())
        if not back.is_set():
            back.set()
            away()
        stored.append(1)

    threads = [threading.Thread(target=outage.retry, args=(store,)) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10.0)
    assert len(stored) == 20
    assert tries.count(False) == 1  # only one thread probed during the outage


@pytest.mark.usefixtures("quickly")
def test_result_that_always_fails_raises_after_max_failures() -> None:
    outage, tries = Outage("redis://results"), []

    def too_large() -> None:
        tries.append(1)
        outage.retry(lambda: None)  # other calls succeed meanwhile
        away()

    with pytest.raises(ConnectionError):
        outage.retry(too_large)
    assert len(tries) == MAX_FAILURES


@pytest.mark.usefixtures("quickly")
def test_the_state_retry_is_dropped_during_an_outage_and_can_end_it() -> None:
    outage = Outage("redis://results")
    assert outage.store("RETRY", away) is None
    assert outage.fault
    wait_until(lambda: outage.store("RETRY", lambda: "stored") == "stored")
    assert not outage.fault


def test_non_connection_error_is_raised_immediately() -> None:
    with pytest.raises(TypeError):
        Outage("redis://results").retry(lambda: len(5))  # type: ignore[arg-type]


def test_concurrent_calls_use_separate_clients() -> None:
    class Client:
        made = 0

        def __init__(self) -> None:
            Client.made += 1
            self.busy = threading.Lock()

        def get(self, together: threading.Barrier) -> bool:
            with self.busy:
                return together.wait(5.0) >= 0

        def fail(self) -> None:
            raise OSError

    clients, together = ClientPool(Client, 3), threading.Barrier(3)
    threads = [threading.Thread(target=clients.get, args=(together,)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10.0)
    assert (Client.made, together.broken) == (3, False)
    with pytest.raises(OSError):
        clients.fail()
    assert clients.get(threading.Barrier(1))
    assert Client.made == 4  # the failed client may still receive a late reply, so it is discarded


def test_pickled_result_uses_original_backend_class() -> None:
    celery = Celery(backend="cache+memory://")
    share_backend(celery)
    assert type(pickle.loads(pickle.dumps(celery.AsyncResult("1").backend))) is CacheBackend


@pytest.mark.parametrize("url", ["cache+memory://", "redis://127.0.0.1:1/0", "db+sqlite://", "rpc://"])
def test_pickled_result_names_no_greenworker_module(url: str) -> None:
    """Projects store such pickles, so they must survive a rename here, and load in Celery's own worker."""
    celery = Celery(backend=url)
    share_backend(celery)
    assert b"greenworker" not in pickle.dumps(celery.AsyncResult("1"))


@pytest.mark.parametrize("url", ["nothing://here", "db+nothing://here/db"])
def test_invalid_backend_url_raises_settings_error(url: str) -> None:
    with pytest.raises(SettingsError, match=f"result_backend .* {url.split(':', maxsplit=1)[0][:2]}.* cannot be used"):
        share_backend(Celery(backend=url))


def test_a_postgresql_broker_url_as_the_backend_is_not_blamed_on_a_package() -> None:
    with pytest.raises(SettingsError, match=r"no backend for this scheme\. Keep your earlier backend"):
        share_backend(Celery(backend="postgresql://shop@127.0.0.1:1/shop"))


@pytest.mark.parametrize(
    "backend",
    [
        "cache+memory://",
        "file",
        "db+sqlite",
        pytest.param("redis", marks=pytest.mark.server),
        pytest.param("rpc://", marks=pytest.mark.server),
    ],
)
def test_wait_returns_result_stored_later(backend: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    url = {
        "redis": lambda: request.getfixturevalue("redis_url"),
        "file": lambda: f"file://{tmp_path}",
        "db+sqlite": lambda: f"db+sqlite:///{tmp_path}/results.db",
    }.get(backend, lambda: backend)()
    broker = request.getfixturevalue("rabbitmq_url") if backend == "rpc://" else None
    celery = Celery(broker=broker, backend=url)
    share_backend(celery)
    store = CeleryResults(celery)
    context = Context(id="1", reply_to=store.reply_to(), correlation_id="1")
    assert store.get("1") is None
    with pytest.raises(ResultTimeoutError):
        store.wait("1", 0.0)
    done = threading.Timer(LATER, celery.backend.mark_as_done, ("1", [1, 2]), {"request": context})
    done.start()
    found = store.wait("1", 10.0)
    assert (found.task_id, found.status, found.result) == ("1", "SUCCESS", [1, 2])
    done.join(10.0)
    store.forget("1")
    assert store.get("1") is None
    celery.backend.close()


def test_redis_keeps_a_success_whose_status_is_not_the_first_key(redis_url: str) -> None:
    backend = share_backend(Celery(backend=redis_url))
    backend.client.set(backend.get_key_for_task("1"), '{"result": "first", "status": "SUCCESS", "task_id": "1"}')
    backend.store_result("1", "second", "SUCCESS")
    assert backend.get_task_meta("1", cache=False)["result"] == "first"


@pytest.mark.parametrize("before", ["STARTED", "half-way", "FAILURE", "SUCCESS"])
def test_redis_overwrites_every_state_except_success(before: str, redis_url: str) -> None:
    celery = Celery(backend=redis_url)
    celery.conf.result_expires = 60
    share_backend(celery)
    backend = celery.backend
    backend.store_result("1", "first", before)
    backend.store_result("1", "second", "RESUMED")
    expected = ("SUCCESS", "first") if before == "SUCCESS" else ("RESUMED", "second")
    meta = backend.get_task_meta("1", cache=False)
    assert (meta["status"], meta["result"]) == expected
    assert 0 < backend.client.ttl(backend.get_key_for_task("1")) <= 60


def test_get_without_result_backend_raises() -> None:
    celery = Celery()
    share_backend(celery)
    with pytest.raises(ResultsError, match="has no result_backend"):
        CeleryResults(celery).get("1")
