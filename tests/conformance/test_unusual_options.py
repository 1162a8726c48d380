"""Priorities and task ids that only some brokers carry: we run what Celery can send and run."""

from __future__ import annotations

import struct
from typing import Any

import pytest

from tests.support.scene import OpenScene

PROJECT = "tests.support.celery_compat.celery_tasks"
LONG_ID = "x" * 300
OPTIONS: list[dict[str, Any]] = [{"priority": -1}, {"priority": 300}, {"priority": "5"}, {"task_id": LONG_ID}]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["app", "project", "celery"])
def test_unusual_options_run_and_retry_on_redis(kind: str, open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    worker: Any = scene.celery_worker() if kind == "celery" else scene.worker()
    if kind == "project":
        worker = scene.worker(app=PROJECT, environ={"BROKER": scene.url})
    with worker:
        results = [scene.celery.send_task("shop.flaky", **options) for options in OPTIONS]
        assert [result.get(timeout=20) for result in results] == [1] * len(OPTIONS)
        assert scene.celery.send_task("shop.told", priority=-1).get(timeout=20)["priority"] == -1
        if kind == "app":
            return  # an App checks the options of the links that it sends, as those of any call
        chain = scene.celery.signature("shop.add", (1, 2)) | scene.celery.signature("shop.add", (4,), priority=-1)
        assert chain.apply_async(task_id="y" * 300).get(timeout=20) == 7


@pytest.mark.full
@pytest.mark.parametrize("options", [{"priority": -1}, {"task_id": LONG_ID}], ids=["priority", "task_id"])
def test_celerys_client_cannot_send_unusual_options_to_rabbitmq(options: dict[str, Any], open_scene: OpenScene) -> None:
    with pytest.raises(struct.error):
        open_scene("rabbitmq").celery.send_task("shop.add", (1,), **options)
