"""The result documents that greenworker writes for fast-path tasks match Celery's."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from celery import Celery
from celery.result import AsyncResult
from celery.utils.dispatch import Signal

from greenworker.broker.results.writer import BATCH
from greenworker.celery_compat.app import CeleryApp, FlaskTaskContexts
from greenworker.celery_compat.fast_path import may_read_result
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.celery_compat.results.batched import DocumentWriter, document_writer
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.settings import load_settings
from tests.support.execution.fakes import RecordingSource, make_delivery

MESSAGE = TaskMessage("7d4f", "add", (1, [2]), {"more": None}, group="g", parent_id="p", retries=1)


def add(**told: Any) -> None:
    """A task body that never runs."""


def make_request(url: str, **conf: Any) -> CeleryRequest:
    """Return a request for a task of a project with settings ``conf`` and result backend ``url``."""
    celery = Celery("shop", broker="amqp://broker.invalid", backend=url, set_as_current=False)
    celery.conf.update(conf)
    celery.task(name="add", shared=False)(add)
    app = CeleryApp(celery, "shop")
    app.hostname = "one@host"
    app.use_settings(load_settings(environ={}))
    request = CeleryRequest(
        MESSAGE, app.tasks["add"], make_delivery(encode_task(MESSAGE), RecordingSource()), 0.0, True
    )
    request.hostname = app.hostname
    return request


def writer_of(request: CeleryRequest) -> DocumentWriter:
    writer = document_writer(request.task.app, request.task.app.celery)
    assert writer is not None
    return writer


@pytest.mark.parametrize("conf", [{}, {"result_extended": True, "timezone": "Asia/Tokyo"}], ids=["usual", "extended"])
@pytest.mark.parametrize("has_children", [False, True])
def test_document_matches_celery_backend(redis_url: str, conf: dict[str, Any], has_children: bool) -> None:
    request = make_request(redis_url, **conf)
    celery = request.task.app.celery
    if has_children:
        request.celery_context.children.append(celery.AsyncResult("child"))
    value = {"text": "ü", "at": datetime(2026, 1, 2, tzinfo=UTC), "cost": Decimal("1.5"), "id": UUID(int=1)}

    record = writer_of(request).record(request, value)
    celery.backend.store_result(request.id, value, "SUCCESS", request=request.celery_context)

    assert record is not None
    ours, theirs = (json.loads(text) for text in (record.body, celery.backend.get(f"celery-task-meta-{request.id}")))
    done, expected = (datetime.fromisoformat(document.pop("date_done")) for document in (ours, theirs))
    assert ours == theirs
    assert done.utcoffset() == expected.utcoffset()


def test_write_replaces_every_state_except_success(redis_url: str) -> None:
    request = make_request(redis_url)
    writer, backend = writer_of(request), request.task.app.celery.backend
    states = {"succeeded": "SUCCESS", "started": "STARTED", "failed": "FAILURE"}
    for task_id, state in states.items():
        backend.store_result(task_id, "before", state)
    records = []
    for task_id in (*states, "new"):
        record = writer.record(request, "now")
        assert record is not None
        record.meta.task_id = task_id
        records.append(record)
    assert len(records) < BATCH
    assert writer.store.write(records) == {}
    found = {task_id: backend.get_task_meta(task_id, cache=False)["result"] for task_id in (*states, "new")}
    assert found == {"succeeded": "before", "started": "now", "failed": "now", "new": "now"}
    assert backend.client.ttl("celery-task-meta-new") > 0


def test_unsupported_values_are_left_to_celery_backend(redis_url: str) -> None:
    request = make_request(redis_url)
    writer = writer_of(request)
    assert writer.record(request, AsyncResult("other", app=request.task.app.celery)) is None
    assert writer.record(request, object()) is None
    assert writer.record(request, "x" * 2_000_000) is None


@pytest.mark.parametrize(
    ("url", "conf"), [("cache+memory://", {}), ("redis", {"result_serializer": "pickle"}), ("disabled://", {})]
)
def test_other_backends_have_no_writer(redis_url: str, url: str, conf: dict[str, Any]) -> None:
    app = make_request(redis_url if url == "redis" else url, **conf).task.app
    assert document_writer(app, app.celery) is None


def test_only_unknown_signal_receivers_may_read_result() -> None:
    signal = Signal("postrun")
    assert not may_read_result(signal)
    contexts = FlaskTaskContexts()
    signal.connect(contexts._pop)
    assert not may_read_result(signal)
    signal.connect(add)
    assert may_read_result(signal)
