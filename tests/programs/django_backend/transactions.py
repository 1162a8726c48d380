"""When tasks that are enqueued in a transaction reach the broker. Run with ``manage.py test``, without a worker."""

import contextlib
import socket
import time
import unittest
from unittest import mock

import django.test
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import transaction
from shop import tasks as shop

from greenworker import App, Task, signals
from greenworker.errors import BrokerError, EncodeError

sent = []  # the first argument of each message that the broker has confirmed
app = App("own")


@signals.after_task_publish.connect
def note(body, **kwargs):
    sent.append(body[0][0])


@app.task
def own(value):
    return value


class Shouting(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async([args[0].upper()], kwargs, **options)


@app.task(base=Shouting)
def shout(text):
    return text


@contextlib.contextmanager
def rolled_back(using=None):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


def with_options(**options):
    tasks = {alias: {**params, "OPTIONS": options} for alias, params in settings.TASKS.items()}
    return django.test.override_settings(TASKS=tasks)


@contextlib.contextmanager
def unreachable_broker():
    """Yield the URL of a port that is ours, and refuses connections."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"redis://127.0.0.1:{unused.getsockname()[1]}/0"


class Common:
    """What ``enqueue`` and ``delay_on_commit`` have in common."""

    def setUp(self):
        shop.echo.enqueue("creates the embedded broker")
        sent.clear()

    def test_sent_at_once_outside_a_transaction(self):
        self.send(1)
        assert sent == [1]

    def test_sent_in_order_at_the_commit(self):
        with transaction.atomic():
            self.send(1)
            transaction.on_commit(lambda: self.send(2))
            with transaction.atomic():
                self.send(3)
            assert sent == []
        assert sent == [1, 2, 3]

    def test_not_sent_after_a_rollback(self):
        with rolled_back():
            self.send(1)
        with transaction.atomic():
            with rolled_back():
                self.send(2)
            self.send(3)
            with rolled_back():
                self.send(4)
        assert sent == [3]

    def test_waits_for_every_database(self):
        for outer, inner in (("default", "second"), ("second", "default")):
            with transaction.atomic(outer):
                with transaction.atomic(inner):
                    self.send(outer)
                with rolled_back(inner):
                    self.send("never")
                assert outer not in sent
        assert sent == ["default", "second"]

    def test_encoded_at_the_call(self):
        value = ["before"]
        with transaction.atomic():
            self.send(value)
            value.append("after")
            with pytest.raises(EncodeError):
                self.send("larger than max_body_bytes" * 100_000)
        assert sent == [["before"]]

    def test_every_send_is_attempted_before_the_error_is_raised(self):
        with unreachable_broker() as url, pytest.raises(BrokerError) as raised, transaction.atomic():
            with with_options(broker=url, results=app.settings.results.url):
                lost = shop.echo.enqueue("lost")
            self.send(1)
            with rolled_back():
                self.send(2)
        assert sent == [1]
        assert "transaction was committed" in raised.value.__notes__[0]
        deadline = time.monotonic() + 20
        while not lost.is_finished and time.monotonic() < deadline:
            lost.refresh()
        assert lost.status == "FAILED"
        assert issubclass(lost.errors[0].exception_class, BrokerError)

    def test_sent_at_once_without_autocommit(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        self.send(1)
        with transaction.atomic():
            self.send(2)
        transaction.commit()
        assert sent == [1, 2]


class Enqueue(Common, unittest.TestCase):
    send = staticmethod(shop.echo.enqueue)

    def test_async(self):
        with transaction.atomic():
            async_to_sync(shop.echo.aenqueue)(1)
            assert sent == []
        assert sent == [1]

    def test_reading_a_result_sends_that_task_once(self):
        with transaction.atomic():
            self.send(1)
            polled = self.send(2)
            polled.refresh()
            polled.refresh()
            assert sent == [2]
        assert sent == [2, 1]

    def test_a_task_that_was_rolled_back_has_no_result(self):
        for database in ("default", "second"):
            with transaction.atomic():
                with rolled_back(database):
                    result = self.send(1)
                with pytest.raises(shop.exceptions.TaskResultDoesNotExist):
                    result.refresh()
        assert sent == []

    def test_an_alias_can_send_at_once(self):
        at_once = {**settings.TASKS["default"], "OPTIONS": {"enqueue_on_commit": False}}
        with django.test.override_settings(TASKS={**settings.TASKS, "now": at_once}), rolled_back():
            self.send(1)
            shop.echo.using(backend="now").enqueue(2)
        assert sent == [2]


class DelayOnCommit(Common, unittest.TestCase):
    def send(self, value):
        own.delay_on_commit(value)

    def test_arguments_and_options_are_checked_at_the_call(self):
        with transaction.atomic():
            with pytest.raises(TypeError, match="too many"):
                own.delay_on_commit(1, 2)
            with pytest.raises(TypeError, match="countdwon"):
                own.apply_async_on_commit([1], countdwon=1)

    def test_an_override_of_apply_async_applies(self):
        with transaction.atomic():
            shout.delay_on_commit("a")
            assert sent == []
        assert sent == ["A"]

    def test_an_override_runs_at_the_commit_with_the_arguments_of_the_call(self):
        with mock.patch.object(own, "apply_async", wraps=own.apply_async) as override:
            with rolled_back():
                own.delay_on_commit(1)
            with transaction.atomic():
                value = [2]
                own.delay_on_commit(value)
                value.clear()
                override.assert_not_called()
                with pytest.raises(EncodeError):
                    own.delay_on_commit(object())
        assert sent == [[2]]

    def test_an_override_may_make_the_arguments_valid(self):
        with transaction.atomic():
            shout.delay_on_commit("a", "dropped by the override")
        assert sent == ["A"]

    def test_a_mocked_delay_is_called_instead_of_sending(self):
        with mock.patch.object(own, "delay") as delay, transaction.atomic():
            own.delay_on_commit(value=1)
            delay.assert_not_called()
        delay.assert_called_once_with(value=1)
        assert sent == []

    def test_an_eager_task_runs_at_the_commit(self):
        eager = App("eager", config="eager.ini")
        ran = []

        @eager.task
        def run(value):
            ran.append(value)

        with transaction.atomic():
            run.delay_on_commit(1)
            assert ran == []
        assert ran == [1]


class InTestCase(django.test.TestCase):
    setUp = Common.setUp

    def test_enqueue_does_not_wait_for_a_commit_that_never_comes(self):
        shop.echo.enqueue(1)
        with transaction.atomic():
            shop.echo.enqueue(2)
        assert sent == [1, 2]

    def test_delay_on_commit_is_captured_as_in_celery(self):
        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            own.delay_on_commit(1)
            assert sent == []
        assert (sent, len(callbacks)) == ([1], 1)
