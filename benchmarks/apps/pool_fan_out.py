"""The limit for deliveries: a bare gevent pool that has all its URLs at the start, and no broker after that.

Run as ``python -m gevent.monkey --module benchmarks.apps.pool_fan_out``.
"""

from __future__ import annotations

import base64
import json

import gevent
import redis
from gevent.pool import Pool

from benchmarks.work import BROKER
from benchmarks.work_fan_out import SLOTS, deliver

messages = redis.Redis.from_url(BROKER).lrange("celery", 0, -1)
urls = [json.loads(base64.b64decode(json.loads(message)["body"]))[0][0] for message in messages]
del messages
pool = Pool(SLOTS)
for url in urls:
    pool.spawn(deliver, url)
gevent.sleep(600)
