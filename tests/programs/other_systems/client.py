import asyncio

from shop import add, app, double, flaky, once

from greenworker import chord


async def from_asyncio():
    result = await add.adelay(3, 4)
    return await result.aget(timeout=30)


results = [
    add.delay(1, 2),
    *[add.apply_async((2, 2), countdown=3) for _ in range(3)],  # more than the worker's deferred_limit
    double.delay(4),
    flaky.delay(),
    once.delay(),
    chord([add.s(1, 1)], double.si(5)).delay(),
]
print(*[result.get(timeout=30) for result in results], asyncio.run(from_asyncio()))
add.apply_async((0, 0), countdown=3600).revoke()
app.close()
