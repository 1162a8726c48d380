"""Request stages: legal moves follow the table, and any other raises an error that names the stage and the move."""

from __future__ import annotations

import itertools

import pytest

from greenworker.execution.request import MOVES, IllegalStageError, Move, Stage
from tests.support.execution.fakes import make_request


@pytest.mark.parametrize(("stage", "move"), list(itertools.product(Stage, Move)))
def test_moves_follow_the_table(stage: Stage, move: Move) -> None:
    request = make_request()
    request.stage = stage
    if move in MOVES[stage]:
        request.move(move)
        assert request.stage is MOVES[stage][move]
    else:
        with pytest.raises(IllegalStageError, match=f"cannot {move.value}: it is {stage.value}"):
            request.move(move)
        assert request.stage is stage


def test_settled_stage_is_final() -> None:
    assert not MOVES[Stage.SETTLED]


def test_message_time_limits_override_task_time_limits() -> None:
    request = make_request(time_limit=3.0)
    request.task.time_limit, request.task.soft_time_limit = 10.0, 9.0
    assert (request.time_limit, request.soft_time_limit) == (3.0, 9.0)


def test_context_exposes_request_fields() -> None:
    request = make_request(task_id="abc", retries=2)
    context = request.context("node@host")
    assert (context.id, context.retries, context.hostname) == ("abc", 2, "node@host")
    assert context.delivery_info["routing_key"] == "celery"
    assert context.called_directly is False
