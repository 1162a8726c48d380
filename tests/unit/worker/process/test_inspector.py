"""What a worker tells its supervisor every second is bounded."""

from greenworker.protocol.metrics import MAX_SERIES
from greenworker.worker.process.inspector import summarize_isolation


def test_many_green_tasks_do_not_crowd_out_one_in_children():
    green = {f"task{number}": "isolation = green" for number in range(MAX_SERIES + 1)}
    info = {"children": [], "max_children": 2, "busy": 0, "waiting": 0}
    summary = summarize_isolation(info | {"green_tasks": green, "tasks": {"forks": "isolation = process"}})
    assert len(summary["green_tasks"]) == MAX_SERIES
    assert list(summary["tasks"]) == ["forks"]
