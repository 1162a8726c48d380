import subprocess

from tests.programs.held_interpreter.common import hold, watch

child = subprocess.Popen(["sh", "-c", "sleep 0.7; echo more than half is over"])
hold(1.0)
child.wait()
watch.stop()
