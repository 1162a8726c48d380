"""A native thread holds the lock of kombu's cached property and needs the hub. A green thread asks for it too."""

import asyncio
import faulthandler
import threading

from kombu.utils import cached_property

faulthandler.dump_traceback_later(20, exit=True)

has_begun, may_end = threading.Event(), threading.Event()


class Project:
    @cached_property
    def client(self):
        has_begun.set()
        assert may_end.wait(30)
        return "connected"


async def read_in_thread():
    return await asyncio.to_thread(lambda: Project().client)


found = []
native = threading.Thread(target=lambda: found.append(asyncio.run(read_in_thread())))
native.start()
assert has_begun.wait(30)
threading.Timer(0.01, may_end.set).start()
found.append(Project().client)
native.join(30)
assert found == ["connected", "connected"], found
