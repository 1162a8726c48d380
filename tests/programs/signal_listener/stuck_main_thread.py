import os
import signal
import time

from greenworker.watchdog.guardian import Guardian
from greenworker.worker.process.signals import END_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted
from tests.programs.signal_listener.stuck import stuck

began = time.monotonic()
guardian = Guardian(LIBRARY, lambda signum: 0.3)
with SignalListener(END_SIGNALS, acted.put, guardian):
    os.kill(os.getpid(), signal.SIGTERM)
    stuck()
