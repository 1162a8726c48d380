"""After a part of a chord has failed, error handlers find the parts' results where Celery's Redis backend has them."""

import pytest
from celery import uuid

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.scene import OpenScene

pytestmark = [pytest.mark.full, pytest.mark.every_environment]

MODULE = "tests.support.task_modules.chord_tasks"
EXPIRES = 3600  # seconds, as in that module


@pytest.mark.parametrize("program", ["celery", "greenworker"])
def test_the_parts_of_a_failed_chord_stay_until_results_expire(open_scene: OpenScene, program: str) -> None:
    scene = open_scene("redis", app=f"{MODULE}:app", results="redis")
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **scene.journal.environ}
    worker = CeleryWorker(scene.folder, MODULE, environ) if program == "celery" else scene.worker(environ=environ)
    celery = scene.new_celery(task_queues=None)
    backend = celery.backend
    group = uuid()
    body = celery.signature("body", task_id="body").on_error(celery.signature("errback"))

    def run_part(index: int, task: str) -> None:
        backend.forget(task)
        options = {"task_id": task, "group_id": group, "group_index": index, "chord": body}
        celery.send_task(task, (7,), **options)
        wait_until(lambda: backend.get(backend.get_key_for_task(task)), 20.0)

    with worker:
        backend.set_chord_size(group, 2)
        run_part(0, "echo")
        run_part(1, "fails")
        wait_until(lambda: not backend.get(backend.get_key_for_group(group, ".s")), 20.0)
        run_part(0, "echo")  # a late redelivery
    key = backend.get_key_for_group(group, ".j")
    assert [backend.decode(each) for each in backend.client.zrange(key, 0, -1)] == [
        [1, "echo", "SUCCESS", 7],
        [1, "fails", "FAILURE", {"exc_type": "ValueError", "exc_message": ["wrong"], "exc_module": "builtins"}],
    ]
    assert EXPIRES / 2 < backend.client.ttl(key) <= EXPIRES
    assert scene.events("body") == ["errback"]
