"""Checks that the tasks which a project's own processes send reach its service. ``service install`` ends with this.

The senders' environment is unknown. They are assumed to have the variables of the service's environment file.
"""

from __future__ import annotations

import json
import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from greenworker.base.records import record
from greenworker.cli.users import find_group
from greenworker.control.diagnosis.model import OK, PROBLEM, WARNING, Finding, listing
from greenworker.errors import GreenworkerError
from greenworker.settings.environment_file import without_variables
from greenworker.settings.ini import CONFIG_VARIABLE, SERVICE_DIRECTORY
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask
from greenworker.settings.urls import is_embedded

CHECK = "senders"  # this and the next one are headings of findings
DOTENV_CHECK = "variables"
DOTENV = ".env"
PROBE = "greenworker.cli.sender_probe"
MARKER = "The senders have: "  # the project may print too
PROBE_TIMEOUT = 120.0  # seconds to import the project


@record
class SenderView:
    """What a project has when it is loaded without its service's settings."""

    broker: list[str]
    has_no_broker: bool  # neither its own nor a service's, so it falls back on its user's embedded one
    waiting: int  # the messages on that fallback, of all this user's projects
    default_queue: str | None  # None if no task goes there
    project_file: str | None  # the file that creates the App; None for Celery, whose senders never run our code
    config_file: str | None  # the INI file that its code names
    config_sections: list[str]
    config_keys: list[str]  # as SECTION.KEY
    reads_dotenv: bool
    has_django_tasks: bool
    nodes: list[str]  # those that have answered on its broker, if they were asked


def probe_arguments(app: str | None, directory: str, environment_file: str | None, module: str = PROBE) -> list[str]:
    """Return the arguments with which Python runs ``sender_probe``, or another ``module`` that takes its flags."""
    arguments = ["-P", "-m", module, "-A", app or "", "--workdir", directory]
    return [*arguments, "--worker-environment-file", environment_file] if environment_file else arguments


def sender_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a command's variables without those that lead to the service's settings."""
    return {name: value for name, value in without_variables(environ).items() if name != CONFIG_VARIABLE}


def read_view(done: subprocess.CompletedProcess[str]) -> SenderView:
    """Return what the probe has printed, or raise GreenworkerError with its error."""
    _, marker, rest = done.stdout.rpartition(MARKER)
    if not marker:
        raise GreenworkerError(done.stderr.strip()[-2_000:] or f"exit code {done.returncode}")
    return SenderView(**json.loads(rest.partition("\n")[0]))


def check_senders(
    settings: Settings, nodes: Mapping[str, Sequence[str]], environ: Mapping[str, str], timeout: float
) -> Iterator[Finding]:
    """Yield the findings if ``settings`` are an installed service's.

    ``nodes`` has the queues of the workers on its broker. ``environ`` is from before the project's import.
    """
    folder = Path(os.path.realpath(SERVICE_DIRECTORY))
    name = next((Path(file).stem for file in settings.files if Path(file).parent == folder), None)
    if name is None or settings.worker.directory is None:
        return
    try:
        view = _probe(settings, environ)
        is_reached = tuple(view.broker) == settings.broker.url
        if nodes and not is_reached and not is_embedded(view.broker):  # one server may have two names or logins
            is_reached = not nodes.keys().isdisjoint(_probe(settings, environ, "--ping", str(timeout)).nodes)
    except GreenworkerError as exc:
        text = f"Without the service's settings, the project does not load, so its senders cannot be checked: {exc}"
        yield Finding(WARNING, CHECK, text, "make sure that your web process can send a task")
        return
    yield _check_queue(name, settings, view, nodes) if is_reached else _other_broker(name, settings, view)
    if view.project_file is not None:
        yield from _check_group(settings)
    dotenv = Path(settings.worker.directory, DOTENV)
    is_named = os.path.realpath(settings.worker.environment_file or "") == os.path.realpath(dotenv)
    if dotenv.is_file() and not (view.reads_dotenv or is_named):
        fix = f"if the tasks need its variables, run: greenworker service install {name} --environment-file {DOTENV}"
        yield Finding(WARNING, DOTENV_CHECK, f"Neither the service nor the project's import reads {dotenv}", fix)


def without_trial(finding: Finding) -> Finding:
    """Add to an "ok" of ``check_senders`` what it leaves open, if no test task follows."""
    if (finding.check, finding.level) != (CHECK, OK):
        return finding
    unchecked = "Key prefixes, signatures and serializers were not checked: greenworker service install does that"
    return replace(finding, text=f"{finding.text}. {unchecked}")


def _check_group(settings: Settings) -> Iterator[Finding]:
    """The senders in ``file_group`` load the service's settings, and so its environment file."""
    group, file = settings.broker.file_group, settings.worker.environment_file
    if not (group and file and is_embedded(settings.broker.url)):
        return
    status = Path(file).stat()
    is_for_group = status.st_mode & stat.S_IRGRP and status.st_gid == find_group(group, "[broker] file_group").gr_gid
    if not (is_for_group or status.st_mode & stat.S_IROTH):
        text = f"The senders in the group {group} cannot read {file}, which the service's settings name"
        quoted = shlex.quote(file)
        yield Finding(PROBLEM, CHECK, text, f"run: chgrp {shlex.quote(group)} {quoted} && chmod g+r {quoted}")


def _probe(settings: Settings, environ: Mapping[str, str], *more: str) -> SenderView:
    worker = settings.worker
    command = [sys.executable, *probe_arguments(worker.app, str(worker.directory), worker.environment_file), *more]
    try:
        done = subprocess.run(
            command,
            env=sender_environment(environ),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PROBE_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise GreenworkerError(str(exc)) from exc
    return read_view(done)


def _other_broker(name: str, settings: Settings, view: SenderView) -> Finding:
    text = (
        f"The project sends its tasks to {mask(tuple(view.broker))}, but the service reads {mask(settings.broker.url)}"
    )
    install = f"greenworker service install {name}"
    if view.has_no_broker:
        text += f", unless its senders set {CONFIG_VARIABLE}"
        return Finding(WARNING, CHECK, text, f"let them find the service by running: {install}")
    if view.config_file is not None and settings.worker.base_config is None:
        fix = (
            "let the service read the project's INI file too. Once the service's present queues are empty, run: "
            f"{install} --worker-base-config {view.config_file}"
        )
    else:
        variables = settings.worker.environment_file or "the service's environment file"
        fix = (
            "give both the same broker, in the project's settings or with -b. If a variable gives your senders the "
            f"service's broker, put that variable into {variables} too"
        )
        if is_embedded(view.broker) and is_embedded(settings.broker.url):
            fix = f"let the service share the project's broker: {install} -b {shlex.quote(view.broker[0])}"
    return Finding(PROBLEM, CHECK, text, fix)


def _check_queue(name: str, settings: Settings, view: SenderView, nodes: Mapping[str, Sequence[str]]) -> Finding:
    queue, own = view.default_queue, settings.worker.consumed_queues
    reached = "The project and the service name the same broker"
    if queue is None:
        return Finding(OK, CHECK, reached)
    if queue in own:
        return Finding(OK, CHECK, f"{reached}, and the service consumes their default queue, {queue}")
    if others := [node for node, queues in nodes.items() if queue in queues]:
        return Finding(OK, CHECK, f"{reached}. Their default queue, {queue}, is left to {listing(others)}")
    text = f"The project's default queue is {queue}, which no worker consumes. The service has {listing(own)}"
    fix = f"start a worker for it, or run: greenworker service install {name} -Q {','.join([queue, *own])}"
    if settings.by_worker:
        fix = f"start a worker for it, or add {queue} to the queues of a section [worker NAME]"
    return Finding(PROBLEM, CHECK, text, fix)
