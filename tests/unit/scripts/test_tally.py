"""The reliability trials excuse a repeated task if a stall explains it, and otherwise fail without a rerun."""

import json

import pytest

from tests.support.reliability.trial import Tally


def tally_with_repeat(tmp_path, repeated):
    """One slot runs tasks 0 to 4 for 0.1 s each, and stalls for 0.5 s before the fault. It then runs 5 and 6."""
    lines = []
    for number, began in enumerate([0.0, 0.1, 0.2, 0.3, 0.4, 1.1, 1.2]):
        lines.append({"event": "begin", "id": number, "pid": 1, "at": began})
        lines.append({"event": "end", "id": number, "pid": 1, "at": began + 0.1})
    lines.append({"event": "begin", "id": repeated, "pid": 2, "at": 2.0})
    journal = tmp_path / "journal"
    journal.write_text("".join(json.dumps(line) + "\n" for line in lines))
    tally = Tally(journal)
    tally.note_fault(1, 1.0, 1.0)
    return tally


@pytest.mark.parametrize("repeated", [3, 4, 5])
def test_a_stall_can_delay_the_last_acks_and_the_next_start(tmp_path, repeated):
    tally_with_repeat(tmp_path, repeated).check_repeats(slots=1)


@pytest.mark.parametrize("repeated", [2, 6])
def test_any_other_repeat_is_a_failure(tmp_path, repeated):
    with pytest.raises(AssertionError, match="1 ran twice"):
        tally_with_repeat(tmp_path, repeated).check_repeats(slots=1)
