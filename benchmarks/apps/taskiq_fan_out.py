"""The Taskiq app, with the task that delivers a webhook."""

from benchmarks.apps.taskiq import broker, send, tasks
from benchmarks.work_fan_out import deliver

__all__ = ["broker", "send"]

tasks["deliver"] = broker.task(task_name="deliver")(deliver)
