"""Libraries find a plain process once the patches are undone, as they are in a child."""

import os
import sys
import threading

from kombu.utils.compat import detect_environment

from greenworker.green import unpatching
from tests.support.patched import POOL


def is_main_thread():
    main = threading.main_thread()
    return threading.current_thread() is main and main.ident == threading.get_ident()


def exit_with_error(*error):
    """A normal exit would wait for the green main thread."""
    sys.__excepthook__(*error)
    os._exit(1)


sys.excepthook = exit_with_error
if POOL == "gevent":
    sys.modules["gevent.subprocess"].call("true")  # from now on, the hub reaps all children
assert detect_environment() == POOL
unpatching.undo()
assert detect_environment() == "default"
if POOL == "gevent":
    assert not sys.modules["gevent.monkey"].is_module_patched("socket")
else:
    assert not sys.modules["eventlet.patcher"].is_monkey_patched("socket")
assert is_main_thread()

waiting = threading.Thread(target=threading.Event().wait, args=[20], daemon=True)
waiting.start()
pid = os.fork()
if pid == 0:
    assert is_main_thread()
    assert threading.enumerate() == [threading.main_thread()]
    assert not waiting.is_alive()
    os._exit(0)
os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
sys.modules[POOL].sleep(0.01)  # the hub's chance to reap it
assert os.waitpid(pid, 0) == (pid, 0)
os._exit(0)  # as a child does
