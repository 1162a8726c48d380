"""A Celery project whose task blocks the event loop until the test lets it go."""

import asyncio
import os
from pathlib import Path

from celery import Celery

app = Celery("shop")
app.conf.update("$settings")
fork = vars(os)["fork"]  # a task that visibly forks would start in a child


@app.task
def compute(gate):
    asyncio.run(asyncio.to_thread(int))  # from now on, green sockets in any thread need the event loop
    print("computing", flush=True)
    while not Path(gate).exists():
        sum(range(500_000))
        if Path("fork").exists():
            Path("fork").unlink()
            if fork() == 0:
                os.write(1, b"forked\n")
                os._exit(0)
    print("computed", flush=True)
