"""Where the command starts: find the pool's name, patch the standard library for it, and only then import the rest.

Nothing that touches sockets, threads or the app may be imported before ``patch`` is called.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import sys
from typing import TYPE_CHECKING

from greenworker.cli.order import command_first
from greenworker.service.early_signals import note_early_signals

if TYPE_CHECKING:
    from greenworker.green.patching import Audit

# New objects between two small garbage collections, of which Python begins one after 700 or 2,000. A single batch of
# messages makes more than that, and they all live until their tasks have run: collecting so often took a sixth of a
# worker's CPU time. The app may set a threshold of its own.
GC_THRESHOLD = 10_000


def main() -> int:
    """Run the command line; returns the exit code."""
    _replace_closed_streams()
    audit = None
    arguments = command_first(sys.argv[1:])
    if arguments[:1] == ["worker"]:
        # Until the worker's own handlers are installed, an interrupt ends the process as TERM does. A KeyboardInterrupt
        # in the middle of patching has been seen to leave the process hanging at its exit.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        note_early_signals()
        gc.set_threshold(GC_THRESHOLD)
        from greenworker.settings.early import find_pool, has_place, wants_supervisor

        if has_place(os.environ) or not wants_supervisor(arguments[1:], os.environ):
            audit = _patch(find_pool(arguments[1:], os.environ))
    try:
        from greenworker.cli.main import run

        return run(arguments, audit)
    except KeyboardInterrupt:  # may come during the imports, which take most of a short command's time
        from greenworker.errors import EXIT_INTERRUPTED

        return EXIT_INTERRUPTED


def _patch(pool: str) -> Audit:
    from greenworker.green.patching import patch, reading_packages_once

    audit = patch(pool)
    with reading_packages_once():
        importlib.import_module("greenworker.cli.run_worker")  # and kombu, which looks for plugins
    # What is imported now stays. Without this, the collection after the app's import would look at all of it, too,
    # which took 20 ms.
    gc.freeze()
    return audit


def _replace_closed_streams() -> None:
    """Open /dev/null for each standard stream that the caller has closed.

    Otherwise the next files that are opened would get their descriptors, and what is printed would end up in them.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_RDWR), mode))


if __name__ == "__main__":
    sys.exit(main())
