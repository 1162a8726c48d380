"""``greenworker worker``: runs a single worker, or a supervisor with several.

Neither is imported until it is known which one this process will be.
"""

from __future__ import annotations

import argparse

from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.detach import should_detach, spawn_detached
from greenworker.settings.command_line import add_arguments, refuse_extra_without_project

SUMMARY = "Run a worker that consumes tasks and runs them on green threads."
DESCRIPTION = """\
Run a worker in the foreground. It consumes tasks from the broker and runs them on green threads. If [broker] url is not
set, it uses an embedded broker, a file in [worker] state_directory. It prints "NAME ready" once it accepts tasks."""

EPILOG = """\
examples:
  greenworker worker -A shop.tasks:app -C shop.ini
  greenworker worker -A shop.tasks:app -b amqp://rabbit.example -Q orders,mail -c 2000
  greenworker worker -A shop.tasks:app --processes auto    use all cores
  greenworker worker -C shop.ini --only export             run one [worker NAME]
  greenworker worker -A mysite.settings                    run Django's tasks

signals:
  TERM  warm shutdown: stop consuming, and wait for running tasks. Those that
        exceed [worker] shutdown_timeout are interrupted
  INT   warm shutdown; a second INT makes it cold
  QUIT  cold shutdown: requeue running tasks immediately
  TSTP  quiet: stop consuming, but keep running the current tasks
  CONT  resume consuming
  HUP   finish the running tasks and restart with new code and settings, or
        keep running if they fail to load. On a terminal: warm shutdown
  USR1  log the stack trace of each running task

exit codes:
   0  stopped after all tasks finished
  64  usage error
  69  broker or results store unavailable
  70  error in the worker or app
  75  stopped, and running tasks were requeued
  78  invalid settings
"""

SHORT_HELP = f"""\
usage: greenworker worker [-A APP] [-C FILE] [OPTIONS]

{SUMMARY}

to start a Celery project, go by the pool that it uses:
  greenworker worker -A proj
      prefork: keep your flags. Tasks run in child processes, and
      greenworker doctor says which of them would gain from green threads.
  greenworker worker -A proj -P gevent -c 500
      gevent or eventlet: keep your flags.
  greenworker worker -A proj -P threads -c 20
      threads: keep your flags. -P gevent --thread-safe can run more at once.

common options:
  -A, --app MODULE[:NAME]   the app; Django's tasks need none beside manage.py
  -C, --config FILE         an INI file with settings, which flags override
  -b, --broker URL          Redis, RabbitMQ or PostgreSQL, instead of SQLite
  --result-backend URL      where results are stored
  -Q, --queues NAMES        the queues to consume, separated by commas
  -I, --include MODULES     more modules that define tasks
  -c, --concurrency N       how many tasks run at once
  --processes N|auto        how many worker processes run
  -P, --pool NAME           gevent, eventlet, threads or solo
  --isolation MODE          where tasks run: green or process
  --time-limit TIME         stop a task that runs for longer, such as 30s or 5m
  --soft-time-limit TIME    raise SoftTimeLimitExceeded in it instead
  -B, --beat                also send the periodic tasks
  --reload                  restart when the code or the INI file changes
  --http-listen HOST:PORT   serve the dashboard, metrics and health checks
  -n, --hostname NAME       the name of this node
  -l, --loglevel LEVEL      debug, info, warning or error
  -f, --logfile FILE        log to this file instead of standard error
  --workdir DIR             change to this directory
  --help-all                show all options, with their defaults

{EPILOG}"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the flags of all settings, and Celery's."""
    parser.add_argument("--help-all", action="help", help="show all options; --help shows only the common ones")
    add_arguments(parser)
    add_celery_flags(parser)
    parser.set_defaults(extra=None)


def run(namespace: argparse.Namespace) -> int:
    """Run until a signal stops the process. A process that was not monkey-patched is a supervisor."""
    refuse_extra_without_project(namespace)
    if should_detach(namespace):
        return spawn_detached()
    if namespace.patch_findings is None:
        from greenworker.cli import run_supervisor

        return run_supervisor.run(namespace)
    from greenworker.cli import run_worker

    return run_worker.run(namespace)
