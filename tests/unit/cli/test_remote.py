"""Argument parsing for ``greenworker inspect`` and ``control``: command lookup, and the arguments sent."""

from __future__ import annotations

from typing import Any

import pytest

from greenworker.app.remote.commands import Group
from greenworker.cli.remote import find_command, parse_command_arguments, parse_custom_arguments
from greenworker.control.command_table import CURRENT
from greenworker.errors import UsageError

SENT: dict[str, dict[str, Any]] = {
    "active": {},
    "query_task a b": {"ids": ["a", "b"]},
    "stacks": {},
    "conf yes": {"with_defaults": True},
    "conf with_defaults=no": {"with_defaults": False},
    "objgraph max_depth=3 Task 5": {"type": "Task", "num": 5, "max_depth": 3},
    "revoke a b": {"task_id": ["a", "b"]},
    "revoke a terminate=yes b signal=KILL": {"task_id": ["a", "b"], "terminate": True, "signal": "KILL"},
    "terminate a": {"task_id": ["a"], "signal": "SIGTERM"},
    "revoke_by_stamped_headers tenant=a tenant=b=c shop=1": {"headers": {"tenant": ["a", "b=c"], "shop": ["1"]}},
    "rate_limit shop.add 10/m": {"task_name": "shop.add", "rate_limit": "10/m"},
    "time_limit shop.add 30s 1m": {"task_name": "shop.add", "soft": 30.0, "hard": 60.0},
    "time_limit shop.add hard=90": {"task_name": "shop.add", "hard": 90.0},
    "add_consumer mail routing_key=a.*": {"queue": "mail", "routing_key": "a.*"},
    "pool_grow": {},
    "autoscale 10 2": {"max": 10, "min": 2},
}

WRONG = {
    "revoke": r"expected ID: task ids\nusage: greenworker control revoke ID \.\.\. \[terminate=yes\|no\]",
    "rate_limit shop.add": "expected RATE: maximum rate",
    "rate_limit shop.add fast": "rate_limit: expected a rate such as 100/s, 10/m or 1/h.*, got 'fast'",
    "time_limit shop.add soft=1x": "soft: expected a duration.*, got '1x'",
    "time_limit shop.add soft=1 soft=2": "soft is given twice",
    "pool_grow 0": "n: expected an integer from 1 .*, got '0'",
    "pool_grow 1 2": "unexpected argument '2'\nusage: greenworker control pool_grow",
    "revoke_by_stamped_headers tenant": "headers: expected HEADER=VALUE.*, got 'tenant'",
}


@pytest.mark.parametrize("line", SENT)
def test_words_parse_to_command_arguments(line: str) -> None:
    name, *words = line.split()
    assert parse_command_arguments(CURRENT[name], words) == SENT[line]


@pytest.mark.parametrize("line", WRONG)
def test_invalid_argument_error_states_expected_value(line: str) -> None:
    name, *words = line.split()
    with pytest.raises(UsageError, match=WRONG[line]):
        parse_command_arguments(CURRENT[name], words)


@pytest.mark.parametrize(
    ("group", "name", "told"),
    [
        ("inspect", "actve", "did you mean 'active'"),
        ("control", "purge", "greenworker purge --help"),
        ("inspect", "zzz", "the commands are: active, .*add --custom"),
        ("inspect", "revoke", "'revoke' belongs to another group; use: greenworker control revoke ID"),
        ("control", "stats", "greenworker inspect stats"),
    ],
)
def test_unknown_command_error_gives_a_hint(group: Group, name: str, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        find_command(group, name)


def test_custom_command_arguments_parse_as_name_value_pairs() -> None:
    words = ["n=3", "name=ann", 'tags=["a"]', "text=a=b", 'number="3"']
    expected = {"n": 3, "name": "ann", "tags": ["a"], "text": "a=b", "number": "3"}
    assert parse_custom_arguments(words) == expected
    for wrong in ("3", "=3", "a-b=3"):
        with pytest.raises(UsageError, match=f"expected NAME=VALUE .*, got '{wrong}'"):
            parse_custom_arguments([wrong])
