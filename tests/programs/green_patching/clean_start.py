import contextlib
import io
import sys

said = io.StringIO()
with contextlib.redirect_stderr(said):
    from greenworker.green.patching import patch

    light = set(sys.modules) & {"socket", "ssl", "threading", "select", "queue", "selectors", "logging"}
    audit = patch(sys.argv[1])
assert not light, light
assert audit.findings == () and audit.early == (), audit
import ssl
import socket
import threading
import time

for thing in (socket.socket, ssl.SSLContext.wrap_socket, time.sleep):
    assert thing.__module__.startswith(sys.argv[1]), thing
assert said.getvalue() == "", said.getvalue()
