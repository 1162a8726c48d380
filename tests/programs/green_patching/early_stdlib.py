import sys
import socket
import threading
import queue
from greenworker.green.patching import patch

audit = patch(sys.argv[1])
assert {"socket", "threading", "queue"} <= set(audit.early), audit
assert audit.findings == (), audit
