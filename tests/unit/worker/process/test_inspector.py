"""What a worker tells its supervisor every second is bounded."""

from greenworker.isolation.placement.verdicts import Cause, Verdict

from greenworker.protocol.metrics import MAX_SERIES
from greenworker.worker.process.inspector import summarize_isolation


def test_rare_names_do_not_crowd_out_a_barred_one():
    verdicts = {f"rare{number}": Verdict(Cause.NEW).describe() for number in range(1000)}
    verdicts["forks"] = Verdict(Cause.FORK).describe()
    info = {
        "children": [],
        "usual_children": 2,
        "max_children": 2,
        "busy": 0,
        "waiting": 0,
        "watched_runs": dict.fromkeys(verdicts, 0),
    }
    summary = summarize_isolation(info | {"verdicts": verdicts, "tasks": dict.fromkeys(verdicts, "")})
    assert {len(each) for each in summary.values() if isinstance(each, dict)} == {MAX_SERIES}
    assert "forks" in summary["verdicts"].keys() & summary["tasks"].keys()
