import asyncio
import posix

from tests.programs.event_loops.common import side_by_side


async def body(n):
    process = await asyncio.create_subprocess_exec("sh", "-c", f"cat; exit {n}", stdin=-1, stdout=-1)
    echo, _ = await process.communicate(b"x" * 200_000)  # more than a pipe takes
    return process.returncode if len(echo) == 200_000 else None


side_by_side(5, lambda n: asyncio.run(body(n)))


async def reaped_by_another():
    process = await asyncio.create_subprocess_exec("cat", stdin=-1)
    process.stdin.transport.get_extra_info("pipe").close()
    posix.waitpid(process.pid, 0)  # it blocks, so the loop's own wait comes too late, as after Popen.poll
    return await asyncio.wait_for(process.wait(), 10)


assert asyncio.run(reaped_by_another()) == 255
