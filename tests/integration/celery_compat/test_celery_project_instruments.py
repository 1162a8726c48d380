"""Sentry and OpenTelemetry instrument a Celery project's tasks as they do under Celery's worker."""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.worker import Ini, Worker

PROJECT = "tests.support.projects.instrumented"
COUNT = 5  # concurrent tasks


# Not imported: Sentry imports gevent, which other tests in this process expect to be absent.
@pytest.mark.full
@pytest.mark.skipif(not find_spec("sentry_sdk") or not find_spec("opentelemetry"), reason="they are not installed")
@pytest.mark.parametrize("ini", [BEGIN_GREEN, {}], ids=["green", "default"])
def test_errors_and_spans_are_reported(redis_url: str, tmp_path: Path, ini: Ini) -> None:
    """Each error is reported once, with only its task's tags. Each run is a span in its caller's trace."""
    journal = tmp_path / "journal"
    environ = {"PROJECT_BROKER": redis_url, "PROJECT_BACKEND": redis_url, "PROJECT_JOURNAL": str(journal)}

    def noted(key: str) -> list[dict[str, Any]]:
        lines = journal.read_text().splitlines() if journal.exists() else []
        return [line for line in map(json.loads, lines) if key in line]

    with Worker(tmp_path, app=PROJECT, ini=ini, environ=environ, arguments=["-c", "10"]) as worker:
        with Celery("client", broker=redis_url) as client:
            for number in range(COUNT):
                client.send_task("fails", [number])
            client.send_task("calls")
        wait_until(lambda: len(noted("otel")) == COUNT + 3, what="all spans", state=lambda: noted("otel"))
        assert worker.stop() == 0

    errors = sorted(noted("sentry"), key=lambda line: str(line["tags"]))
    assert errors == [
        {"sentry": "fails", "errors": ["ValueError"], "tags": [f"own-{number}"]} for number in range(COUNT)
    ]
    spans = noted("otel")
    assert [span["state"] for span in spans if span["otel"] == "run/fails"] == ["FAILURE"] * COUNT
    assert len({span["trace"] for span in spans if span["otel"] == "run/fails"}) == COUNT
    sent = {span["otel"]: span["trace"] for span in spans if span["otel"] != "run/fails"}
    assert sent.keys() == {"run/calls", "apply_async/called", "run/called"}
    assert len(set(sent.values())) == 1
