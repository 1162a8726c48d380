import os
import posix
import threading  # posix: eventlet's os.read is green

from tests.support.tasks import app


@app.task(name="stuck.read")
def read(in_thread):
    reader, _writer = os.pipe()
    if not in_thread:
        posix.read(reader, 1)
    thread = threading.Thread(target=posix.read, args=(reader, 1))
    thread.start()
    thread.join()
