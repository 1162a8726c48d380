"""Proves with a test task that what a project sends arrives at its service, and that the service accepts it.

Equal URLs do not prove that: a key prefix, a signature or a serializer may differ. So ``trial_sender`` sends a built-in
task to a temporary queue, and the service's workers look for it there (control/arrival). No other worker knows that
queue, and the project's own queues are not touched.

This runs as the service's user, at the end of the ``doctor`` that ``service install`` starts.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence

from greenworker.app.app import App
from greenworker.app.remote.survey import ask_some
from greenworker.app.services import driver_for
from greenworker.base.records import record
from greenworker.cli import senders
from greenworker.control.arrival import Arrival, look_for_task, trial_queue
from greenworker.control.diagnosis.model import OK, PROBLEM, UNKNOWN, Finding
from greenworker.errors import GreenworkerError
from greenworker.service.handover import is_temporary_name
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask

CHECK = "test task"  # the heading of its findings
SENDER = "greenworker.cli.installer.trial_sender"
ARRIVAL_TIMEOUT = 5.0  # seconds, like the next two. Celery's client does not wait until RabbitMQ has the task
REPLY_TIMEOUT = 10.0
POLL_INTERVAL = 0.5


@record
class SentTask:
    """How the project has sent the test task."""

    is_eager: bool  # it sends nothing at all
    key_prefix: str


def run_trial(
    app: App, earlier: Sequence[Finding], nodes: Sequence[str], invocation: str, environ: Mapping[str, str]
) -> Iterator[Finding]:
    """Send the test task and yield the findings, unless the ``earlier`` ones already say that it cannot arrive.

    ``nodes`` are greenworker's on this broker. The service's are those that systemd has started as ``invocation``.
    ``environ`` is from before the project's import.
    """
    if any(finding.check == senders.CHECK and finding.level != OK for finding in earlier):
        return
    settings = app.settings
    if not driver_for(settings).can_browse:
        yield _unproven("this kind of broker does not support it")
        return
    trial_id = str(uuid.uuid4())
    current = [node for node in nodes if not is_temporary_name(node)]  # the others have the settings before a reload
    with _start_sender(settings, trial_id, environ) as sender:
        killer = threading.Timer(senders.PROBE_TIMEOUT, sender.kill)
        killer.start()
        sent = None
        try:
            sent = _wait_until_sent(sender)
            finding = _judge(app, sent, current, invocation, trial_id)
        except GreenworkerError as exc:
            finding = _unproven(str(exc))
        finally:
            last_words, _ = sender.communicate()  # the end of its input makes it clean up
            killer.cancel()
    yield finding
    if sent is not None and sender.returncode != 0:
        text = f"The test task may be left in the queue {trial_queue(trial_id)}: {_last_line(last_words, sender)}"
        yield Finding(UNKNOWN, CHECK, text, "delete that queue")


def _start_sender(settings: Settings, trial_id: str, environ: Mapping[str, str]) -> subprocess.Popen[str]:
    worker = settings.worker
    arguments = senders.probe_arguments(worker.app, worker.directory or ".", worker.environment_file, SENDER)
    return subprocess.Popen(
        [sys.executable, *arguments, "--trial", trial_id],
        env=senders.sender_environment(environ),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )


def _wait_until_sent(sender: subprocess.Popen[str]) -> SentTask:
    """Return the sender's report, or raise GreenworkerError with its error."""
    assert sender.stdout is not None
    output = ""
    for line in sender.stdout:
        if line.startswith(senders.MARKER):
            return SentTask(**json.loads(line.removeprefix(senders.MARKER)))
        output = (output + line)[-2_000:]
    sender.wait()
    raise GreenworkerError(f"the project could not send it: {_last_line(output, sender)}")


def _last_line(output: str, sender: subprocess.Popen[str]) -> str:
    if sender.returncode < 0:
        return f"its process did not finish within {senders.PROBE_TIMEOUT:g} s, or was killed"
    return output.strip().rpartition("\n")[2] or f"exit code {sender.returncode}"


def _judge(app: App, sent: SentTask, nodes: Sequence[str], invocation: str, trial_id: str) -> Finding:
    if sent.is_eager:
        text = "Expected the project to send its tasks, but it runs them in the process that calls them"
        return Finding(PROBLEM, CHECK, text, "turn off task_always_eager, or [task] always_eager, in the project")
    deadline = time.monotonic() + ARRIVAL_TIMEOUT
    while True:
        is_last_look = time.monotonic() >= deadline
        reply = _ask_workers(app, nodes, invocation, trial_id)
        arrival = reply or look_for_task(app.settings, trial_id)  # remote control is off, or a task blocks the worker
        if arrival.has_arrived or is_last_look:
            break
        time.sleep(POLL_INTERVAL)
    if not arrival.has_arrived:
        return _lost(app.settings, sent)
    if arrival.refusal:
        return _refused(arrival)
    if reply is None:
        text = "A test task from the project was read and accepted with the service's settings. No worker has answered"
        return Finding(OK, CHECK, f"{text} itself, because remote control is off or they are busy")
    return Finding(OK, CHECK, "A test task from the project has arrived, and the service has accepted it")


def _ask_workers(app: App, nodes: Sequence[str], invocation: str, trial_id: str) -> Arrival | None:
    """Return the most telling reply of the service's workers, or None if there is none."""
    arguments = {"invocation": invocation, "trial_id": trial_id}
    replies = ask_some(app.control, "trial_task", arguments, nodes, REPLY_TIMEOUT).values()
    arrivals = [Arrival(**reply) for reply in replies if "has_arrived" in reply]
    # RabbitMQ hides the task from the other processes while one reads it.
    return max(arrivals, key=lambda arrival: (arrival.has_arrived, arrival.refusal), default=None)


def _lost(settings: Settings, sent: SentTask) -> Finding:
    text = f"Expected a test task from the project on {mask(settings.broker.url)}, but it did not arrive"
    own_prefix = settings.broker.global_keyprefix or ""
    if sent.key_prefix != own_prefix:
        text += f". The project's global_keyprefix is {sent.key_prefix!r}, and the service's is {own_prefix!r}"
        fix = "give both the same prefix, in the project's settings or as [broker] global_keyprefix"
    else:
        fix = (
            "give both the same broker and transport options. Look for a broker_write_url in the project, for "
            "[broker] settings that only the service has, and for variables that only its unit sets"
        )
    return Finding(PROBLEM, CHECK, text, fix)


def _refused(arrival: Arrival) -> Finding:
    text = f"A test task from the project has arrived, but the service refuses it ({arrival.refusal})"
    fix = "let the project use a serializer that the service accepts ([broker] accept, or Celery's accept_content)"
    if arrival.is_unsigned:
        fix = (
            "let the project sign its tasks with one of the service's [security] keys, or remove that setting until it "
            "does. See docs/how-to/deployment.md"
        )
    return Finding(PROBLEM, CHECK, text, fix)


def _unproven(reason: str) -> Finding:
    text = f"No test task has proven that the project's tasks arrive, because {reason}"
    return Finding(UNKNOWN, CHECK, text, "make sure that a task from your web process runs")
