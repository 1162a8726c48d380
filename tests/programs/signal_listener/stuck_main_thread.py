import os
import signal
import time

from greenworker.execution.watchdog.guardian import Guardian
from greenworker.worker.process.signals import SHUTDOWN_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted
from tests.programs.signal_listener.stuck import stuck

began = time.monotonic()
guardian = Guardian(LIBRARY, lambda signum: 0.3)
with SignalListener(SHUTDOWN_SIGNALS, acted.put, guardian):
    os.kill(os.getpid(), signal.SIGTERM)
    stuck()
