"""ConnectionPool: which connection a caller gets, and how callers wait for it and for PublishBatcher."""

from __future__ import annotations

import time

import pytest

from greenworker.broker.connection_pool import ConnectionPool
from tests.support.greenproc import each_pool, green_pools, pool_scene
from tests.support.programs import load_program


class Open:
    is_dropped = False

    def drop(self) -> None:
        self.is_dropped = True

    def is_lost(self) -> bool:
        return False


class Lost(Open):
    def is_lost(self) -> bool:
        return True


class Interrupted(Open):
    def is_lost(self) -> bool:
        raise KeyboardInterrupt


def pool_of(*connections: Open | None) -> ConnectionPool[Open]:
    pool: ConnectionPool[Open] = ConnectionPool(len(connections))
    for _ in connections:
        pool.acquire(time.monotonic())
    for each in connections:
        pool.release(each, usable=True)
    return pool


@pytest.mark.parametrize("last", [None, Lost()], ids=["failed connect", "lost"])
def test_open_connection_is_preferred(last: Open | None) -> None:
    connection = Open()
    pool = pool_of(connection, last)
    assert [pool.acquire(time.monotonic()) for _ in range(2)] == [connection, None]


def test_interrupted_check_of_a_connection_releases_its_permit() -> None:
    connection = Interrupted()
    pool = pool_of(connection)
    with pytest.raises(KeyboardInterrupt):
        pool.acquire(time.monotonic())
    assert pool.acquire(time.monotonic()) is None
    assert connection.is_dropped


@pytest.mark.full
@each_pool
def test_waiters_wake_rarely_and_keep_their_places(pool: str) -> None:
    pool_scene(pool, load_program("connection_pool/waiters"))


@pytest.mark.full
@green_pools
def test_waiters_outlast_killed_neighbors_and_a_blocked_event_loop(pool: str) -> None:
    pool_scene(pool, load_program("connection_pool/disturbed"))
