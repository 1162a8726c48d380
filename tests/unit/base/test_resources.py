"""CPU and memory limits read from a container's cgroups."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from greenworker.base.resources import cpu_count, memory_limits

VERSION_2 = "0::/kubepods/pod/container\n"
VERSION_1 = "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n0::/\n"


def written(folder: Path, groups: str, files: Mapping[str, str]) -> tuple[Path, Path]:
    """Write a fake cgroup tree. Return the process's cgroup list and the root directory."""
    (folder / "groups").write_text(groups)
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder / "groups", folder


@pytest.mark.parametrize(
    ("groups", "files", "count"),
    [
        (VERSION_2, {"cpu.max": "200000 100000\n"}, 2),
        (VERSION_2, {"cpu.max": "max 100000\n", "kubepods/cpu.max": "450000 100000\n"}, 5),
        (VERSION_2, {"cpu.max": "10000 100000\n"}, 1),
        (VERSION_1, {"cpu/docker/abc/cpu.cfs_quota_us": "300000\n", "cpu/docker/abc/cpu.cfs_period_us": "100000\n"}, 3),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 64),
        ("", {}, 64),
    ],
)
def test_cpu_count_respects_cgroup_quota(
    groups: str, files: Mapping[str, str], count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    assert cpu_count(*written(tmp_path, groups, files)) == count


@pytest.mark.parametrize(
    ("groups", "name"), [(VERSION_2, "kubepods/memory.max"), (VERSION_1, "memory/memory.limit_in_bytes")]
)
def test_memory_limits_are_read_from_cgroups(groups: str, name: str, tmp_path: Path) -> None:
    assert list(memory_limits(*written(tmp_path, groups, {name: "1000000\n", "memory.max": "max\n"}))) == [1_000_000]


def test_limit_of_a_hidden_ancestor_counts(tmp_path: Path) -> None:
    files = {"memory/memory.stat": "cache 1\nhierarchical_memory_limit 1000000\n"}
    assert list(memory_limits(*written(tmp_path, VERSION_1, files))) == [1_000_000]
