"""``greenworker call``: sends one task, and optionally prints its result."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, cast

from greenworker.app.app import App
from greenworker.app.masking import MaskedCall
from greenworker.app.options import SendOptions
from greenworker.app.result import AsyncResult
from greenworker.base import units
from greenworker.cli.output import escape_control_chars, one_line, warn, warn_about_settings
from greenworker.cli.project import find_app_name, load_project, with_app_config_file
from greenworker.cli.values import duration, json_array, json_object, json_or_text
from greenworker.cli.workflow_tree import WorkflowReader, progress
from greenworker.errors import (
    EXIT_OK,
    EXIT_UNAVAILABLE,
    AppError,
    EncodeError,
    ResultsAwayError,
    ResultsError,
    ResultTimeoutError,
    UsageError,
)
from greenworker.protocol.message import TaskMessage
from greenworker.settings.command_line import BROKER_SETTINGS, WORDS, add_arguments, settings_from
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask
from greenworker.settings.urls import NO_RESULTS

COMMAND = "call"
SUMMARY = "Send a task, and optionally wait for its result."
EXIT_TASK_FAILED = 1
WAIT_TIMEOUT = 300.0
OPTIONS = ("countdown", "eta", "expires", "queue", "priority", "task_id")
NOTICE_DELAY = 1.5  # seconds before a notice says that the command is waiting for the broker
PROGRESS_INTERVAL = 1.0  # seconds
SHOWN = (
    "worker.app",
    *BROKER_SETTINGS,
    "broker.publish_timeout",
    "task.default_queue",
    "task.serializer",
    "task.compression",
    "results.url",
)

DESCRIPTION = """\
Send a task and print its id. With --wait, wait for the task to finish and print its result, as JSON if possible. Each
argument is parsed as JSON if it is valid JSON, and passed as a string otherwise. Options and arguments can be mixed in
any order. Everything after -- is an argument, even if it starts with a dash.

With an app (-A, or [worker] app in the INI file), the task is sent with the options from its definition, such as its
queue. Without an app, it is sent by name and the name is not checked: if the worker does not know it, the task fails
with NotRegistered."""

EPILOG = """\
exit codes:
   0  the task was sent (with --wait: and succeeded)
   1  the task failed (with --wait)
  64  usage error
  69  broker or results store unavailable, or no result within the timeout
  78  invalid settings

examples:
  greenworker call shop.tasks.add 2 -2 --wait
  greenworker call shop.tasks.add 2 2 --kwargs '{"z": 1}' --queue sums
  greenworker call -A shop.tasks:app shop.tasks.mail '"ada@example.org"' --countdown 5m
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] TASK [ARG ...]"
    parser.add_argument(
        WORDS,
        metavar="TASK [ARG ...]",
        nargs="*",
        help="task name, such as shop.tasks.add, and its positional arguments, as JSON or text",
    )
    parser.add_argument(
        "-a", "--args", metavar="JSON", type=json_array, default=[], help="positional arguments as a JSON array"
    )
    parser.add_argument(
        "-k", "--kwargs", metavar="JSON", type=json_object, default={}, help="keyword arguments as a JSON object"
    )
    parser.add_argument(
        "--countdown", metavar="TIME", type=duration, help="delay the task by this long, such as 30s or 5m"
    )
    parser.add_argument("--eta", metavar="DATE", help="earliest start time, in ISO 8601 (UTC by default)")
    parser.add_argument(
        "--expires", metavar="TIME", type=duration, help="discard the task if it has not started within this time"
    )
    parser.add_argument("--queue", metavar="NAME", help="queue (default: the task's own, else [task] default_queue)")
    parser.add_argument(
        "--priority", metavar="N", type=int, help="priority from 0 to 255, if the queue supports priorities"
    )
    parser.add_argument("--task-id", metavar="ID", help="task id (default: generated)")
    parser.add_argument("--wait", action="store_true", help="wait for the task to finish and print its result")
    parser.add_argument(
        "--timeout",
        metavar="TIME",
        type=duration,
        default=WAIT_TIMEOUT,
        help=f"timeout for --wait (default: {units.format_duration(WAIT_TIMEOUT)})",
    )
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Send the task, and wait for its result if requested."""
    if not namespace.words:
        raise UsageError("expected a task name, such as shop.tasks.add; see --help")
    name, *texts = namespace.words
    if texts and namespace.args:
        raise UsageError(f"expected the task's arguments either in --args or after its name, got both: {texts[0]!r}")
    settings = settings_from(namespace)
    if settings.origin("worker", "queues").kind == "override":
        raise UsageError("-Q sets the queues that a worker consumes from; use --queue to choose where to send")
    warn_about_settings(COMMAND, settings)
    app = _app(namespace, settings, name)
    with app:
        if namespace.wait:
            _check_results(app, name)
        arguments = namespace.args or [json_or_text(text) for text in texts]
        with _long_wait_notice(app.settings):
            result = _send(app, name, arguments, namespace)
        if not namespace.wait:
            print(result.id)
            return EXIT_OK
        message = TaskMessage(id=result.id, task=name, args=arguments, kwargs=namespace.kwargs)
        return _print_result(app, result, message, namespace.timeout)


def _app(namespace: argparse.Namespace, settings: Settings, task: str) -> App:
    """Return the configured app. Fall back to sending by name if there is none or it does not know ``task``.

    If the app was given on the command line (-A), raise AppError or UsageError instead of falling back.
    """
    name = find_app_name(settings)
    explicit = settings.origin("worker", "app").kind == "override"
    app = App("greenworker")
    try:
        if name is not None:
            app = load_project(name)
            settings = with_app_config_file(settings, app, namespace)
    except AppError as exc:
        if explicit:
            raise
        warn(COMMAND, f"{exc}\nSending the task by name, without its own options.")
    app.use_settings(settings)
    if len(app.tasks) and app.tasks.find(task) is None:
        unknown = app.tasks.unknown(task)
        if explicit:
            raise UsageError(f"{unknown}\nOmit -A to send it by name.")
        warn(COMMAND, f"app {name!r}: {unknown}\nSending the task by name.")
    return app


def _check_results(app: App, name: str) -> None:
    """Check before sending that there will be a result to wait for.

    Raise UsageError if not. Errors from opening the results store propagate.
    """
    if app.settings.results.url in {None, NO_RESULTS}:
        raise UsageError("--wait: no results store is configured; set [results] url, or omit --wait")
    task = app.tasks.find(name)
    if task is not None and task.ignore_result:
        raise UsageError(f"--wait: task {name} stores no result because ignore_result is set; omit --wait")
    _ = app.results


@contextlib.contextmanager
def _long_wait_notice(settings: Settings) -> Iterator[None]:
    """On a terminal, print what the command is waiting for if the block takes longer than NOTICE_DELAY."""
    timeout = units.format_duration(settings.broker.publish_timeout)
    text = f"greenworker call: waiting up to {timeout} for the broker {mask(settings.broker.url)}"
    timer = threading.Timer(NOTICE_DELAY, print, [text], {"file": sys.stderr})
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


def _wait(result: AsyncResult, timeout: float) -> Any:
    """Return the result or exception. If the task replaces itself with a workflow, print its progress meanwhile."""
    deadline, shown = time.monotonic() + timeout, ""
    while deadline - time.monotonic() > PROGRESS_INTERVAL:
        try:
            return result.get(timeout=PROGRESS_INTERVAL, propagate=False)
        except ResultTimeoutError:
            tree = None
            with contextlib.suppress(ResultsError):  # the next wait reports it
                tree = WorkflowReader(result.app).outlined(result.id)
        except ResultsAwayError:
            break  # the last wait outlasts a restart of the store
        if tree is not None and progress(tree) != shown:
            shown = progress(tree)
            print(f"greenworker call: {one_line(shown)}", file=sys.stderr, flush=True)
    return result.get(timeout=max(0.0, deadline - time.monotonic()), propagate=False)


def _print_result(app: App, result: AsyncResult, message: TaskMessage, timeout: float) -> int:
    settings = app.settings
    try:
        value = _wait(result, timeout)
    except ResultTimeoutError:
        print(
            f"greenworker call: task {result.id} was sent, but there is no result after "
            f"{units.format_duration(timeout)}. Check that a worker is consuming its queue on "
            f"{mask(settings.broker.url)} and uses the same results store, {mask(settings.results.url)}.",
            file=sys.stderr,
        )
        return EXIT_UNAVAILABLE
    if result.successful():
        print(_format_result(value))
        return EXIT_OK
    # Without the task's function, all positional arguments would be masked, although the user has just typed them.
    is_known = app.tasks.find(message.task) is not None
    call = MaskedCall(app, message, None if is_known else ())
    failure = call.error(_format_failure(value))
    print(one_line(f"greenworker call: {message.task} [{result.id}] {result.state}: {failure}"), file=sys.stderr)
    if result.traceback and result.traceback != str(value):  # they are equal for an unregistered task
        print(escape_control_chars(call.error(result.traceback.rstrip())), file=sys.stderr)
    return EXIT_TASK_FAILED


def _format_failure(value: Any) -> str:
    return f"{type(value).__name__}: {value}" if isinstance(value, BaseException) else repr(value)


def _format_result(value: Any) -> str:
    try:
        return json.dumps(value, ensure_ascii=False)
    except (TypeError, ValueError):
        return repr(value)
