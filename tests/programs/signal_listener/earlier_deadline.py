import os
import signal

from greenworker.execution.watchdog.guardian import Guardian
from greenworker.worker.process.signals import SHUTDOWN_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted
from tests.programs.signal_listener.stuck import stuck

guardian = Guardian(LIBRARY, lambda signum: 1000.0)
with SignalListener(SHUTDOWN_SIGNALS, acted.put, guardian):
    os.kill(os.getpid(), signal.SIGTERM)
    assert acted.get(timeout=5) == signal.SIGTERM
    guardian.exit_within(0.2)
    guardian.exit_within(500.0)
    guardian.exit_code = 3
assert guardian.has_deadline
assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL, "told to end: one more TERM changes nothing"
os.kill(os.getpid(), signal.SIGTERM)
stuck()
