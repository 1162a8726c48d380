"""``greenworker worker``: its arguments. One process works by itself (worker), several have a supervisor.

Imports neither of the two before it is known which one this process will be.
"""

from __future__ import annotations

import argparse

from greenworker.cli.celery_flags import add_celery_flags
from greenworker.settings import add_arguments

SUMMARY = "Run a worker: take tasks off the broker and run them in green threads."
_DESCRIPTION = """\
Run one worker in the foreground: take tasks off the broker and run them in green threads. With no [broker] url it makes
a broker of its own, a file in [worker] state_directory. It is ready for tasks when it prints "NAME ready"."""

EPILOG = """\
examples:
  greenworker worker -A shop.tasks:app -C shop.ini
  greenworker worker -A shop.tasks:app -b amqp://rabbit.example -Q orders,mail -c 2000
  greenworker worker -A shop.tasks:app --processes auto    on all cores

signals:
  TERM  warm shutdown: take no new work, wait [worker] shutdown_timeout for
        running tasks, put back the rest
  INT   once: warm; twice: cold
  QUIT  cold shutdown: put running tasks back now
  TSTP  quiet: take no new work, go on with running tasks
  CONT  take work again
  HUP   start again with new code and settings, after the running tasks; if
        these are wrong, go on as before. On a terminal: warm shutdown
  USR1  log where each running task is

exit codes:
   0  stopped, every task done
  64  wrong command line
  69  broker or results store unusable
  70  fault in the worker or app
  75  stopped, running tasks were put back
  78  wrong settings
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the worker's arguments: every setting."""
    parser.description = _DESCRIPTION
    parser.epilog = EPILOG
    add_arguments(parser)
    add_celery_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Work until a signal ends it; returns the exit code. A process that was not patched is a supervisor."""
    if namespace.audit is None:
        from greenworker.cli import run_supervisor as supervisor

        return supervisor.run(namespace)
    from greenworker.cli import run_worker as worker

    return worker.run(namespace)
