"""An unchanged Celery project: greenworker does with its tasks what Celery's prefork worker does.

One client program (everything_client.CHECKS) is run against both workers. What its clients get, and what hooks,
signals and errbacks were told, must be equal, but for DIFFERENCES. greenworker runs it in the worker and in child
processes, each with and without task hooks: tasks without them bypass Celery's tracer.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import celery
import pytest

from tests.conftest import skip_or_fail
from tests.support import rabbitmq, redis_server
from tests.support.celery_client import celery_client
from tests.support.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.worker import REPOSITORY, Worker, imported_ini

HOOKS = ("before_start", "on_success", "on_retry", "on_failure", "after_return")
PROJECT = "tests.support.projects.everything"
CLIENT = "tests.support.projects.everything_client"
ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")

VOLATILE = {
    r"\(used \d+ kB\)": "(used all)",  # of the stack, in Python 3.14
    r"datetime\.datetime\([^()]*(\([^()]*\))?[^()]*\)": "<time>",
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?": "<time>",
    r"(gen|celery|worker)?\d*@[\w.-]+": "<node>",
    r"gen\d*\.\.\.": "<node>...",  # the client's, in a long text that Celery has cut off there
    r"0x[0-9a-f]+": "<address>",
}

Answer = list[Any]  # what the client has got, and the lives of all tasks that belong to it: [id, [what happened, ...]]


@dataclass(frozen=True)
class Difference:
    """What greenworker does otherwise in the ``checks`` (a regular expression), why, and answers ``without`` it."""

    checks: str
    reason: str
    without: Callable[[Answer], Answer]


@dataclass(frozen=True)
class Better:
    """The result in a check that is not worth running against Celery's worker, and why it is not."""

    value: Any
    reason: str


def once(answer: Answer) -> Answer:
    """Each event of a life once, and in a fixed order."""
    result, lives = answer
    told = {json.dumps(sorted({json.dumps(event) for event in events})) for _, events in lives}
    return [result, sorted(ID.sub("", re.sub(r"<id \d+>", "", life)) for life in told)]


def without_postrun(answer: Answer) -> Answer:
    """The same without the signal task_postrun. After ``once``."""
    result, lives = answer
    return [result, [json.dumps([event for event in json.loads(life) if "postrun" not in event]) for life in lives]]


def unlimited(answer: Answer) -> Answer:
    """SoftTimeLimitExceeded without its argument."""
    return list(json.loads(re.sub(r"(SoftTimeLimitExceeded)\([\d.,]+\)", r"\1()", json.dumps(answer))))


def orphaned(answer: Answer) -> Answer:
    """Without the parents and roots of tasks, and the numbers of ids, which are given in the order of appearance."""
    without = re.sub(r"(parent_id|root_id)(\W+)<id \d+>", r"\1\2", json.dumps(answer))
    return list(json.loads(re.sub(r"<id \d+>", "<id>", without)))


def unnamed(answer: Answer) -> Answer:
    """Without the names of tasks in results."""
    return list(json.loads(re.sub(r'"name": ("[^"]*"|null)', '"name": 0', json.dumps(answer))))


def unread(answer: Answer) -> Answer:
    """Without the result."""
    return [None, answer[1]]


DIFFERENCES = (
    Difference(
        "hard limit.*|terminated|own Request: times out",
        "Celery tells of these from another process than the task's, and twice of a limit, so that errbacks run twice",
        once,
    ),
    Difference(
        "retry: goes on|replaced (by|in) a chain",
        "what has the same id may begin before the first task is over, in Celery's processes, too",
        once,
    ),
    Difference("hard limit, swallowed", "task_postrun is sent, as the task's process goes on", without_postrun),
    Difference("soft limit.*", "the exception has the limit as its argument", unlimited),
    Difference("request: chord", "the parent of the body is the task that ended last, which may be any", orphaned),
    Difference("retry: goes on", "two runs have one result, and either may be the one that is read", unread),
    Difference("revoked.*", "Celery 5.7 stores REVOKED before it knows of which task", unnamed),
)
# Checks of tasks that something follows, which Celery's tracer runs in any case.
FOLLOWED = (".*(chain|chord|group|link|replaced|map|chunks).*", "hook fails", "before_start fails", "waits for .*")
SENT_ERRBACKS = {"old errback", "bound errback"}
BETTER = {
    "300 interleaved tasks": Better(["list()"], "Celery's processes run one task at a time"),
    "soft limit above the hard one": Better("TimeLimitExceeded(0.4)", "Celery waits for the soft limit before"),
    "hard limit, comes again": Better("came again", "Celery may apply the limit of the first run to the second one"),
    "fails, comes again": Better("came again", "the same"),
    "waits for another": Better(2, "others run meanwhile; Celery's processes may all wait"),
    "waits for another, allowed": Better(2, "the same"),
    "waits for another, denied": Better(2, "the same, so nothing speaks against it"),
}


@pytest.mark.timeout(240)  # several workers and clients at once are slow where other tests run beside them
@pytest.mark.parametrize(
    "isolations", [("green", "green", "process"), pytest.param(("process", "auto", "auto"), marks=pytest.mark.full)]
)
def test_every_check_has_celerys_answer(
    subtests: pytest.Subtests, request: pytest.FixtureRequest, tmp_path: Path, isolations: tuple[str, str, str]
) -> None:
    """``isolations`` are those of a worker without task hooks, and of two with them."""
    skip_or_fail(request, rabbitmq.missing() or redis_server.missing())
    ways = ["plain", "imported settings", "Celery's tracer"]
    places = [environment(tmp_path / name, request) for name in ("plain", "imported", "tracer", "celerys")]
    places[0]["PROJECT_HOOKS"] = "no"
    folders = [Path(place["PROJECT_JOURNAL"]).parent for place in places]
    apps = [("-A", PROJECT), ("-C", str(imported_ini(folders[1], PROJECT, places[1]))), ("-A", PROJECT)]
    ours = [
        Worker(folder, arguments=[*app, "--isolation", isolation, "--children", "12", "-l", "debug"], environ=place)
        for folder, app, isolation, place in zip(folders, apps, isolations, places, strict=False)
    ]
    workers: list[AbstractContextManager[Any]] = [*ours, CeleryWorker(folders[3], PROJECT, places[3], pool="prefork")]
    with ThreadPoolExecutor() as together:
        *found, expected = together.map(answers, workers, places, [FOLLOWED, (), (), BETTER])
    assert found[1].keys() == expected.keys() | BETTER.keys()
    assert f"Task {PROJECT}.fails uses the fast path" in ours[0].output
    for way, isolation, answers_here in zip(ways, isolations, found, strict=True):
        for name, answer in answers_here.items():
            with subtests.test(f"{name} ({way}, {isolation})"):
                if name in BETTER:
                    assert answer[0]["value"] == BETTER[name].value
                else:
                    compare(name, answer, expected[name] if way != "plain" else unhooked(expected[name]))


def test_what_a_shutdown_ends_is_lost_or_put_back(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """Lost if its message was acked when it started, as Celery does by default. Then its chord fails, too."""
    skip_or_fail(request, rabbitmq.missing() or redis_server.missing())
    place = environment(tmp_path / "ours", request)
    client = celery_client(place["PROJECT_BROKER"], place["PROJECT_BACKEND"])
    early, late = (
        client.signature(f"{PROJECT}.{name}", args) for name, args in (("sleeps", (60,)), ("sleeps_late", ()))
    )
    worker = Worker(tmp_path, app=PROJECT, ini={"worker": {"shutdown_timeout": 0.5}}, environ=place)
    with worker:
        body = celery.chord(
            [early, client.signature(f"{PROJECT}.add", (1,))], client.signature(f"{PROJECT}.total"), app=client
        ).apply_async()
        put_back = late.apply_async()
        journal = Path(place["PROJECT_JOURNAL"])
        wait_until(lambda: journal.exists() and journal.read_text().count("before_start") == 3, 20.0, "all to run")
    lost = body.get(timeout=10, propagate=False)
    assert "had been acked early" in str(lost)
    assert put_back.state == "PENDING"
    with worker:
        assert put_back.get(timeout=20) == "came again"
    client.close()


def unhooked(answer: Answer) -> Answer:
    """``answer`` without what only hooks have noted."""
    result, lives = answer
    left = [[task_id, [event for event in events if event[0] not in HOOKS]] for task_id, events in lives]
    return [result, [life for life in left if life[1]]]


def environment(folder: Path, request: pytest.FixtureRequest) -> dict[str, str]:
    """For a worker and its client: places of their own for all that they share."""
    folder.mkdir()
    return {
        "PROJECT_BROKER": request.getfixturevalue("rabbitmq_session").new_vhost(),
        "PROJECT_BACKEND": request.getfixturevalue("redis_session").new_database(),
        "PROJECT_JOURNAL": str(folder / "journal"),
        "PYTHONPATH": str(REPOSITORY),
        "PYTHONHASHSEED": "0",  # Celery keeps the names of stamps in a set
    }


def compare(name: str, ours: Answer, celerys: Answer) -> None:
    """Fail if the answers differ, but for DIFFERENCES."""
    for difference in DIFFERENCES:
        if re.fullmatch(difference.checks, name):
            ours, celerys = difference.without(ours), difference.without(celerys)
    texts = json.dumps(ours), json.dumps(celerys)
    at = next((at for at, pair in enumerate(zip(*texts, strict=False)) if len({*pair}) > 1), 0)
    assert ours == celerys, "first difference: " + " | ".join(text[max(0, at - 100) : at + 100] for text in texts)


def answers(
    worker: AbstractContextManager[Any], environ: Mapping[str, str], without: Collection[str] = ()
) -> dict[str, Answer]:
    """The answer of each check of the client program, run against ``worker``, but for those that are named."""
    journal = Path(environ["PROJECT_JOURNAL"])
    journal.touch()
    with worker:
        client = subprocess.run(
            [sys.executable, "-m", CLIENT, *without],
            env={**os.environ, **environ},
            capture_output=True,
            text=True,
            timeout=180,
            check=False,
        )
        assert client.returncode == 0, client.stderr[-5000:]
        (journal.parent / "client.err").write_text(client.stderr)
    # Only now are all lines there: a client has its result before the last hook has ended.
    lines = [json.loads(line) for line in journal.read_text().splitlines()]
    return {name: alike([result, lives(result, lines)]) for name, result in json.loads(client.stdout).items()}


def lives(result: Any, lines: Sequence[Any]) -> list[Any]:
    """What happened to the tasks whose ids are in ``result``, and to all that were called by them."""
    roots = {task_id: root for root, task_id, *_ in lines if root is not None}
    named = ID.findall(json.dumps(result))
    wanted = {roots.get(task_id, task_id) for task_id in named}
    found: dict[str, list[Any]] = {task_id: [] for task_id in named}  # where lives are the same, this order stays
    # A run may begin before the last one has ended, and an errback that is sent runs beside the task's last hooks.
    for _, task_id, _, *event in sorted(lines, key=lambda line: (line[2], line[3] in SENT_ERRBACKS)):
        if roots.get(task_id, task_id) in wanted:
            found.setdefault(task_id, []).append(event)
    return sorted((list(life) for life in found.items() if life[1]), key=lambda life: ID.sub("", json.dumps(life)))


def alike(answer: Answer) -> Answer:
    """``answer`` without what differs from run to run. Ids are numbered in the order in which they are named."""
    text = json.dumps(answer)
    for number, task_id in enumerate(dict.fromkeys(ID.findall(text)), 1):
        text = text.replace(task_id, f"<id {number}>")
    for pattern, name in VOLATILE.items():
        text = re.sub(pattern, name, text)
    return list(json.loads(text))
