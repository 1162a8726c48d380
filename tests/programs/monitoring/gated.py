import os
import posix

from tests.support.tasks import app


@app.task(name="gated.blocks")
def blocks(gate):
    posix.open(gate, os.O_RDONLY)  # waits in C until somebody opens it for writing
