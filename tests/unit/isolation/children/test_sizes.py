"""When there may be more children than in prefork. This process stands in for a child, and a file for a GPU."""

import os
from pathlib import Path

import pytest
from greenworker.isolation.children.sizes import ChildSizes

from greenworker.isolation.children import sizes


class Child:
    def __init__(self) -> None:
        self.pid = self.server_pid = os.getpid()
        self.retired = False


def test_name_has_to_show_that_it_is_small() -> None:
    rule = ChildSizes(2)
    assert rule.admits("report", busy=5, own=1)
    assert not rule.admits("report", busy=2, own=2)
    rule.measure("report", Child(), 0.0)
    assert rule.admits("report", busy=2, own=2)


def test_gpu_limits_all_names_while_its_child_lives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sizes, "GPU_DEVICES", (str(tmp_path / "nvidia"),))
    rule = ChildSizes(2)
    child = Child()
    rule.measure("report", child, 0.0)
    with (tmp_path / "nvidia0").open("w"):
        rule.measure("predict", child, 0.0)
    assert rule.admits("predict", busy=1, own=1)
    assert not rule.admits("report", busy=2, own=0)
    child.retired = True
    assert rule.admits("report", busy=2, own=2)
    assert not rule.admits("predict", busy=2, own=2)
