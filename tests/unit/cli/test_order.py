"""Options before the command, as Celery's users type them."""

from __future__ import annotations

import pytest

from greenworker.cli.order import command_first


@pytest.mark.parametrize(
    ("typed", "run"),
    [
        ("-A proj worker -l info", "worker -A proj -l info"),
        ("--app=proj --workdir /srv worker -c 3", "worker --app=proj --workdir /srv -c 3"),
        ("-Aproj -b amqp://h -q worker", "worker -Aproj -b amqp://h -q"),
        ("-A proj inspect active", "inspect -A proj active"),
        ("-C shop.ini -A worker worker", "worker -C shop.ini -A worker"),
        ("worker -A proj", "worker -A proj"),
        ("-c 5 worker", "-c 5 worker"),
        ("-A proj", "-A proj"),
        ("-A", "-A"),
        ("--help", "--help"),
        ("", ""),
    ],
)
def test_command_is_moved_before_global_options(typed: str, run: str) -> None:
    assert command_first(typed.split()) == run.split()
