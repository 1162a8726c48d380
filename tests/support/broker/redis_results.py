"""Helpers for tests of the Redis result store."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.redis.results import RedisResults
from greenworker.broker.results.store import ResultsOptions
from greenworker.protocol.results import SUCCESS, ResultMeta

NOW = datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)
Make = Callable[..., RedisResults]


def meta(task_id: str, result: Any = None, status: str = SUCCESS, **more: Any) -> ResultMeta:
    """Return the result record of a task that finished at NOW."""
    return ResultMeta(task_id, status, result, date_done=NOW, **more)


@contextlib.contextmanager
def making(default_url: str) -> Iterator[Make]:
    """Yield a factory of stores, which use ``default_url`` by default. Stop them all on exit."""
    made: list[RedisResults] = []

    def make_one(url: str = default_url, tls_ca: str | None = None, **options: Any) -> RedisResults:
        connecting = ConnectionOptions(tls_ca=tls_ca, section="results")
        results = make_driver([url], connecting).result_store(ResultsOptions(create=True, **options))
        assert isinstance(results, RedisResults)
        made.append(results)
        results.start()
        return results

    try:
        yield make_one
    finally:
        for each in made:
            each.stop()


def stored(results: RedisResults, *metas: ResultMeta) -> None:
    """Store records and wait until Redis has them."""
    for each in metas:
        results.store(each)
    assert results.flush(10)
