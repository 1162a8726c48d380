import asyncio
import logging
import sys
import time

import redis.asyncio
import sqlalchemy

from greenworker.integrations import pools
from tests.programs.libraries.common import concurrently, raises

URL, TIMEOUT = sys.argv[1], 2.0
logging.basicConfig(stream=sys.stdout, format="%(message)s")


def sql_pool(timeout):
    engine = sqlalchemy.create_engine(
        "sqlite://", poolclass=sqlalchemy.QueuePool, pool_size=1, max_overflow=1, pool_timeout=timeout
    )
    return engine.connect, lambda connection: connection.close()


def redis_pool(kind, **options):
    pool = kind.from_url(URL, max_connections=2, **options)
    command = ["PING"] if redis.VERSION < (5, 3) else []
    return lambda: pool.get_connection(*command), pool.release


def all_pools(timeout):
    pools.REDIS_TIMEOUT = timeout
    return (
        sql_pool(timeout),
        redis_pool(redis.ConnectionPool),
        redis_pool(redis.BlockingConnectionPool, timeout=timeout),
    )


def backlog(take, release):
    """The last task waits for longer than the timeout."""

    def task(_):
        connection = take()
        time.sleep(TIMEOUT / 20)
        release(connection)

    concurrently(task, 50)


each = all_pools(TIMEOUT)
concurrently(lambda number: backlog(*each[number]), len(each))

for take, _ in all_pools(0.01):
    held = take(), take()
    for _ in range(2):
        raises((sqlalchemy.exc.TimeoutError, redis.ConnectionError), take)


async def too_many():
    client = redis.asyncio.Redis.from_url(URL, max_connections=2)
    await asyncio.gather(*(client.ping() for _ in range(5)), return_exceptions=True)
    await client.connection_pool.disconnect()


asyncio.run(too_many())
