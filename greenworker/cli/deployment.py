"""Shared code of ``greenworker queues``, ``task`` and ``doctor``, which look at a whole deployment."""

from __future__ import annotations

import argparse
import threading
from collections.abc import Callable
from concurrent.futures import Future

from greenworker.app.app import App
from greenworker.app.remote.broadcast import NO_BROADCASTS
from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.survey import Survey, count_other_queues, find_other_queues, survey
from greenworker.base import units
from greenworker.cli.project import SHOWN
from greenworker.cli.values import duration
from greenworker.control.diagnosis.model import Queue, listing
from greenworker.control.diagnosis.queues import check_other_queues
from greenworker.control.diagnosis.wire import read
from greenworker.errors import ResultsError
from greenworker.settings.command_line import add_arguments
from greenworker.settings.secrets import mask
from greenworker.settings.urls import NO_RESULTS, is_rpc

BACKEND_TIMEOUT = 2.0  # seconds


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that the three commands share."""
    parser.add_argument(
        "-t",
        "--timeout",
        metavar="TIME",
        type=duration,
        default=DEFAULT_TIMEOUT,
        help=f"how long to wait for the workers' replies (default: {units.format_duration(DEFAULT_TIMEOUT)})",
    )
    parser.add_argument("-j", "--json", action="store_true", help="print one JSON object")
    add_arguments(parser, shown=(*SHOWN, "worker.queues"))


def take_survey(app: App, namespace: argparse.Namespace) -> Survey:
    """Survey the deployment, including the queues in ``[worker] queues`` (-Q)."""
    settings = app.settings
    named = () if settings.origin("worker", "queues").is_default else settings.worker.queues
    return survey(app, named, timeout=namespace.timeout)


def other_queues(app: App, found: Survey) -> str:
    """Return a sentence on the queues with tasks that the survey has left out, if the broker shows any."""
    queues = [read(Queue, each) for each in count_other_queues(app, find_other_queues(app, found))]
    return next((finding.text for finding in check_other_queues(queues)), "")


def describe_scope(found: Survey) -> str:
    return f"Looked at {listing(queue.name for queue in found.queues)}; name other queues with -Q"


def no_workers(app: App, found: Survey, timeout: float) -> str:
    """Explain why the survey has no nodes."""
    broker = mask(app.settings.broker.url)
    if not found.broker.has_broadcasts:
        return f"The workers cannot be asked, because {NO_BROADCASTS}"
    if found.broker.alarms:
        return f"The workers cannot be asked, because {broker} is short of {' and '.join(found.broker.alarms)}"
    return f"No worker replied on {broker} within {units.format_duration(timeout)}"


def has_backend(app: App) -> bool:
    """Return whether results are stored where a command can read them. With rpc://, only the sender gets them."""
    url = app.settings.results.url
    return url not in {None, NO_RESULTS} and not is_rpc(url)


def call_backend[Value](call: Callable[[], Value], timeout: float) -> Value:
    """Return the result of ``call``, or raise ResultsError, after ``timeout`` or BACKEND_TIMEOUT seconds at most.

    It runs in a thread, because Celery's backends may retry for minutes.
    """
    future: Future[Value] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as exc:  # backends let their drivers' exceptions through
            future.set_exception(ResultsError(str(exc).partition("\n")[0] or repr(exc)))

    threading.Thread(target=run, name="backend", daemon=True).start()
    timeout = max(timeout, BACKEND_TIMEOUT)
    try:
        return future.result(timeout)
    except TimeoutError:
        raise ResultsError(f"no answer within {units.format_duration(timeout)}") from None
