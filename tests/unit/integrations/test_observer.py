"""The hooks' guards against library versions that differ.

tests/integration/calls/test_services.py has the real libraries.
"""

import logging
import sys
import warnings
from contextvars import copy_context
from types import SimpleNamespace

import httpx
import pytest
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.dispatch import Signal

from greenworker.base.current import CURRENT
from greenworker.base.observations import ReceiverFailed, Swallowed
from greenworker.integrations.calls import hooks, logs
from greenworker.integrations.registry import Registry


def install(monkeypatch, transport):
    class AsyncTransport:
        async def handle_async_request(self, request): ...

    library = SimpleNamespace(
        HTTPTransport=transport,
        AsyncHTTPTransport=AsyncTransport,
        Response=type("Response", (httpx.Response,), {}),
        TransportError=type("TransportError", (httpx.RequestError,), {}),
    )
    monkeypatch.setitem(sys.modules, "httpx", library)
    registry = Registry()
    for _ in range(2):
        registry.install("httpx")


def test_a_method_with_other_parameters_is_left_alone(monkeypatch, caplog):
    class Transport:
        def handle_request(self, method, url): ...

    original = Transport.handle_request
    install(monkeypatch, Transport)
    assert Transport.handle_request is original
    assert caplog.text.count("Cannot adapt httpx (expected HTTPTransport.handle_request to take (request))") == 1


def test_unexpected_objects_do_not_change_the_call(monkeypatch, caplog):
    class Transport:
        def handle_request(self, request):
            return request.upper()

    def task():
        CURRENT.set(SimpleNamespace(run=SimpleNamespace(ended=False, observe=print)))
        return [Transport().handle_request("no url") for _ in range(2)]

    install(monkeypatch, Transport)
    assert copy_context().run(task) == ["NO URL"] * 2
    assert caplog.text.count("Cannot observe") == 1


def test_a_failing_receiver_of_a_celery_signal_is_no_failure_of_the_task(monkeypatch, caplog):
    seen = []
    signal = Signal(name="task_postrun")
    signal.connect(lambda **kwargs: 1 / 0, weak=False)
    monkeypatch.setattr(logging.Logger, "filter", hooks._wrap(logging.Logger.filter, logs._filter_record))

    def task():
        CURRENT.set(SimpleNamespace(run=SimpleNamespace(ended=False, observe=seen.append)))
        signal.send(None)
        logging.getLogger("shop").error("Out of stock")

    copy_context().run(task)
    assert "ZeroDivisionError" in caplog.text
    assert seen[0].text.endswith("<lambda> raised ZeroDivisionError")
    # Each is seen twice if an earlier test has installed the same hook.
    assert set(seen) == {ReceiverFailed(seen[0].text), Swallowed(is_retry=False)}


def test_an_error_while_reporting_fails_no_task_but_a_time_limit_reaches_it(monkeypatch):
    monkeypatch.setattr(logging.Logger, "filter", hooks._wrap(logging.Logger.filter, logs._filter_record))

    def task(error):
        def observe(seen):
            raise error

        CURRENT.set(SimpleNamespace(run=SimpleNamespace(ended=False, observe=observe)))
        logging.getLogger("shop").error("Out of stock")

    copy_context().run(task, ZeroDivisionError)
    with pytest.raises(SoftTimeLimitExceeded):
        copy_context().run(task, SoftTimeLimitExceeded)


def test_a_surplus_connection_of_urllib3_is_no_failure_of_the_task(monkeypatch, caplog):
    seen = []
    monkeypatch.setattr(logging.Logger, "filter", hooks._wrap(logging.Logger.filter, logs._filter_record))

    def task():
        CURRENT.set(SimpleNamespace(run=SimpleNamespace(ended=False, observe=seen.append)))
        urllib3 = pytest.importorskip("urllib3")
        pool = urllib3.HTTPConnectionPool("127.0.0.1", maxsize=1)
        urllib3.HTTPResponse(pool=pool, connection=pool.ConnectionCls("127.0.0.1")).release_conn()

    copy_context().run(task)
    assert "Connection pool is full" in caplog.text
    assert seen == []


def test_a_python_warning_in_an_except_block_is_no_caught_error(monkeypatch, caplog):
    seen = []
    monkeypatch.setattr(logging.Logger, "filter", hooks._wrap(logging.Logger.filter, logs._filter_record))

    def task():
        CURRENT.set(SimpleNamespace(run=SimpleNamespace(ended=False, observe=seen.append)))
        try:
            raise KeyError("version")
        except KeyError:
            warnings.warn("Using the default version", stacklevel=1)

    with warnings.catch_warnings(action="always"):
        logging.captureWarnings(True)  # as the worker does
        try:
            copy_context().run(task)
        finally:
            logging.captureWarnings(False)
    assert "Using the default version" in caplog.text
    assert seen == []
