"""The number of children under a prefork-sized ``-c``."""

import pytest

from greenworker.isolation.allowance import ChildAllowance


@pytest.mark.parametrize(("child_bytes", "expected"), [(1, [16, 32, 40]), (50, [16, 18, 18]), (500, [8, 8, 8])])
def test_busy_children_grow_to_the_concurrency_within_the_budget(child_bytes: int, expected: list[int]) -> None:
    counts = [8]
    allowance = ChildAllowance(8, 40, 1000, lambda: counts[-1], lambda: counts[-1] * child_bytes)
    for _ in expected:
        allowance.update()
        counts.append(allowance.children())
    assert counts[1:] == expected
