import logging
import os
import signal
import threading

from greenworker.execution.watchdog.guardian import Guardian
from greenworker.service.logs import set_up
from greenworker.settings.model import LogSettings
from greenworker.worker.process.signals import SHUTDOWN_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted

os.dup2(1, 2)  # what is said on standard error is what this test looks at
set_up(LogSettings(format="json"), LIBRARY)
real_exit, os._exit = os._exit, lambda code: (os.write(1, f"exit {code}".encode()), real_exit(0))


def hold_the_log():
    logging.getLogger().handlers[0].acquire()
    held.set()
    never.wait()


held, never = threading.Event(), threading.Event()
threading.Thread(target=hold_the_log, daemon=True).start()
assert held.wait(10)
with SignalListener(SHUTDOWN_SIGNALS, acted.put, Guardian(LIBRARY, lambda signum: 0.2)):
    os.kill(os.getpid(), signal.SIGTERM)
    while True:
        sum(range(100))
