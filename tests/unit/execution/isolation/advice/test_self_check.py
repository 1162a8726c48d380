"""The readers of bytecode and frames pass their check on this Python, and fail it when an assumption breaks."""

import dis
import inspect
import platform

import pytest

from greenworker.execution.isolation.advice.self_check import check_readers
from greenworker.watch.celery_runs import CeleryWatch
from greenworker.watch.shared_state import sites, variables
from greenworker.watch.shared_state.history import assigned_attributes
from greenworker.watch.summary import WatchSummary, export


def test_the_readers_understand_this_python():
    assert check_readers() is None


@pytest.mark.parametrize(
    ("instruction", "subject"),
    [
        ("STORE_ATTR", "names"),
        ("STORE_GLOBAL", "refreshed globals"),
        ("STORE_SUBSCR", "refreshed globals"),
        ("LOAD_GLOBAL", "refreshed globals"),
        ("DELETE_ATTR", "reset attributes"),
        ("LOAD_FAST", "reset attributes"),
    ],
)
def test_a_renamed_instruction_is_noticed(monkeypatch, instruction, subject):
    names = [name.replace(instruction, "RENAMED") for name in dis._all_opname]
    monkeypatch.setattr(dis, "_all_opname", names)
    assigned_attributes.cache_clear()
    failure = check_readers()
    assigned_attributes.cache_clear()
    assert f"as the {subject} of a sample" in failure
    assert f"Python {platform.python_version()}:" in failure


@pytest.mark.parametrize("instruction", [name for name in sites.STORE_NAMES if name in dis.opmap])
def test_a_missing_opcode_is_noticed(monkeypatch, instruction):
    monkeypatch.setattr(sites, "STORE_OPCODES", sites.STORE_OPCODES - {dis.opmap[instruction]})
    assert "overlooked statements" in check_readers()


def test_a_frame_that_shows_no_variables_is_noticed(monkeypatch):
    monkeypatch.setattr(variables, "_read", lambda frame, name: {}[name])
    assert "local variables of a sample, but got [None, None, None, None]" in check_readers()


def test_the_watch_outside_a_worker_reports_a_reader_that_raises(monkeypatch, caplog):
    monkeypatch.delattr(inspect, "CO_OPTIMIZED")
    CeleryWatch(in_tests=False)
    (message,) = caplog.messages
    assert "but got AttributeError" in message
    assert "No task is watched" in message

    summary = WatchSummary()
    summary.add(export(CeleryWatch(in_tests=True)))
    assert list(summary.lines()) == [message]
