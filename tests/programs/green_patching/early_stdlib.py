import sys
import socket
import threading
import queue
from greenworker.green.patching import patch

findings = patch(sys.argv[1])
assert findings == (), findings
