"""``greenworker call``: sends one task, and prints its result if asked to."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import threading
from collections.abc import Iterator
from typing import Any, cast

from greenworker.app.app import App
from greenworker.app.options import SendOptions
from greenworker.app.result import AsyncResult
from greenworker.base import units
from greenworker.cli.output import warn, warn_of_settings
from greenworker.cli.project import load_project, with_missed_file
from greenworker.cli.values import duration, json_object, json_or_text
from greenworker.errors import EXIT_OK, EXIT_UNAVAILABLE, AppError, EncodeError, ResultTimeoutError, UsageError
from greenworker.settings.command_line import BROKER_SETTINGS, WORDS, add_arguments, settings_from
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask
from greenworker.settings.urls import NO_RESULTS

COMMAND = "call"
SUMMARY = "Send a task; with --wait, print its result."
EXIT_TASK_FAILED = 1
WAIT_TIMEOUT = 300.0
OPTIONS = ("countdown", "eta", "expires", "queue", "priority", "task_id")
QUIET_TIME = 1.5  # seconds after which a message says that the command waits for the broker
SHOWN = (
    "worker.app",
    *BROKER_SETTINGS,
    "broker.publish_timeout",
    "task.default_queue",
    "task.serializer",
    "task.compression",
    "results.url",
)

_DESCRIPTION = """\
Send a task, and print its id. With --wait, wait for the task to end and print what it returned, as JSON where that is
possible. An argument that is valid JSON is read as JSON; any other is text. Options may stand before, between and after
arguments; everything after -- is an argument, even if it begins with a dash.

With an app (-A, or [worker] app in the INI file) the task is sent with the options of its definition, such as its
queue. Without an app it is sent by its name alone, which is not checked: if no worker knows the name, the task fails
with NotRegistered."""

_EPILOG = """\
exit codes:
   0  sent; with --wait: and succeeded
   1  with --wait: the task failed
  64  wrong command line
  69  broker or results store unusable, or no result in time
  78  wrong settings

examples:
  greenworker call shop.tasks.add 2 -2 --wait
  greenworker call shop.tasks.add 2 2 --kwargs '{"z": 1}' --queue sums
  greenworker call -A shop.tasks:app shop.tasks.mail '"ada@example.org"' --countdown 5m
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.usage = "%(prog)s [OPTIONS] TASK [ARG ...]"
    parser.add_argument(
        WORDS,
        metavar="TASK [ARG ...]",
        nargs="*",
        help="name of the task, such as shop.tasks.add, and its positional arguments, each JSON or text",
    )
    parser.add_argument("--kwargs", metavar="JSON", type=json_object, default={}, help="keyword arguments, an object")
    parser.add_argument("--countdown", metavar="TIME", type=duration, help="start no sooner than this: 30s, 5m")
    parser.add_argument(
        "--eta", metavar="DATE", help="start no sooner than this date and time, ISO 8601, UTC by default"
    )
    parser.add_argument("--expires", metavar="TIME", type=duration, help="do not start after this: 30s, 5m")
    parser.add_argument("--queue", metavar="NAME", help="queue (default: the task's own, else [task] default_queue)")
    parser.add_argument("--priority", metavar="N", type=int, help="priority, 0 to 255, where the queue has them")
    parser.add_argument("--task-id", metavar="ID", help="id of the task (default: a new one)")
    parser.add_argument("--wait", action="store_true", help="wait for the task to end and print what it returned")
    parser.add_argument(
        "--timeout",
        metavar="TIME",
        type=duration,
        default=WAIT_TIMEOUT,
        help=f"how long --wait waits (default: {units.format_duration(WAIT_TIMEOUT)})",
    )
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Send the task; returns the exit code. Raises GreenworkerError if it cannot be sent."""
    if not namespace.words:
        raise UsageError("expected TASK, the name of a task, such as shop.tasks.add; see --help")
    name, *texts = namespace.words
    settings = settings_from(namespace)
    if settings.origin("worker", "queues").kind == "override":
        raise UsageError("-Q names the queues that a worker takes tasks from; name the one to send to with --queue")
    warn_of_settings(COMMAND, settings)
    app = _app(namespace, settings, name)
    with app:
        if namespace.wait:
            _check_results(app, name)
        with _notice_of_long_wait(app.settings):
            result = _send(app, name, [json_or_text(text) for text in texts], namespace)
        if not namespace.wait:
            print(result.id)
            return EXIT_OK
        return _print_result(result, name, namespace.timeout)


def _app(namespace: argparse.Namespace, settings: Settings, task: str) -> App:
    """The app that the settings name, or an empty one if there is none or it does not know ``task``.

    Raises AppError or UsageError instead if the app was given on the command line (-A).
    """
    name = settings.worker.app
    asked_for = settings.origin("worker", "app").kind == "override"
    app = App("greenworker")
    try:
        if name is not None:
            app = load_project(name)
            settings = with_missed_file(settings, app, namespace)
    except AppError as exc:
        if asked_for:
            raise
        warn(COMMAND, f"{exc}\nThe task is sent by its name alone, without options of its own.")
    app.use_settings(settings)
    if len(app.tasks) and app.tasks.find(task) is None:
        unknown = app.tasks.unknown(task)
        if asked_for:
            raise UsageError(f"{unknown}\nLeave out -A to send it by its name alone.")
        warn(COMMAND, f"app {name!r}: {unknown}\nThe task is sent by its name alone.")
    return app


def _check_results(app: App, name: str) -> None:
    """Check before sending that there will be a result to wait for.

    Raises UsageError if not, or the error from opening the results store.
    """
    if app.settings.results.url in {None, NO_RESULTS}:
        raise UsageError("--wait: there is no results store to read from; set [results] url, or leave out --wait")
    task = app.tasks.find(name)
    if task is not None and task.ignore_result:
        raise UsageError(f"--wait: task {name} leaves no result, for ignore_result is on; leave out --wait")
    _ = app.results


@contextlib.contextmanager
def _notice_of_long_wait(settings: Settings) -> Iterator[None]:
    """On a terminal, print what the command waits for if this block takes longer than QUIET_TIME."""
    at_most = units.format_duration(settings.broker.publish_timeout)
    text = f"greenworker call: waiting for the broker {mask(settings.broker.url)}, for {at_most} at most"
    timer = threading.Timer(QUIET_TIME, print, [text], {"file": sys.stderr})
    if sys.stderr.isatty():
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _send(app: App, name: str, arguments: list[Any], namespace: argparse.Namespace) -> AsyncResult:
    options: dict[str, Any] = {key: value for key in OPTIONS if (value := getattr(namespace, key)) is not None}
    task = app.tasks.find(name)
    try:
        if task is not None:
            return task.apply_async(arguments, namespace.kwargs, **cast(SendOptions, options))
        return app.send_task(name, arguments, namespace.kwargs, **cast(SendOptions, options))
    except (TypeError, ValueError, EncodeError) as exc:
        raise UsageError(str(exc)) from exc


def _print_result(result: AsyncResult, name: str, timeout: float) -> int:
    try:
        value = result.get(timeout=timeout, propagate=False)
    except ResultTimeoutError:
        print(
            f"greenworker call: task {result.id} was sent, but there is no result after "
            f"{units.format_duration(timeout)}: is a worker running that takes its queue and stores results in the "
            "same place?",
            file=sys.stderr,
        )
        return EXIT_UNAVAILABLE
    if result.successful():
        print(_shown(value))
        return EXIT_OK
    print(f"greenworker call: {name} [{result.id}] {result.state}: {_failure(value)}", file=sys.stderr)
    if result.traceback and result.traceback != str(value):  # equal if there is no such task
        print(result.traceback.rstrip(), file=sys.stderr)
    return EXIT_TASK_FAILED


def _failure(value: Any) -> str:
    return f"{type(value).__name__}: {value}" if isinstance(value, BaseException) else repr(value)


def _shown(value: Any) -> str:
    try:
        return json.dumps(value, ensure_ascii=False)
    except (TypeError, ValueError):
        return repr(value)
