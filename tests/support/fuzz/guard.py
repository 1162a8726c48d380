"""Runs a fuzz target and checks that its input executes nothing: no program, and no class named in a pickle."""

from __future__ import annotations

import sys

from tests.support.fuzz.targets import Target

# Python's audit events (docs.python.org/3/library/audit_events.html)
_RUNS_SOMETHING = frozenset(
    {"os.exec", "os.fork", "os.posix_spawn", "os.system", "pickle.find_class", "socket.connect", "subprocess.Popen"}
)
_seen: list[str] = []  # written by the audit hook while a target runs
_running = False


def run_guarded(target: Target, data: bytes) -> None:
    """Run the target and propagate its exceptions. Raise AssertionError if the input made it execute something."""
    global _running
    _seen.clear()
    _running = True
    try:
        target.run(data)
    finally:
        _running = False
    assert not _seen, f"the input had this run: {_seen}"


def _watch(event: str, arguments: object) -> None:
    if _running and event in _RUNS_SOMETHING:
        _seen.append(event)  # because the target may swallow the exception
        raise RuntimeError(f"{event} {arguments!r}")


sys.addaudithook(_watch)
