"""Reminds operators of the tasks that they have paused or limited by remote control."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from greenworker.diagnosis.model import WARNING, Deployment, Finding


def check_task_controls(found: Deployment) -> Iterator[Finding]:
    for each in found.paused_tasks:
        pattern = each["pattern"]
        text = f"Task {pattern} is paused; {each['waiting']:,} message(s) wait"
        fix = f"greenworker control resume_task {shlex.quote(pattern)}"
        yield Finding(WARNING, "tasks", text, fix, "task_paused", pattern, ("resume_task", pattern))
    for task, count in found.max_running.items():
        text = f"Task {task} has max_running = {count:,}, set by remote control"
        fix = f"after the incident: greenworker control max_running {shlex.quote(task)} 0"
        yield Finding(WARNING, "tasks", text, fix, "task_limited", task, ("unlimit_task", task))
