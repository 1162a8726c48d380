import os
import subprocess
import threading
import time

from tests.programs.held_interpreter.common import watch


def deep(levels):
    return deep(levels - 1) + 1 if levels else 0


def change_stacks():
    while True:
        deep(50)
        time.sleep(0)


for _ in range(20):
    threading.Thread(target=change_stacks, daemon=True).start()
stops = f"for i in 1 2 3 4 5; do kill -STOP {os.getpid()}; sleep 0.25; kill -CONT {os.getpid()}; sleep 0.05; done"
subprocess.run(["sh", "-c", stops], check=True)
watch.stop()
print("it lives", flush=True)
os._exit(0)
