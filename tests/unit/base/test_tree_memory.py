"""What counts against the memory budget, and its default."""

import subprocess
import sys

import pytest

from greenworker.base.resources import default_memory_budget
from greenworker.base.tree_memory import TreeMemory
from tests.support.programs import load_program


def test_descendants_count_but_shared_pages_only_once_and_the_page_cache_not_at_all(tmp_path):
    """The program holds 100 MiB, maps a file of as much, and forks two processes that each add 50 MiB."""
    command = [sys.executable, "-S", "-c", load_program("services/memory_tree")]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout.read(2) == b".."
        assert 200 < TreeMemory(program.pid).measure() >> 20 < 230


@pytest.mark.parametrize(("limit", "budget"), [(512 << 20, 384 << 20), ("max", 1 << 30), (2**63 - 4096, 1 << 30)])
def test_default_budget(tmp_path, limit, budget):
    (tmp_path / "groups").write_text("0::/\n")
    (tmp_path / "memory.max").write_text(f"{limit}\n")
    (tmp_path / "meminfo").write_text("MemFree: 1 kB\nMemAvailable: 2097152 kB\n")
    assert default_memory_budget(tmp_path / "groups", tmp_path, tmp_path / "meminfo") == budget
