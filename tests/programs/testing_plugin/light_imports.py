import socket
import sys
import threading


def test_it():
    loaded = {"gevent", "eventlet", "kombu", "greenworker.app", "greenworker.settings"} & set(sys.modules)
    assert not loaded
    assert "greenworker.testing.plugin" in sys.modules


def test_with_a_worker(greenworker_worker):
    assert not {"gevent", "eventlet"} & set(sys.modules)
    assert threading.Thread.__module__ == "threading" and socket.socket.__module__ == "socket"
