import os
import subprocess

from tests.programs.held_interpreter.common import hold, looked, watch
from tests.support.polling import wait_until

subprocess.run(["sh", "-c", f"kill -STOP {os.getpid()}; sleep 0.5; kill -CONT {os.getpid()}"], check=True)
wait_until(looked)
watch.log_finished()
print("it was only stopped", flush=True)
hold(0.5)
wait_until(looked)
watch.log_finished()
watch.stop()
