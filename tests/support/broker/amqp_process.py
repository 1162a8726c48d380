"""Runs a program against RabbitMQ in a process that is patched for a pool."""

from __future__ import annotations

from pathlib import Path

from tests.support.greenproc import run_patched


def run(pool: str, source: str, *argv: str | Path) -> str:
    """Run ``source`` and return its output. The first of ``argv`` becomes ``URL`` in ``programs/amqp_common.py``."""
    return run_patched(pool, source, *map(str, argv))
