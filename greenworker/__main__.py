"""The entry point: determine the pool, monkey-patch the standard library for it, and only then import the rest.

Nothing that touches sockets, threads or the app may be imported before ``patch`` is called.
"""

from __future__ import annotations

import gc
import importlib
import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from greenworker.base.gc_threshold import raise_gc_threshold
from greenworker.base.platforms import IS_LINUX
from greenworker.cli.bytecode import leave_no_files_of_root
from greenworker.cli.order import INSTALLER, command_first
from greenworker.errors import EXIT_INTERRUPTED, SettingsError, UsageError, VersionError
from greenworker.integrations.apm import postpone_agents, start_agents

if TYPE_CHECKING:
    from greenworker.green.patching import PatchFinding


def main() -> int:
    """Run the command line and return the exit code."""
    if IS_LINUX:
        leave_no_files_of_root()
    _replace_closed_streams()
    arguments = command_first(sys.argv[1:])
    try:
        try:
            findings = _prepare(arguments)
            arguments = _with_celery_variables(arguments)
        except (SettingsError, UsageError, VersionError) as exc:
            sys.stderr.write(f"greenworker {arguments[0]}: {exc}\n")
            return exc.exit_code
        from greenworker.cli.main import run

        return run(arguments, findings)
    except KeyboardInterrupt:  # may arrive during the imports, which dominate a short command's run time
        return EXIT_INTERRUPTED


def _prepare(arguments: Sequence[str]) -> tuple[PatchFinding, ...] | None:
    """Set the process up for its command. Return the findings of monkey-patching, or None if nothing is patched."""
    if IS_LINUX and arguments[:1] == ["worker"]:  # elsewhere, ``run`` refuses it
        return _prepare_worker(arguments[1:])
    if arguments[:1] != [INSTALLER]:
        _enter_environment(arguments[1:])
    return None


def _enter_environment(arguments: Sequence[str]) -> None:
    from greenworker.cli.environment import enter_environment  # imported lazily: a worker blocks its signals first

    enter_environment(arguments)


def _with_celery_variables(arguments: Sequence[str]) -> list[str]:
    from greenworker.cli.celery_variables import with_celery_variables  # imported lazily, as above

    return with_celery_variables(arguments, os.environ)


def _prepare_worker(arguments: Sequence[str]) -> tuple[PatchFinding, ...] | None:
    from greenworker.service.early_signals import block_signals, record_early_signals  # only Linux has their signals

    # Until the worker installs its own handlers, SIGINT kills the process as SIGTERM does. A KeyboardInterrupt in the
    # middle of patching has been seen to make the process hang on exit.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    block_signals()  # each of the next two steps may replace this process
    _enter_environment(arguments)
    agents = postpone_agents(arguments)
    record_early_signals()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # or what tasks print would reach a pipe only at exit
    raise_gc_threshold()
    from greenworker.settings.early import is_supervised, wants_supervisor

    if is_supervised(os.environ) or not wants_supervisor(arguments, os.environ):
        return _patch(_with_celery_variables(["worker", *arguments])[1:], agents)
    return None


def _patch(arguments: Sequence[str], agents: Sequence[str]) -> tuple[PatchFinding, ...]:
    from greenworker.cli.pool_choice import choose_pool
    from greenworker.green.patching import cached_entry_points, patch
    from greenworker.settings.early import find_disabled_integrations

    pool = choose_pool(arguments, os.environ)
    findings = patch(pool)
    from greenworker.integrations.registry import registry  # must not be imported before patching

    registry.disable(find_disabled_integrations(arguments, os.environ))
    registry.adapt_libraries(pool)
    start_agents(agents)
    with cached_entry_points():
        importlib.import_module("greenworker.cli.run_worker")  # also imports kombu, which looks for plugins
    # Everything imported so far is permanent. Freezing it saves 20 ms in the collection that follows the app's import.
    gc.freeze()
    return findings


def _replace_closed_streams() -> None:
    """Open /dev/null for each standard stream that the parent process closed.

    Otherwise the next files to be opened would reuse those descriptors, and printed output would end up in them.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_RDWR), mode))


if __name__ == "__main__":
    sys.exit(main())
