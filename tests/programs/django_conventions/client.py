"""What a site sees of the tasks in shop/jobs.py, with a worker."""

import os
from pathlib import Path

from django.test import SimpleTestCase, override_settings
from shop import jobs
from shop.tasks import API, echo

from greenworker.app.limits import limits_of
from greenworker.django import get_progress, task_options
from tests.support.polling import wait_until


def finished(result):
    wait_until(lambda: result.refresh() or result.is_finished, timeout=40)
    return result


def notify(context, account, size):
    pass


def mistaken(context, account):
    pass


def ping(account, size):
    pass


class Options(SimpleTestCase):
    def test_retries(self):
        assert finished(jobs.flaky.enqueue()).attempts == 3

    def test_a_list_of_delays(self):
        assert finished(jobs.listed.enqueue()).attempts == 5

    def test_the_sender_knows_the_order(self):
        results = [jobs.in_order.enqueue("acme", retries) for retries in (2, 0, 1, 0)]
        times = [finished(result).return_value for result in results]
        assert times == sorted(times)

    def test_the_ini_file_overrides(self):
        result = finished(jobs.overridden.enqueue())
        assert result.attempts == 2
        assert f"in {os.environ['WORKER_PID']}." in result.errors[-1].traceback

    def test_time_limit(self):
        assert "TimeLimit" in finished(jobs.slow.enqueue()).errors[0].exception_class_path

    def test_retry_after(self):
        result = finished(jobs.refused.enqueue())
        assert (result.status, result.attempts) == ("SUCCESSFUL", 2)
        assert (result.last_attempted_at - result.started_at).total_seconds() >= 1

    def test_progress_and_isolation(self):
        for task in jobs.export, jobs.export_in_child:
            result = task.enqueue(task.name)
            wait_until(lambda result=result: get_progress(result), timeout=40)
            assert get_progress(result) == {"current": 1, "total": 4, "step": "rows"}
            result.refresh()
            assert result.status == "RUNNING"
            Path(task.name).touch()
            assert (finished(result).return_value == int(os.environ["WORKER_PID"])) == (task is jobs.export)
            assert get_progress(result) is None

    @override_settings(TASKS={"default": {"BACKEND": f"{API}.backends.immediate.ImmediateBackend"}})
    def test_another_backend(self):
        result = jobs.export_in_child.enqueue(".")
        assert result.return_value == os.getpid()
        assert get_progress(result) is None

    def test_mistakes(self):
        with self.assertRaisesMessage(TypeError, "did you mean 'max_retries'"):
            task_options(max_retry=1)
        with self.assertRaisesMessage(TypeError, "put it below @task"):
            task_options()(echo)
        with self.assertRaisesMessage(ValueError, "pause_after: the function has no argument 'context'"):
            jobs.task(takes_context=True)(task_options(pause_after="1 failure in 1m per argument context")(mistaken))

    def test_limits(self):
        options = {"rate_limit": "5/m, 900/m of argument size", "pause_after": "2 failures in 1m per argument account"}
        for function in (notify, ping):
            limited = jobs.task(takes_context=function is notify)(task_options(**options, burst=3)(function))
            limits = limits_of(limited.get_backend().app.tasks[limited.module_path])
            assert (limits.rate_limit, limits.burst) == (options["rate_limit"], 3)
            assert limits.keyed[0].key.value(["acme", 7], {}, {}) == "acme"
