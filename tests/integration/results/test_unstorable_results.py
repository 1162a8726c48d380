"""A task whose return value cannot be stored fails for its hooks and signals, as it does for its caller."""

from __future__ import annotations

import pytest

from greenworker.errors import UnstorableResultError
from tests.support.scene import OpenScene
from tests.support.tiers import quick_only


@pytest.mark.parametrize("isolation", quick_only(["green", "process"], "green"))
def test_hooks_see_the_state_that_the_caller_sees(open_scene: OpenScene, isolation: str) -> None:
    scene = open_scene("sqlite", app="tests.support.task_modules.outcome_tasks:app", results=True)
    with scene.worker(task={"isolation": isolation}):
        result = scene.call("unstorable", link_error=scene.client.signature("tests.errback"))
        assert isinstance(scene.outcome(result.id), UnstorableResultError)
        assert scene.events(result) == ["on_failure: UnstorableResultError", "errback"]

        ignored = scene.call("unstorable", ignore_result=True)
        assert scene.wait_notes(1, ignored)[0]["event"] == "on_success"
