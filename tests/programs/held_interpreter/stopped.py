import os
import subprocess
import time

from greenworker.execution.watchdog.blocking import BUSY_CPU_SHARE
from tests.programs.held_interpreter.common import hold, looked, watch
from tests.support.polling import wait_until

subprocess.run(["sh", "-c", f"kill -STOP {os.getpid()}; sleep 0.5; kill -CONT {os.getpid()}"], check=True)
wait_until(looked)
watch.log_finished()
print("it was only stopped", flush=True)
began = time.monotonic()
cpu_before = time.thread_time()
hold(0.5)
wait_until(looked)
if time.thread_time() - cpu_before < 2 * BUSY_CPU_SHARE * (time.monotonic() - began):
    print("it was starved", flush=True)
watch.log_finished()
watch.stop()
