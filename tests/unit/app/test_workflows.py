"""Workflows without a worker: eager runs, the pytest fixtures, and the mistakes that are raised before sending."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

import greenworker
from greenworker import App, chord, group
from greenworker.errors import AppError, EncodeError
from greenworker.testing.enqueued import Enqueued
from greenworker.testing.plugin import assert_enqueued, eager_app, greenworker_worker  # noqa: F401 - fixtures
from tests.support.celery_compat.workflow_tasks import CASES, Raises, define, pair


@pytest.fixture
def greenworker_app() -> Iterator[App]:
    with App("flow", set_as_current=False) as app:
        yield app


@pytest.fixture
def alarms() -> list[str]:
    return []


@pytest.fixture
def w(greenworker_app: App, alarms: list[str]) -> Any:
    return define(greenworker_app, greenworker, lambda **line: alarms.append(line["alarm"]))


@pytest.mark.parametrize("case", CASES)
def test_apply_gives_same_result_as_worker(w: Any, alarms: list[str], case: str) -> None:
    build, expected = CASES[case]
    result = build(w, w.errback("called")).apply()
    if isinstance(expected, Raises):
        with pytest.raises(Exception, match="no such order") as raised:
            result.get()
        assert Raises(raised.type.__name__, len(alarms)) == expected
    else:
        assert result.get() == expected


@pytest.mark.usefixtures("eager_app")
def test_an_eager_app_runs_a_workflow_when_it_is_sent(w: Any) -> None:
    result = (w.add(2) | pair(w) | w.total()).delay(1)
    assert (result.get(), result.parent.get(), result.parent.parent.get()) == (9, [4, 5], 3)
    assert w.echo().apply_async((1,), link=w.add(1) | pair(w) | w.total()).get() == 1
    with pytest.raises(LookupError):
        (group(w.fail()) | w.total()).delay()


@pytest.mark.usefixtures("w", "greenworker_worker")
def test_the_worker_fixture_runs_a_chord(w: Any) -> None:
    assert chord(w.tasks["add"].chunks([(1, 1), (2, 2), (3, 3)], 2))(w.echo()).get(timeout=30) == [[2, 4], [6]]


def test_workflow_options_and_arguments_reach_first_tasks(w: Any, assert_enqueued: Enqueued) -> None:  # noqa: F811
    flow = group(w.add(1) | w.add(1), w.add(2, 2).set(immutable=True)) | w.total()
    result = flow.apply_async((5,), countdown=30, priority=3, task_id="end", link_error=w.errback("tag"))
    (first,), (second,) = assert_enqueued("flow.add", args=(5, 1)), assert_enqueued("flow.add", args=(2, 2))
    assert (first.priority, first.eta is not None, first.errbacks, result.id) == (3, True, None, "end")
    assert second.chord["options"].keys() == {"task_id", "reply_to", "priority", "link_error"}
    assert first.chain[0]["options"]["chord"] == second.chord


MISTAKES: list[tuple[Callable[[Any], Any], type[Exception], str]] = [
    (lambda w: group(w.add(1, 1), w.add(1, object())), EncodeError, "its task flow.add cannot be encoded"),
    (lambda w: group(w.add(1, 1), w.add(1, 1) | w.echo(object())), EncodeError, "its task flow.echo"),
    (lambda w: pair(w, 0) | w.echo(object()), EncodeError, "its task flow.echo"),
    (lambda w: group(w.add(1, 1), w.add(1)), TypeError, "flow.add: missing"),
    (lambda w: w.add(1, 1) | w.add(1).set(queu="mail"), TypeError, "queu"),
    (lambda w: w.add(1, 1) | w.add(1).set(priority=999), ValueError, "from 0 to 255"),
    (lambda w: w.add(1, 1) | pair(w).set(ignore_result=True) | w.total(), AppError, "flow.add has ignore_result"),
    (lambda w: chord(pair(w, 0)), ValueError, "expected a signature"),
    (lambda w: group(w.add(1, 1), w.tasks["add"]), ValueError, r"expected a signature, such as task.s\(\)"),
    (lambda w: w.add(1, 1) | w.tasks["add"], TypeError, r"expected a signature, such as task.s\(\)"),
]


@pytest.mark.parametrize(("build", "kind", "text"), MISTAKES)
def test_invalid_workflow_raises_before_anything_is_sent(
    w: Any,
    assert_enqueued: Enqueued,  # noqa: F811
    build: Callable[[Any], Any],
    kind: type[Exception],
    text: str,
) -> None:
    with pytest.raises(kind, match=text):
        build(w).delay()
    assert assert_enqueued.messages == []


@pytest.mark.parametrize(
    ("url", "reason"), [("none", "stores no results"), (None, "stores no results"), ("rpc://", "to the caller only")]
)
def test_chord_requires_result_store(w: Any, greenworker_app: App, url: str, reason: str) -> None:
    settings = greenworker_app.settings
    without = replace(settings, results=replace(settings.results, url=url))
    with greenworker_app.lent(without), pytest.raises(AppError, match=reason):
        (w.add(1, 1) | pair(w) | w.total()).delay()


def test_a_workflow_is_a_signature(w: Any, greenworker_app: App) -> None:
    flow = w.add(1) | pair(w) | w.total()
    assert repr(flow) == "flow.add(1) | group(flow.add(1), flow.add(2)) | flow.total()"
    assert flow.clone((2,)).apply().get() == greenworker_app.signature(dict(flow)).apply((2,)).get() == 9
    assert pickle.loads(pickle.dumps(flow)) == flow
    with pytest.raises(TypeError, match="expected single tasks, got a chain"):
        greenworker_app.bulk([flow])


def test_chunks_use_queue_of_their_task(w: Any, assert_enqueued: Enqueued) -> None:  # noqa: F811
    w.tasks["add"].queue = "sums"
    assert [each.options for each in w.tasks["add"].chunks([(1, 1)] * 3, 2).tasks] == [{"queue": "sums"}] * 2
