"""Imports clients after the project has patched the process itself."""

from self_patching import app, task

# isort: split
import os
import socket
import ssl
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from socket import create_connection
from ssl import SSLContext
from threading import Event, Lock, Thread
from time import sleep

import httpx
import requests

__all__ = ["app"]
CA = os.environ["CA"]
context = ssl.create_default_context(cafile=CA)
client = httpx.Client(verify=context)
executor = ThreadPoolExecutor(2)
event = Event()


@task
def fetch(self, url):
    return [
        requests.post(url, b"{}", verify=CA, timeout=10).status_code,
        client.post(url, content=b"{}").status_code,
        executor.submit(urllib.request.urlopen, url, b"{}", timeout=10, context=context).result(20).status,
    ]


@task
def names_imported_earlier(self):
    assert (SSLContext, Lock, Thread) == (ssl.SSLContext, threading.Lock, threading.Thread)
    assert (sleep, create_connection) == (time.sleep, socket.create_connection)
    threading.Timer(0.01, event.set).start()
    return event.wait(10)
