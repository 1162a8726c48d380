"""Starts APM agents in an order that suits green threads.

``opentelemetry-instrument`` and ``newrelic-admin`` put a ``sitecustomize`` module on PYTHONPATH, which imports ssl,
kombu or redis and starts threads before the worker can patch. That cannot be undone, so the worker replaces its process
with one that runs the same module after patching. ``ddtrace-run`` unloads what it has imported, and needs no such help.

This runs before patching, so it imports nothing that touches sockets or threads.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence

# Suffixes of the folders that contain these sitecustomize modules
AGENT_FOLDERS = {
    "opentelemetry": "/opentelemetry/instrumentation/auto_instrumentation",
    "newrelic": "/newrelic/bootstrap",
}
POSTPONED_VARIABLE = "_GREENWORKER_AGENTS"  # the folders that were taken off PYTHONPATH for the exec
OTEL_PATCH_VARIABLE = "OTEL_PYTHON_AUTO_INSTRUMENTATION_EXPERIMENTAL_GEVENT_PATCH"
NEW_RELIC_TIMEOUT = 3.0  # seconds to wait for its connection; a child process has a task waiting when it starts


def postpone_agents(arguments: Sequence[str]) -> Sequence[str]:
    """Replace this process if an agent has already started in it. In the new one, return the agents' folders."""
    path = [folder for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]
    if postponed := os.environ.pop(POSTPONED_VARIABLE, ""):
        os.environ["PYTHONPATH"] = os.pathsep.join([postponed, *path])  # for subprocesses and restarts
        return postponed.split(os.pathsep)
    # New Relic takes its folder off sys.path, and older versions of OpenTelemetry take theirs off PYTHONPATH.
    agents = [folder for folder in dict.fromkeys([*path, *sys.path]) if _agent_in(folder)]
    if agents:
        from greenworker.settings.early import find_disabled_integrations  # lazy: signals are not recorded yet

        disabled = find_disabled_integrations(arguments, os.environ)
        agents = [folder for folder in agents if _agent_in(folder) not in disabled]
    if agents and not sys.flags.ignore_environment:
        others = os.pathsep.join(folder for folder in path if folder not in agents)
        environ = {**os.environ, "PYTHONPATH": others, POSTPONED_VARIABLE: os.pathsep.join(agents)}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environ)
    return ()


def _agent_in(folder: str) -> str:
    """Return the name of the integration whose agent starts from this folder, or an empty string."""
    return next((name for name, suffix in AGENT_FOLDERS.items() if folder.rstrip("/").endswith(suffix)), "")


def start_agents(folders: Sequence[str]) -> None:
    """Start the agents that ``postpone_agents`` returned, and prepare for ddtrace. Call after patching."""
    from greenworker.green.patching import call_when_imported
    from greenworker.integrations.registry import registry

    if "ddtrace.bootstrap.sitecustomize" not in sys.modules:  # ddtrace-run unloads before patching, also after a reload
        call_when_imported("ddtrace", lambda: registry.install("ddtrace"))
    for folder in folders:
        import runpy

        registry.admit(_agent_in(folder))
        os.environ.pop(OTEL_PATCH_VARIABLE, None)  # patching again would undo parts of ours, or mix in another pool
        try:
            runpy.run_path(f"{folder}/sitecustomize.py", run_name="sitecustomize")
        except Exception as exc:  # Python also continues if a sitecustomize module fails
            sys.stderr.write(f"greenworker worker: the agent in {folder} did not start: {exc!r}\n")


def keep_patched_modules() -> None:
    """Stop ``import ddtrace.auto`` in the app from replacing the patched ``threading`` and ``time`` with fresh ones."""
    os.environ.setdefault("DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE", "false")


def connect_new_relic() -> None:
    """If New Relic instruments Celery, connect each process before its first task, and flush it after its last.

    The agent does so by itself only in the prefork pool. It records no task until it has connected, and a connection
    does not survive a fork.
    """
    from greenworker.integrations.registry import registry

    if "newrelic.hooks.application_celery" not in sys.modules or not registry.admit("newrelic"):
        return
    from greenworker import signals

    agent = importlib.import_module("newrelic.agent")
    timeout = agent.global_settings().startup_timeout or NEW_RELIC_TIMEOUT
    signals.worker_process_init.connect(lambda **_: agent.register_application(timeout=timeout), weak=False)
    signals.worker_process_shutdown.connect(lambda **_: agent.shutdown_agent(), weak=False)
