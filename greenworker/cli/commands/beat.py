"""``greenworker beat``: sends or lists periodic tasks. It does not run them."""

from __future__ import annotations

import argparse
import logging
import signal
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, tzinfo

from greenworker.app.app import App
from greenworker.app.periodic import PeriodicTask, ProjectScheduler
from greenworker.base.clock import SystemClock
from greenworker.broker.beat import Progress
from greenworker.cli.celery_flags import add_celery_beat_flags, ignored_flags
from greenworker.cli.celery_variables import APPLY_VARIABLE
from greenworker.cli.detach import (
    detached_output,
    finish_detaching,
    report_loaded,
    should_detach,
    spawn_detached,
)
from greenworker.cli.output import one_line, warn, warn_about_settings
from greenworker.cli.process import Invocation, node_path, pid_file, prepare, set_up_logging
from greenworker.cli.program_name import load_as_celery
from greenworker.cli.project import app_name, load_project, log_own_info, needs_celery_variables, with_app_config_file
from greenworker.cli.values import format_time
from greenworker.errors import EXIT_OK, BrokerError, StateFolderError
from greenworker.green.backends import get_backend
from greenworker.schedules import PolledSchedule, time_zone
from greenworker.service.early_signals import DEFERRED_SIGNALS
from greenworker.settings.command_line import (
    BROKER_SETTINGS,
    add_arguments,
    refuse_extra_without_project,
    settings_from,
)
from greenworker.settings.model import Settings
from greenworker.settings.state import for_current_user
from greenworker.worker.beat.scheduler import Scheduler, beat_store, leases
from greenworker.worker.beat.timetable import periodic_tasks
from greenworker.worker.process.restart import RESTART_REFUSED, Preflight
from greenworker.worker.process.signals import HangupAction

logger = logging.getLogger(__name__)

COMMAND = "beat"
SUMMARY = "Send periodic tasks on schedule, or list them."
_BEAT_SETTINGS = ("beat.timezone", "beat.lease_timeout", "beat.scheduler", "beat.schedule_file", "beat.max_interval")
SHOWN = ("worker.app", *BROKER_SETTINGS, *_BEAT_SETTINGS, "log.level", "log.format")
_HEADINGS = ("NAME", "TASK", "SCHEDULE", "LAST", "NEXT")
_EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT)

DESCRIPTION = """\
Send an app's periodic tasks when they are due, for workers to run. The schedule comes from the [beat NAME] sections of
the INI file and from the app's code. Workers started with -B do the same alongside their tasks. Only one of these nodes
sends at a time, and another takes over if it disappears. On SQS and kombu's other transports, run only one."""

EPILOG = """\
signals:
  TERM, INT  exit
  HUP        restart with new code and settings, or keep running if they fail
             to load. On a terminal: exit

exit codes: 0 stopped by TERM or INT; 64 usage error; 69 broker unavailable; 78 invalid settings

examples:
  greenworker beat -A shop.tasks:app -C shop.ini
  greenworker beat -A shop.tasks:app -C shop.ini --list
  greenworker beat -A proj                   (a Celery project, with its beat_schedule)
  greenworker beat -A proj -S django         (with django-celery-beat)
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--list", action="store_true", help="list the periodic tasks with their schedules and last and next run times"
    )
    add_arguments(parser, shown=SHOWN)
    add_celery_beat_flags(parser)
    parser.set_defaults(extra=None)


def run(namespace: argparse.Namespace) -> int:
    """Send periodic tasks until a signal arrives, or list them."""
    refuse_extra_without_project(namespace)
    if should_detach(namespace):
        return spawn_detached()
    invocation = Invocation.current()
    settings = settings_from(namespace)
    warn_about_settings(COMMAND, settings)
    for flag, reason in ignored_flags(namespace).items():
        warn(COMMAND, f"{flag} has no effect here: {reason}")
    prepare(namespace)
    name = app_name(settings)  # manage.py may be in --workdir
    if namespace.uid is not None:
        settings = for_current_user(settings)
    node = f"celerybeat@{socket.gethostname()}"  # for the placeholders in paths
    if invocation.is_preflight or namespace.list:
        with _load(name, settings, namespace) as app:
            return EXIT_OK if invocation.is_preflight else _list(app)
    log = _for_beat(settings).log
    with detached_output(invocation, log.file, node):
        # Before the import, as in a worker, so that the project's handlers stay. Nothing is patched here.
        set_up_logging(log, get_backend("threads"), node)
        app = _load(name, settings, namespace)
        if needs_celery_variables(app, COMMAND):
            invocation.reexec({APPLY_VARIABLE: "yes"})
            return EXIT_OK
        final_log = _for_beat(with_app_config_file(settings, app, namespace)).log
        if final_log != log:
            set_up_logging(final_log, get_backend("threads"), node)
        log_own_info(app)
        with app, pid_file(namespace.pidfile and node_path(namespace.pidfile, node)):
            report_loaded(invocation, log.file)
            restart = _serve(app, invocation)
    if restart:
        invocation.reexec({})
    return EXIT_OK


def _load(name: str, settings: Settings, namespace: argparse.Namespace) -> App:
    app = load_as_celery(settings, lambda: load_project(name, namespace.extra))
    app.use_settings(_for_beat(with_app_config_file(settings, app, namespace)))
    return app


def _for_beat(settings: Settings) -> Settings:
    """Return ``settings`` without the worker's log file. Only a flag names one for beat."""
    is_flag = settings.origin("log", "file").kind == "override"
    return settings if is_flag else replace(settings, log=replace(settings.log, file=None))


def _serve(app: App, invocation: Invocation) -> bool:
    """Send tasks until a signal arrives. Return whether to restart."""
    hangup = HangupAction.detect()
    handled = {*_EXIT_SIGNALS, *DEFERRED_SIGNALS} - ({signal.SIGHUP} if hangup is HangupAction.IGNORED else set())
    signal.pthread_sigmask(signal.SIG_BLOCK, handled)  # before starting threads, which inherit the mask
    app.begin_beat()
    scheduler = Scheduler(app, beat_store(app, create=True), SystemClock())
    scheduler.start()
    finish_detaching(invocation)
    preflight = Preflight(invocation.spawn_preflight)
    restart = False
    while not restart:
        signum = signal.Signals(signal.sigwait(handled))
        if signum in _EXIT_SIGNALS or (signum is signal.SIGHUP and hangup is HangupAction.SHUTS_DOWN):
            logger.info("Beat: stopping on %s", signum.name)
            break
        if signum is signal.SIGHUP:
            error = preflight.run()
            restart = error is None
            if restart:
                logger.warning("Beat: restarting")
            else:
                logger.error(RESTART_REFUSED, error)
        else:
            logger.info("Beat: ignoring %s", signum.name)
    scheduler.stop()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _EXIT_SIGNALS)
    return restart


def _list(app: App) -> int:
    now = datetime.now(UTC)
    tasks, problems = periodic_tasks(app, now)
    for problem in problems:
        warn(COMMAND, problem)
    if tasks:
        print(_table([_HEADINGS, *_rows(app, tasks, _progress(app, tasks), now)]))
    else:
        print(f"{app.name} has no periodic tasks: define them in [beat NAME] sections of the INI file, or in code")
    return EXIT_OK


def _progress(app: App, tasks: Sequence[PeriodicTask]) -> Mapping[str, Progress] | None:
    """Return each periodic task's progress by name. If the broker is unavailable, warn and return None."""
    store = leases(app, beat_store(app), tasks)
    try:
        return store.progress()
    except (BrokerError, StateFolderError) as exc:
        warn(COMMAND, f"cannot read the last run times: {exc}")
        return None
    finally:
        store.close()


def _rows(
    app: App, tasks: Sequence[PeriodicTask], progress: Mapping[str, Progress] | None, now: datetime
) -> list[tuple[str, ...]]:
    zone = time_zone(app.settings.beat.timezone)

    def shown(when: datetime | None) -> str:
        return "never" if when is None else format_time(when.timestamp(), zone)

    rows: list[tuple[str, ...]] = []
    for task in tasks:
        state = None if progress is None else progress.get(task.name)
        sent = datetime.fromtimestamp(state.sent, UTC) if state is not None and state.sent else None
        next_at = _next(task, state, now, zone)
        is_unknown = next_at is None and isinstance(task.schedule, PolledSchedule)
        times = "?" if progress is None else shown(sent), "?" if is_unknown else shown(next_at)
        known = ("?", "?") if isinstance(task, ProjectScheduler) else times
        rows.append((task.name, task.call.task, task.schedule.words, *known))
    return rows


def _next(task: PeriodicTask, state: Progress | None, now: datetime, zone: tzinfo) -> datetime | None:
    """Return when the task is next due. Some Celery schedules count from the last run instead of the epoch."""
    if state is not None and state.schedule.startswith(str(task.schedule)):
        found = task.schedule.after(datetime.fromtimestamp(state.done, UTC), zone)
        if found is None or found > now:
            return found
    return task.schedule.after(now, zone)


def _table(rows: Sequence[Sequence[str]]) -> str:
    rows = [list(map(one_line, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)
