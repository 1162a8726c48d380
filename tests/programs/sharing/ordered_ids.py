"""Libraries that keep their last id. None of these tasks may be reported."""

from time import sleep

import snowflake
import ulid
import uuid6
from celery import Celery

app = Celery(fixups=())
snowflakes = snowflake.SnowflakeGenerator(1)


def twice(generate):
    generate()
    sleep(0.002)
    generate()


@app.task
def with_uuid6(n):
    for generate in uuid6.uuid6, uuid6.uuid7, uuid6.uuid8:
        twice(generate)


@app.task
def with_ulid(n):
    twice(ulid.ULID)


@app.task
def with_snowflake(n):
    twice(snowflakes.__next__)
