"""asyncio was imported before patching, as by an agent in ``sitecustomize``. The argument is the pool."""

import asyncio
import sys
import threading

from greenworker.green.patching import patch

patch(sys.argv[1])
ours = asyncio.new_event_loop()
asyncio.set_event_loop(ours)
thread = threading.Thread(target=asyncio.set_event_loop, args=[asyncio.new_event_loop()])
thread.start()
thread.join(20)
assert asyncio.get_event_loop() is ours
