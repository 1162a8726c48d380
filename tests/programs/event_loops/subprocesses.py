import asyncio

from tests.programs.event_loops.common import side_by_side


async def body(n):
    process = await asyncio.create_subprocess_exec("sh", "-c", f"cat; exit {n}", stdin=-1, stdout=-1)
    echo, _ = await process.communicate(b"x" * 200_000)  # more than a pipe takes
    return process.returncode if len(echo) == 200_000 else None


side_by_side(5, lambda n: asyncio.run(body(n)))
