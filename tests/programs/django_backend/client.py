"""What a Django project expects of its task backend. Run with ``manage.py test``, beside a worker."""

import json
import os
import time
import unittest
from datetime import timedelta
from pathlib import Path

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import override_settings
from django.utils import timezone
from mysite.urls import beside_the_views
from shop import tasks as shop

backend = shop.tasks.default_task_backend


def reaches(result, status="SUCCESSFUL"):
    deadline = time.monotonic() + 40
    while result.status != status:
        assert not result.is_finished, result
        assert time.monotonic() < deadline, result
        time.sleep(0.01)
        result.refresh()
    return result


def signals_of(result):
    return sorted(json.loads(line) for line in Path(f"{result.id}.signals").read_text().splitlines())


class Contract(unittest.TestCase):
    def test_success(self):
        sent = shop.echo.enqueue((1, 2), task=b"x")
        assert (sent.status, sent.attempts, sent.started_at) == ("READY", 0, None)
        result = reaches(shop.echo.get_result(sent.id))
        assert result.task == shop.echo
        assert result.return_value == [result.args, result.kwargs] == [[[1, 2]], {"task": "x"}]
        assert sent.enqueued_at == result.enqueued_at <= result.started_at <= result.finished_at <= timezone.now()
        assert (result.attempts, result.errors, result.last_attempted_at) == (1, [], result.started_at)
        assert signals_of(result) == [
            ["task_enqueued", "Backend", "READY", "NoneType"],
            ["task_finished", "Backend", "SUCCESSFUL", "NoneType"],
            ["task_started", "Backend", "RUNNING", "NoneType"],
        ]

    def test_failure(self):
        result = reaches(shop.fail.enqueue(), "FAILED")
        (error,) = result.errors
        assert error.exception_class is shop.OutOfStockError
        assert 'raise OutOfStockError(item="tea")' in error.traceback
        assert ["task_finished", "Backend", "FAILED", "OutOfStockError"] in signals_of(result)

    def test_values_must_be_json(self):
        with pytest.raises(TypeError):
            shop.echo.enqueue(timezone.now())
        assert reaches(shop.return_a_set.enqueue(), "FAILED").errors[0].exception_class is TypeError

    def test_running(self):
        result = reaches(shop.wait_for.enqueue("go"), "RUNNING")
        assert (result.attempts, result.finished_at) == (1, None)
        Path("go").touch()
        reaches(result)

    def test_running_without_yielding(self):
        """The second one's state is queued behind the first one's result."""
        sent = {file: shop.compute_until.enqueue(file) for file in ("first", "second", "third")}
        try:
            for file, result in sent.items():
                reaches(result, "RUNNING")
                Path(file).touch()
        finally:
            for file in sent:
                Path(file).touch()

    def test_json_is_not_kombus_markup(self):
        values = [{key: "decimal", "__value__": "1.10"} for key in ("__type__", "~__type__")]
        args, kwargs = [*values, [{"__type__": "unknown", "__value__": values}]], values[0]
        sent = shop.echo.enqueue(*args, **kwargs)
        assert [sent.args, sent.kwargs] == [args, kwargs]
        result = reaches(shop.echo.get_result(sent.id))
        assert result.return_value == [result.args, result.kwargs] == [args, kwargs]

    def test_context_queues_and_aliases(self):
        result = reaches(shop.describe.enqueue())
        assert result.return_value == [result.id, "RUNNING", 1, "mail", 7, "default"]
        variant = shop.describe.using(backend="other", queue_name="reports", priority=0)
        result = reaches(variant.enqueue())
        assert result.return_value[3:] == ["reports", 0, "other"]
        assert variant.get_result(result.id).task == variant

    def test_async(self):
        result = reaches(async_to_sync(shop.create_group.aenqueue)("staff"))
        attempt, name, child = result.return_value
        assert (attempt, name) == (1, "staff")
        assert reaches(async_to_sync(backend.aget_result)(child)).args == ["staff"]

    @unittest.skipIf("database" in os.environ.get("OPTIONS", ""), "the task is part of the transaction")
    def test_polling_inside_a_transaction(self):
        with transaction.atomic():
            reaches(shop.echo.enqueue())

    def test_a_task_that_enqueues_in_a_transaction(self):
        child = reaches(shop.create_and_read.enqueue("editors")).return_value
        assert reaches(backend.get_result(child)).return_value == "editors"

    def test_run_after(self):
        due = timezone.now() + timedelta(seconds=0.5)
        result = reaches(shop.echo.using(run_after=due).enqueue())
        assert result.started_at >= due == backend.get_result(result.id).task.run_after

    def test_a_task_outside_a_tasks_module(self):
        assert reaches(beside_the_views.enqueue()).return_value == "found"

    def test_wrong_ids(self):
        with pytest.raises(shop.exceptions.TaskResultDoesNotExist):
            backend.get_result("nothing")
        with pytest.raises(shop.exceptions.TaskResultMismatch):
            shop.fail.get_result(shop.echo.enqueue().id)

    def test_wrong_options(self):
        ours = {"BACKEND": "greenworker.django.Backend"}
        for options, message in (
            ({"url": ""}, "got url"),
            ({"results": "none"}, "the same OPTIONS"),
            ({"enqueue_on_commit": "no"}, "True or False"),
        ):
            with (
                override_settings(TASKS={"default": {**ours, "OPTIONS": options}, "other": ours}),
                pytest.raises(ImproperlyConfigured, match=message),
            ):
                shop.echo.enqueue()


class Duplicates(unittest.TestCase):
    """For unique tasks."""

    def test_before_the_worker(self):
        results = [shop.describe.enqueue(), shop.describe.enqueue()]
        with transaction.atomic():
            results += [shop.describe.enqueue(), shop.fail.enqueue(), shop.fail.enqueue()]
        assert {backend.get_result(result.id).status for result in results} == {"READY"}
        Path("ids").write_text(" ".join(result.id for result in results))

    def test_with_the_worker(self):
        ids = Path("ids").read_text().split()
        for task_id in ids[:3]:
            result = reaches(backend.get_result(task_id))
            assert (result.id, result.attempts, result.return_value[0]) == (task_id, 1, ids[0])
        (error,) = reaches(backend.get_result(ids[-1]), "FAILED").errors
        assert error.exception_class is shop.OutOfStockError


class OneAtATime(unittest.TestCase):
    """For a worker that holds one message at a time."""

    def test_priorities(self):
        reaches(shop.wait_for.enqueue("open"), "RUNNING")
        results = [shop.echo.using(priority=priority).enqueue() for priority in (0, -100, 100, 1)]
        assert {shop.echo.get_result(result.id).status for result in results} == {"READY"}
        Path("open").touch()
        in_order = sorted(map(reaches, results), key=lambda result: result.started_at)
        assert [result.task.priority for result in in_order] == [100, 1, 0, -100]


class Expiry(unittest.TestCase):
    """For results that expire after a second."""

    def test_a_deferred_task_keeps_its_record(self):
        deferred = shop.echo.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
        later = shop.echo.enqueue()
        with pytest.raises(shop.exceptions.TaskResultDoesNotExist):
            for _ in range(400):
                time.sleep(0.1)
                later.refresh()
        assert shop.echo.get_result(deferred.id).status == "READY"


class TimeLimit(unittest.TestCase):
    def test_the_task_fails(self):
        result = reaches(shop.wait_for.enqueue("never"), "FAILED")
        assert result.errors[0].exception_class.__name__ == "TimeLimitExceeded"
        assert ["task_finished", "Backend", "FAILED", "TimeLimitExceeded"] in signals_of(result)


class Retries(unittest.TestCase):
    def test_one_result_has_all_attempts(self):
        good, bad, slow = shop.flaky.enqueue(2), shop.flaky.enqueue(3), shop.flaky.enqueue(1, then_hangs=True)
        assert reaches(good).return_value == good.attempts == 3
        assert [error.exception_class for error in good.errors] == [ConnectionError] * 2
        assert good.started_at < good.last_attempted_at
        assert [name for name, *_ in signals_of(good)] == ["task_enqueued", "task_finished", *["task_started"] * 3]
        assert reaches(bad, "FAILED").attempts == len(bad.errors) == 3
        assert "attempt 3" in bad.errors[-1].traceback
        errors = reaches(slow, "FAILED").errors
        assert [error.exception_class.__name__ for error in errors] == ["ConnectionError", "TimeLimitExceeded"]


class Crash(unittest.TestCase):
    def test_the_task_runs_again(self):
        result = reaches(shop.die_once.enqueue(), "RUNNING")
        first = result.started_at
        Path("die").touch()
        assert reaches(result).return_value == result.attempts == 2
        assert first == result.started_at < result.last_attempted_at
