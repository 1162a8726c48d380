"""Generated programs look the same on greenworker as on Celery's pools: to tasks, hooks, clients and monitors.

``DIFFERENTIAL_SEEDS=100`` tries more seeds. Add a program that has found a fault to REGRESSIONS.
"""

from __future__ import annotations

import json
import os
import re
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.celery_compat.generated_programs import Node, build, draw_programs, draw_settings, show
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

pytestmark = [pytest.mark.every_environment, pytest.mark.full]

PROJECT = "tests.programs.differential.project"
SEEDS = range(int(os.environ.get("DIFFERENTIAL_SEEDS", "6")))
PROGRAMS = 30  # for each seed
NODE = "node@lab"
MARKER = "marker-"  # starts the ids of the tasks that only show how far a worker has read
NAMED_POOLS = ("gevent", "eventlet", "threads")
# By Celery's pool: the flags of the workers that must agree with it
WORKERS = {
    "prefork": {"green": ["--isolation", "green"], "child": []},
    **{pool: {pool: ["-P", pool]} for pool in NAMED_POOLS},
}
CASES = [(seed, "prefork") for seed in SEEDS] + [(seed, NAMED_POOLS[seed // 2 % 3]) for seed in SEEDS]

VOLATILE_FIELDS = {"timestamp", "local_received", "clock", "pid", "runtime", "date_done"}  # only their types count
VOLATILE_TEXTS = {
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "<id>",
    r"gen\d+@[\w.-]+": "<sender>",
    r"'pid': \d+": "<pid>",
    r"\d{4}-\d\d-\d\dT[\d:.+]+": "<time>",
}

Facts = dict[tuple[str, str], list[str]]  # the id of a task and an aspect, such as "stored.status" -> the values seen


class Allowed(NamedTuple):
    """A known difference. ``pattern`` matches the start of "TASK_ID ASPECT: CELERY'S VALUES => OURS"."""

    reason: str
    pattern: str


ALLOWED = [
    Allowed(
        "a task-retried event has the cause in every pool, as in prefork", r"\S+ task-retried\.exception: .Retry\("
    ),
    Allowed("a task-sent event names the node", rf"\S+ task-sent\.hostname: '<sender>'.* => '{NODE}'"),
    Allowed(
        "any part of a chord may be the last, which sends the body",
        r"\S+ [\w-]+\.(parent|root)_id: '[\w.]+\.part\d'[^=]* => .*'[\w.]+\.part\d'",
    ),
    Allowed("the last part of a chord may list the body as its child", r"\S+\.part\d stored\.children: .*\.body"),
    Allowed("Celery gives a failed body the children of the last part", r"\S+\.body(\.\d)? stored\.children: "),
]


class Trial:
    """One run of a seed's programs, on a broker and a result backend of its own."""

    def __init__(self, open_scene: OpenScene, seed: int) -> None:
        self.scene: Scene = open_scene("rabbitmq" if seed % 4 == 1 else "redis", results="redis", app=PROJECT)
        serializer = "pickle" if seed % 5 >= 3 else "json"
        settings = draw_settings(seed) | {
            "task_serializer": serializer,
            "result_serializer": serializer,
            "accept_content": ["json", "pickle"],
            "worker_send_task_events": True,
        }
        self.client = self.scene.new_celery(**settings, task_queues=None, result_accept_content=None)
        self.client.conf.task_send_sent_event = False  # only what a worker sends is of interest
        self.environ = {
            **self.scene.journal.environ,
            "SETTINGS": json.dumps(
                {**settings, "broker_url": self.scene.url, "result_backend": self.scene.results_url}
            ),
            "OBSERVERS": ("none", "signals", "hooks")[seed % 3],
            "C_FORCE_ROOT": "1",  # for pickle
        }
        self.monitor = EventReceiver(self.scene.url)

    def run(self, worker: Any, programs: list[Node], expected: Facts | None = None) -> Facts:
        """Run the programs until the worker is idle, and return what they have shown.

        A worker that seems idle may yet send something, so give it time to reach what is ``expected``.
        """
        with self.monitor:
            with worker:
                for program in programs:
                    build(self.client, program).apply_async()
                wait_until(self._is_idle, 60.0, "the programs to end", self._held)
                with suppress(AssertionError):  # the caller reports the differences
                    wait_until(lambda: expected is None or not any(differences(expected, self._facts())), 10.0)
            with self.client.events.default_dispatcher() as dispatcher:
                dispatcher.send("trial-ended")
            self.monitor.wait_for("trial-ended")
        return self._facts()

    def _is_idle(self) -> bool:
        before = len(self.scene.journal.lines()), len(self._task_events())
        inspect = self.client.control.inspect([NODE], timeout=30.0)
        for _ in range(3):  # a message may be on its way from one of these places to another
            is_queued = self.scene.waiting(self.client.conf.task_default_queue) > 0
            if is_queued or any(ask()[NODE] for ask in (inspect.scheduled, inspect.reserved, inspect.active)):
                return False
            self._wait_for_unread_messages()
        return before == (len(self.scene.journal.lines()), len(self._task_events()))

    def _wait_for_unread_messages(self) -> None:
        """Wait until the worker has run a task that was sent behind all others.

        Neither the queue's length nor ``inspect`` shows the messages in the worker's socket. Celery's green pools leave
        them there for long: with events on RabbitMQ, they pause for 0.1 s after each message.
        """
        marker = f"{MARKER}{uuid.uuid4()}"
        self.client.send_task("celery.accumulate", task_id=marker, ignore_result=True)

        def has_run() -> bool:
            return any(each["type"] == "task-succeeded" and each["uuid"] == marker for each in self.monitor.events)

        wait_until(has_run, 60.0, "the worker to read its messages", self._held)

    def _held(self) -> list[Any]:
        inspect = self.client.control.inspect([NODE], timeout=30.0)
        return [ask() for ask in (inspect.scheduled, inspect.reserved, inspect.active)]

    def _task_events(self) -> list[dict[str, Any]]:
        events = [event for event in self.monitor.events if event["type"].startswith("task-")]
        return [event for event in events if not event["uuid"].startswith(MARKER)]

    def _observations(self) -> Iterator[tuple[str, str, dict[str, str]]]:
        for line in self.scene.journal.lines():
            yield line["subject"], line["kind"], line["fields"]
        for event in self._task_events():
            yield event["uuid"], event["type"], _shown(event)
        backend = self.client.backend
        for key in backend.client.scan_iter("celery-task-meta-*", count=1000):
            document = backend.decode(backend.client.get(key))
            if document["task_id"].startswith(MARKER):
                continue
            yield document["task_id"], "stored", _shown({**document, "hours": round(backend.client.ttl(key) / 3600)})

    def _facts(self) -> Facts:
        facts = defaultdict(list)
        for subject, kind, fields in self._observations():
            facts[_stable(subject), kind].append("seen")
            for name, value in fields.items():
                facts[_stable(subject), f"{kind}.{name}"].append(_stable(value))
        return {key: sorted(values) for key, values in facts.items()}


def _shown(fields: dict[str, Any]) -> dict[str, str]:
    return {name: show(type(value) if name in VOLATILE_FIELDS else value) for name, value in fields.items()}


def _stable(text: str) -> str:
    for pattern, replacement in VOLATILE_TEXTS.items():
        text = re.sub(pattern, replacement, text)
    return text


def differences(celery: Facts, ours: Facts) -> Iterator[str]:
    """Yield those that are not allowed. Leave out the fields of something that was not seen equally often."""
    for subject, aspect in sorted(celery.keys() | ours.keys()):
        whole = subject, aspect.partition(".")[0]
        is_comparable = "." not in aspect or celery.get(whole) == ours.get(whole)
        expected = celery.get((subject, aspect), [])
        found = ours.get((subject, aspect), [])
        text = f"{subject} {aspect}: {' | '.join(expected)} => {' | '.join(found)}"
        if is_comparable and expected != found and not any(re.match(each.pattern, text) for each in ALLOWED):
            yield text


@pytest.mark.parametrize(("seed", "pool"), CASES)
def test_generated_programs_behave_as_on_celery(open_scene: OpenScene, seed: int, pool: str) -> None:
    programs = draw_programs(seed, PROGRAMS)
    if pool in NAMED_POOLS:  # there, Celery loses track of a task that raises a BaseException
        programs = [program for program in programs if not re.search('"(cancelled|generator)"', json.dumps(program))]
    trial = Trial(open_scene, seed)
    celery = CeleryWorker(trial.scene.folder, PROJECT, trial.environ, ["-n", NODE], pool=pool)
    expected = trial.run(celery, programs)
    assert len({subject for subject, aspect in expected if aspect == "body"}) > len(programs)

    report = []
    for name, arguments in WORKERS[pool].items():
        trial = Trial(open_scene, seed)
        worker = trial.scene.worker(arguments=["-n", NODE, "-c", "4", *arguments], environ=trial.environ)
        for text in differences(expected, trial.run(worker, programs, expected)):
            report.append(f"{name}: {text:.500}")
    culprits = [program for program in programs if any(re.search(rf"\b{program['id']}\b", line) for line in report)]
    assert not report, "\n".join([*report, trial.environ["SETTINGS"], *map(json.dumps, culprits)])
