import os
import signal

from greenworker.watchdog.guardian import Guardian
from greenworker.worker.process.signals import END_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted


def act(signum):
    acted.put(signum)
    if signum == signal.SIGTERM:
        raise RuntimeError("broken action")


with SignalListener(END_SIGNALS, act, Guardian(LIBRARY, lambda signum: None)):
    for signum in (signal.SIGTERM, signal.SIGQUIT):
        os.kill(os.getpid(), signum)
        assert acted.get(timeout=5) == signum
