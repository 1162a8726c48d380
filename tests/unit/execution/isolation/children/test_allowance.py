"""The number of children that the memory budget allows."""

from types import SimpleNamespace

import pytest

from greenworker.execution.isolation.children.allowance import ChildAllowance


@pytest.mark.parametrize(("child_bytes", "expected"), [(1, [8, 16, 32, 40]), (50, [8, 16]), (100, [8]), (900, [8, 1])])
def test_children_grow_in_number_only_once_they_have_shown_their_size(child_bytes, expected):
    ages, counts = [], []

    def measure():
        return 100 + sum(child_bytes * min(age, 3) // 3 for age in ages)

    memory = SimpleNamespace(measure=measure, upper_bound=lambda: measure() + 100 * len(ages))
    allowance = ChildAllowance(1, lambda: 40, 1000, ages.__len__, memory)
    for second in range(60):
        ages[:] = [age + 1 for age in ages] + [0] * (allowance.children() - len(ages))
        allowance.update(second)
        while allowance.is_exceeded:
            ages.pop()
        if second % 4 == 0:
            counts.append(len(ages))
    assert list(dict.fromkeys(counts)) == expected
