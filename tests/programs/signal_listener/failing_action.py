import os
import signal

from greenworker.execution.watchdog.guardian import Guardian
from greenworker.worker.process.signals import SHUTDOWN_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted


def act(signum):
    acted.put(signum)
    if signum == signal.SIGTERM:
        raise RuntimeError("broken action")


with SignalListener(SHUTDOWN_SIGNALS, act, Guardian(LIBRARY, lambda signum: None)):
    for signum in (signal.SIGTERM, signal.SIGQUIT):
        os.kill(os.getpid(), signum)
        assert acted.get(timeout=5) == signum
