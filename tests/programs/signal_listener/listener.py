import os
import signal

from greenworker.execution.watchdog.guardian import Guardian
from greenworker.worker.process.signals import SHUTDOWN_SIGNALS, SignalListener
from tests.programs.signal_listener.common import LIBRARY, acted
from tests.support.polling import wait_until


def files():
    return len(os.listdir("/proc/self/fd"))


old = signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGUSR1, lambda *_: None)
for round in range(5):
    guardian = Guardian(LIBRARY, lambda signum: None)
    with SignalListener(SHUTDOWN_SIGNALS, acted.put, guardian):
        for signum in (signal.SIGUSR1, *SHUTDOWN_SIGNALS, signal.SIGTERM):
            os.kill(os.getpid(), signum)
            if signum != signal.SIGUSR1:  # another part's signal: not ours to act on
                assert acted.get(timeout=5) == signum, signum
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_IGN
    assert signal.set_wakeup_fd(-1) == -1
    if round == 0:
        limit = files()  # with what the threads of this round have not closed yet: four rounds would leave more
wait_until(lambda: files() <= limit, what=f"{limit} open files", state=files)
assert acted.empty()
