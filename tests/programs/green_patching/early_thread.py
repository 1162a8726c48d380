import sys
import threading

stop = threading.Event()
thread = threading.Thread(target=stop.wait, args=(5,), name="sampler", daemon=True)
thread.start()
from greenworker.green.patching import patch

for finding in patch(sys.argv[1]):
    print(finding)
