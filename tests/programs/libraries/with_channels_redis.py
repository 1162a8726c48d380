import sys

from asgiref.sync import async_to_sync
from channels_redis.core import RedisChannelLayer

from tests.programs.libraries.common import concurrently

layer = RedisChannelLayer(hosts=[sys.argv[1]], capacity=1000)
async_to_sync(layer.group_add)("table", "browser")


async def broadcast(number):
    await layer.group_send("table", {"type": "update", "number": number})
    await layer.close_pools()


async def receive(count):
    return [(await layer.receive("browser"))["number"] for _ in range(count)]


concurrently(lambda number: async_to_sync(broadcast)(number), 30)
assert sorted(async_to_sync(receive)(30)) == list(range(30))
