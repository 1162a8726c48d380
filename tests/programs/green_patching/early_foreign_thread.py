"""A profiler's native thread has asked for ``current_thread`` before patching, and the process forks afterwards."""

import _thread
import os
import sys
import threading

from greenworker.green.patching import patch

has_asked, forever = _thread.allocate_lock(), _thread.allocate_lock()
has_asked.acquire()
forever.acquire()
_thread.start_new_thread(lambda: (threading.current_thread(), has_asked.release(), forever.acquire()), ())
has_asked.acquire()

patch("gevent")
errors = []
sys.unraisablehook = errors.append
if (pid := os.fork()) == 0:
    os._exit(len(errors))
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), "errors")
