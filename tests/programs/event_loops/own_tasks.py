import asyncio
from asyncio import futures

from tests.programs.event_loops.common import side_by_side

looked_at, find_loop = [], futures._get_loop
futures._get_loop = lambda task: looked_at.append(task) or find_loop(task)


async def body(n):
    task = asyncio.create_task(asyncio.sleep(n))
    assert asyncio.all_tasks() == {task, asyncio.current_task()}, asyncio.all_tasks()
    await asyncio.sleep(0.05)  # for all loops to have their tasks
    assert len(asyncio.all_tasks(asyncio.get_running_loop())) == (2 if n else 1)
    return n  # asyncio.run cancels the other one


side_by_side(50, lambda n: asyncio.run(body(n)))
assert len(looked_at) < 1_000, len(looked_at)  # of the 100 tasks, 150 times: that would be 15,000
