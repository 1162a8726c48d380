"""Checks how urllib3 tells whether an idle connection is still open."""

import socket

import greenlet
from urllib3.connection import HTTPConnection

connection = HTTPConnection("localhost")
connection.sock, server = socket.socketpair()
switches = []
greenlet.settrace(lambda event, arguments: switches.append(event))
assert connection.is_connected
server.close()
assert not connection.is_connected
greenlet.settrace(None)
assert not switches
