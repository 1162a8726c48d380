import asyncio
import signal


async def body():
    try:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
    except RuntimeError as exc:
        return str(exc)


wakeup = signal.set_wakeup_fd(-1)
assert "reserved for the worker" in asyncio.run(body()) and signal.set_wakeup_fd(wakeup) == wakeup
