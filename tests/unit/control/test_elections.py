"""Elections won by a Celery node, which sends neither a claim nor a completion report."""

from __future__ import annotations

import pytest

from greenworker.control.elections import ACK, CELERY_TIMEOUT, CLAIM, ELECT, BroadcastEvent, Elections
from greenworker.protocol.events import NodeEvent, decode_node_event

OURS, CELERYS = "ours@host", "celery@host"


def event(kind: str, hostname: str, clock: int, **fields: object) -> NodeEvent:
    return decode_node_event({"type": kind, "hostname": hostname, "pid": 1, "clock": clock, "id": "e", **fields})


@pytest.mark.parametrize("survives", [True, False])
def test_celery_leader_is_replaced_only_if_it_is_gone(survives: bool) -> None:
    live = {OURS, CELERYS}
    elections = Elections(f"{OURS}.1", lambda: live)
    [elect] = elections.enter("e", "task", {}, now=0.0)
    assert isinstance(elect, BroadcastEvent)
    elections.on_event(event(ELECT, CELERYS, 1, topic="task", action={}, cver=1), now=0.0)
    elections.on_event(event(ELECT, OURS, 2, reports=elect.fields["reports"]), now=0.0)
    elections.on_event(event(ACK, CELERYS, 3), now=0.0)
    assert elections.on_event(event(ACK, OURS, 4, candidate=f"{OURS}.1"), now=0.0) == []

    assert elections.advance(CELERY_TIMEOUT - 0.1) == []
    if not survives:
        live.remove(CELERYS)
    duties = elections.advance(CELERY_TIMEOUT)
    assert [duty.kind for duty in duties if isinstance(duty, BroadcastEvent)] == ([] if survives else [CLAIM])
    assert elections.open is not survives
