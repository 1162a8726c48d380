"""Fixtures for the embedded broker: a queue file, and a consumer of its queue ``celery``."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.broker.queue_file import Consumer


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "queue.db"


@pytest.fixture
def consumer(path: Path) -> Iterator[Consumer]:
    consumer = Consumer(path)
    yield consumer
    consumer.close()
