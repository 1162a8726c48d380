"""An unchanged Celery project behaves the same on greenworker as on Celery's prefork worker.

One client program (everything_client.CHECKS) runs against both workers. Its results, and the arguments of hooks,
signals and errbacks, must be equal except for DIFFERENCES. greenworker runs it in each of its CONFIGURATIONS: on the
fast path the project has no hooks and no signal receivers, and with Celery's tracer it has all of them.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import celery
import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.configurations import (
    CONFIGURATIONS,
    FAST,
    GREEN,
    MIXED,
    PROCESS,
    TRACER,
    Configuration,
)
from tests.support.polling import wait_until
from tests.support.servers import rabbitmq, redis_server
from tests.support.worker import REPOSITORY, Worker, imported_ini

HOOKS = {"before_start", "on_success", "on_retry", "on_failure", "after_return"}
SIGNALS = {"prerun", "postrun", "success", "failure", "retry", "revoked", "internal_error"}
PROJECT = "tests.support.projects.everything"
CLIENT = "tests.support.projects.everything_client"
ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")

VOLATILE = {
    r"\(used \d+ kB\)": "(used all)",  # of the stack, in Python 3.14
    r"datetime\.datetime\([^()]*(\([^()]*\))?[^()]*\)": "<time>",
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?": "<time>",
    r"(gen|celery|worker)?\d*@[\w.-]+": "<node>",
    r"gen\d*\.\.\.": "<node>...",  # the client's name, in a long text that Celery has truncated
    r"0x[0-9a-f]+": "<address>",
}

Run = tuple[dict[str, Any], list[Any]]  # the client's result for each check, and the journal's lines
Answer = list[Any]  # the client's result, and the history of each related task: [id, [event, ...]]


@dataclass(frozen=True)
class Difference:
    """A difference in the ``checks`` (a regular expression), its reason, and how to get answers ``without`` it."""

    checks: str
    reason: str
    without: Callable[[Answer], Answer]


@dataclass(frozen=True)
class Better:
    """The expected result of a check that is not worth running against Celery's worker, and the reason."""

    value: Any
    reason: str


def once(answer: Answer) -> Answer:
    """Deduplicate and sort the events of each task."""
    result, lives = answer
    told = {json.dumps(sorted({json.dumps(event) for event in events})) for _, events in lives}
    return [result, sorted(ID.sub("", re.sub(r"<id \d+>", "", life)) for life in told)]


def without_postrun(answer: Answer) -> Answer:
    """Remove the signal task_postrun. Apply this after ``once``."""
    result, lives = answer
    return [result, [json.dumps([event for event in json.loads(life) if "postrun" not in event]) for life in lives]]


def unlimited(answer: Answer) -> Answer:
    """Remove the argument of SoftTimeLimitExceeded."""
    return list(json.loads(re.sub(r"(SoftTimeLimitExceeded)\([\d.,]+\)", r"\1()", json.dumps(answer))))


def orphaned(answer: Answer) -> Answer:
    """Remove parent and root ids, and the numbers of ids, which are assigned in order of appearance."""
    without = re.sub(r"(parent_id|root_id)(\W+)<id \d+>", r"\1\2", json.dumps(answer))
    return list(json.loads(re.sub(r"<id \d+>", "<id>", without)))


def unnamed(answer: Answer) -> Answer:
    """Remove task names from results."""
    return list(json.loads(re.sub(r'"name": ("[^"]*"|null)', '"name": 0', json.dumps(answer))))


def childless(answer: Answer) -> Answer:
    """Remove the result's children, and renumber the remaining ids."""
    text = json.dumps([{key: value for key, value in answer[0].items() if key != "children"}, answer[1]])
    ids = list(dict.fromkeys(re.findall(r"<id \d+>", text)))
    return list(json.loads(re.sub(r"<id \d+>", lambda found: f"<id {ids.index(found[0]) + 1}>", text)))


def unread(answer: Answer) -> Answer:
    """Remove the result."""
    return [None, answer[1]]


DIFFERENCES = (
    Difference(
        "hard limit.*|terminated|own Request: times out",
        "Celery tells of these from another process than the task's, and twice of a limit, so that errbacks run twice",
        once,
    ),
    Difference(
        "retry: goes on|replaced .*",
        "what has the same id may begin before the first task is over, in Celery's processes, too",
        once,
    ),
    Difference("hard limit, swallowed", "task_postrun is sent, as the task's process goes on", without_postrun),
    Difference("soft limit.*", "the exception has the limit as its argument", unlimited),
    Difference("request: chord", "the parent of the body is the task that ended last, which may be any", orphaned),
    Difference("chord whose header fails", "Celery gives the body the children of the part that ended last", childless),
    Difference("retry: goes on", "two runs have one result, and either may be the one that is read", unread),
    Difference("revoked.*", "Celery 5.7 stores REVOKED before it knows of which task", unnamed),
)
# The only checks that do not run on the fast path: their tasks have a hook, or a Request or Strategy of their own.
NEED_A_HOOK = (
    "hook fails",
    "before_start fails",
    "annotated",
    "own Request: fails",
    "own Request: succeeds",
    "own Request: times out",
    "own Strategy",
    "own Strategy: eta",
)
NEED_A_RECEIVER = ("revoked by its stamp, ignored result",)  # only task_revoked shows it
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
# Workflows, retries and errbacks then cross between the worker and its children, in both directions.
GREEN_IF_MIXED = [
    f"{PROJECT}.{name}"
    for name in ("add", "outer", "retries", "replaced", "fails", "soft_limit", "waits_for", "bound_errback")
]


@pytest.fixture(scope="module")
def prefork(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Run:
    skip_or_fail(request, rabbitmq.missing() or redis_server.missing())
    folder = tmp_path_factory.mktemp("prefork") / "project"
    place = environment(folder, request)
    with CeleryWorker(folder, PROJECT, place, pool="prefork"):
        results = run_client(place, BETTER)
    return results, journal_of(place)


@pytest.mark.quick_cases("fast path, mixed")
@pytest.mark.timeout(300)  # longer than the client waits, so that a missing result is named
@pytest.mark.parametrize(
    ("way", "variant"),
    [
        *((way, "") for way in CONFIGURATIONS),
        (Configuration(FAST, GREEN), "signals"),  # receivers keep a task on the fast path, but end batched results
        pytest.param(Configuration(FAST, PROCESS), "signals", marks=pytest.mark.full),
        (Configuration(TRACER, MIXED), "imported settings"),
    ],
    ids=str,
)
def test_every_check_matches_celery(
    subtests: pytest.Subtests, request: pytest.FixtureRequest, prefork: Run, way: Configuration, variant: str
) -> None:
    folder = request.getfixturevalue("tmp_path") / "project"
    place = environment(folder, request)
    exempt: Collection[str] = ()
    absent: Collection[str] = ()
    if way.path == FAST:
        place["PROJECT_HOOKS"] = variant or "none"
        exempt, absent = (NEED_A_HOOK, HOOKS) if variant else (NEED_A_HOOK + NEED_A_RECEIVER, HOOKS | SIGNALS)
    app = ["-C", str(imported_ini(folder, PROJECT, place))] if variant == "imported settings" else ["-A", PROJECT]
    arguments = [*app, *way.arguments, "-c", "12"]  # enough for the tasks that wait for others
    worker = Worker(folder, ini=way.sections(GREEN_IF_MIXED), arguments=arguments, environ=place | way.environ(folder))
    with worker:
        results = run_client(place, exempt)
    compare_all(subtests, answers((results, journal_of(place))), answers(prefork, absent), exempt)
    way.assert_taken(folder, worker.pid, GREEN_IF_MIXED)


@pytest.mark.full
def test_a_task_does_not_see_that_it_was_parked(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """RabbitMQ's delay queues add the headers of a dead letter."""
    skip_or_fail(request, rabbitmq.missing() or redis_server.missing())
    place = environment(tmp_path / "ours", request)
    with (
        celery_client(place["PROJECT_BROKER"], place["PROJECT_BACKEND"]) as client,
        Worker(tmp_path, app=PROJECT, ini={"worker": {"deferred_limit": 1}}, environ=place),
    ):
        client.send_task(f"{PROJECT}.add", countdown=60)  # reaches the limit
        seen = client.send_task(f"{PROJECT}.request", countdown=2, headers={"mine": 1}).get(timeout=30)
    assert seen["headers"] == "{'mine': 1}"


@pytest.mark.full
def test_task_interrupted_by_shutdown_is_lost_or_requeued(request: pytest.FixtureRequest, tmp_path: Path) -> None:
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


def environment(folder: Path, request: pytest.FixtureRequest) -> dict[str, str]:
    """Return the environment of a worker and its client, with a private broker and files."""
    folder.mkdir()
    return {
        "PROJECT_BROKER": request.getfixturevalue("rabbitmq_session").new_vhost(),
        "PROJECT_BACKEND": request.getfixturevalue("redis_session").new_database(),
        "PROJECT_JOURNAL": str(folder / "journal"),
        "PYTHONPATH": str(REPOSITORY),
        "PYTHONHASHSEED": "0",  # Celery keeps the names of stamps in a set
    }


def compare_all(
    subtests: pytest.Subtests,
    ours: Mapping[str, Answer],
    celerys: Mapping[str, Answer],
    exempt: Collection[str] = (),
) -> None:
    """Compare the answers to each check in a subtest."""
    assert ours.keys() == (celerys.keys() | BETTER.keys()) - {*exempt}
    for name, answer in ours.items():
        with subtests.test(name):
            if name in BETTER:
                assert answer[0]["value"] == BETTER[name].value
            else:
                compare(name, answer, celerys[name])


def compare(name: str, ours: Answer, celerys: Answer) -> None:
    """Fail if the answers differ, except for DIFFERENCES."""
    for difference in DIFFERENCES:
        if re.fullmatch(difference.checks, name):
            ours, celerys = difference.without(ours), difference.without(celerys)
    texts = json.dumps(ours), json.dumps(celerys)
    at = next((at for at, pair in enumerate(zip(*texts, strict=False)) if len({*pair}) > 1), 0)
    assert ours == celerys, "first difference: " + " | ".join(text[max(0, at - 100) : at + 100] for text in texts)


def run_client(environ: Mapping[str, str], without: Collection[str] = ()) -> dict[str, Any]:
    """Run the client program, without the checks that are named. Return the result of each."""
    journal = Path(environ["PROJECT_JOURNAL"])
    journal.touch()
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
    return dict(json.loads(client.stdout))


def journal_of(environ: Mapping[str, str]) -> list[Any]:
    """Return the journal's lines. Stop the worker first: a client gets its result before the last hook has finished."""
    return [json.loads(line) for line in Path(environ["PROJECT_JOURNAL"]).read_text().splitlines()]


def answers(run: Run, absent: Collection[str] = ()) -> dict[str, Answer]:
    """Return the answer of each check, as if the hooks and receivers that note the ``absent`` events did not exist."""
    results, journal = run
    lines = [line for line in journal if line[3] not in absent]
    return {name: alike([result, lives(result, lines)]) for name, result in results.items()}


def lives(result: Any, lines: Sequence[Any]) -> list[Any]:
    """Return the histories of the tasks whose ids are in ``result``, and of all their descendants."""
    roots = {task_id: root for root, task_id, *_ in lines if root is not None}
    named = ID.findall(json.dumps(result))
    wanted = {roots.get(task_id, task_id) for task_id in named}
    found: dict[str, list[Any]] = {task_id: [] for task_id in named}  # equal histories keep this order
    # A run may start before the previous one has finished, and a published errback overlaps the task's last hooks.
    for _, task_id, _, *event in sorted(lines, key=lambda line: (line[2], line[3] in SENT_ERRBACKS)):
        if roots.get(task_id, task_id) in wanted:
            found.setdefault(task_id, []).append(event)
    return sorted((list(life) for life in found.items() if life[1]), key=lambda life: ID.sub("", json.dumps(life)))


def alike(answer: Answer) -> Answer:
    """Return ``answer`` without what varies between runs. Ids are numbered in order of appearance."""
    text = json.dumps(answer)
    for number, task_id in enumerate(dict.fromkeys(ID.findall(text)), 1):
        text = text.replace(task_id, f"<id {number}>")
    for pattern, name in VOLATILE.items():
        text = re.sub(pattern, name, text)
    return list(json.loads(text))
