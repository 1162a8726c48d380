"""A program that sends the test task as a project's web process would, and later removes all that it has left.

It takes the flags of ``sender_probe``, and ``--trial ID``. The task waits until standard input ends, which it also does
if the caller is killed. Only this process can clean up: a task that has gone astray is out of the service's reach.
"""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any, NoReturn

from greenworker.app.app import App
from greenworker.app.services import connect
from greenworker.app.workflow import ACCUMULATE
from greenworker.broker.delivery import QueueSpec
from greenworker.cli import sender_probe
from greenworker.cli.installer.trial import SentTask
from greenworker.cli.senders import MARKER
from greenworker.control.arrival import trial_queue
from greenworker.errors import GreenworkerError

BROKER_TIMEOUT = 20  # seconds to send, and again to clean up. Celery's client may wait for ever


class OwnSender:
    """Sends as greenworker's own App and Django's tasks do."""

    def __init__(self, app: App, trial_id: str) -> None:
        self._app = app
        self._id = trial_id
        self._queue = trial_queue(trial_id)

    def describe(self) -> SentTask:
        settings = self._app.settings
        return SentTask(settings.task.always_eager, settings.broker.global_keyprefix or "")

    def send(self) -> None:
        """Unlike ``send_task``, this declares no queue for replies, and tells no monitor about the task."""
        message = self._app.message(ACCUMULATE, (), {}, {"task_id": self._id, "ignore_result": True}, reply_to=self._id)
        outgoing = self._app.outgoing(message, queue=self._queue)
        self._app.publisher.publish([replace(outgoing, queue=QueueSpec(self._queue), needs_sent_event=False)])

    def clean_up(self) -> None:
        self._app.close()
        _delete_queue(connect(self._app.settings), self._queue)


class CelerySender:
    """Sends through the project's own Celery client."""

    def __init__(self, celery: Any, trial_id: str) -> None:
        self._celery = celery
        self._id = trial_id
        self._queue = trial_queue(trial_id)

    def describe(self) -> SentTask:
        conf = self._celery.conf
        options = conf.broker_transport_options or {}
        return SentTask(bool(conf.task_always_eager), options.get("global_keyprefix") or "")

    def send(self) -> None:
        from greenworker.celery_compat import trial_task  # imports Celery

        trial_task.send(self._celery, self._id, self._queue)

    def clean_up(self) -> None:
        from greenworker.celery_compat import trial_task

        _delete_queue(self._celery.connection_for_write(), self._queue)
        trial_task.forget(self._celery, self._id)


def main() -> int:
    """Print a SentTask as JSON after MARKER, or an error on stderr. Return the exit code."""
    parser = sender_probe.new_parser()
    parser.add_argument("--trial", required=True)
    flags = parser.parse_args()
    try:
        sender_probe.enter_project(flags)
        app = sender_probe.load_as_sender(flags.app)
        celery = getattr(app, "celery", None)
        _run(OwnSender(app, flags.trial) if celery is None else CelerySender(celery, flags.trial))
    except Exception as exc:  # the project's receivers and its broker's client can raise anything
        print(f"{type(exc).__name__}: {exc}", file=sys.stderr)
        return 1
    return 0


def _run(sender: OwnSender | CelerySender) -> None:
    sent = sender.describe()
    if sent.is_eager:
        _report(sent)
        return
    try:
        with _time_limit():
            sender.send()
        _report(sent)
        sys.stdin.read()
    finally:
        with _time_limit():
            sender.clean_up()


def _report(sent: SentTask) -> None:
    print(f"\n{MARKER}{json.dumps(asdict(sent))}", flush=True)


def _delete_queue(connection: Any, name: str) -> None:
    with connection:
        channel = connection.default_channel
        if connection.transport.driver_type == "redis":  # there, kombu deletes only queues that it has bound
            channel.queue_purge(name)
        channel.queue_delete(name)


@contextmanager
def _time_limit() -> Iterator[None]:
    def give_up(*arguments: object) -> NoReturn:
        raise GreenworkerError(f"the broker or the result backend did not answer within {BROKER_TIMEOUT} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(BROKER_TIMEOUT)
    try:
        yield
    finally:
        signal.alarm(0)


if __name__ == "__main__":
    sys.exit(main())
