import contextlib
import io
import os
import sys

os.environ.pop("PYTEST_CURRENT_TEST", None)  # with it, eventlet does not report the locks that it could not replace
said = io.StringIO()
with contextlib.redirect_stderr(said):
    from greenworker.green.patching import patch

    too_early = {"socket", "ssl", "threading", "select", "queue", "selectors", "signal", "subprocess", "logging"}
    imported = set(sys.modules) & too_early
    findings = patch(sys.argv[1])
assert not imported, imported
assert findings == (), findings
import ssl
import socket
import threading
import time

for thing in (socket.socket, ssl.SSLContext.wrap_socket):
    assert thing.__module__.startswith(sys.argv[1]), thing
assert time.sleep.__globals__["__name__"].startswith(sys.argv[1])
assert "Event" in repr(threading.Event())
assert said.getvalue() == "", said.getvalue()
