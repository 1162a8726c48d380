import os
import signal
import socket
import sys
import time

signal.signal(signal.SIGTSTP, signal.SIG_IGN)
signal.signal(signal.SIGTERM, lambda *_: sys.exit("$exit_code"))
supervisor = socket.socket(fileno=int(os.environ["_GREENWORKER_PLACE"].split()[-1]))
exec("$code")
REPORT = "$report"
while True:
    supervisor.sendall(REPORT.encode() + b"\n")
    time.sleep(0.5)
