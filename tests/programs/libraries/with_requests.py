import os
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import requests
import urllib3
from greenlet import getcurrent

from tests.programs.libraries.common import concurrently, raises
from tests.support.patched import POOL


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        time.sleep(0)
        body = f"{self.path} {self.client_address[1]}".encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))


ThreadingHTTPServer.request_queue_size = 50
server = ThreadingHTTPServer(("127.0.0.1", 0), Echo)
threading.Thread(target=server.serve_forever, daemon=True).start()
URL = f"http://127.0.0.1:{server.server_port}/"


def is_proxied():
    return requests.get(URL, timeout=30).text.startswith("http://")


def functions_called_by(function):
    names, caller = [], getcurrent()

    def note(frame, event, _):
        if event == "call" and getcurrent() is caller:
            names.append(frame.f_code.co_qualname)

    sys.setprofile(note)
    function()
    sys.setprofile(None)
    return names


def proxies_follow_the_environment():
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    assert not is_proxied()
    os.environ["http_proxy"] = URL
    assert is_proxied()
    requests.utils.getproxies().clear()
    assert is_proxied()
    os.environb[b"no_proxy"] = b"127.0.0.1"
    assert not is_proxied()
    del os.environ["no_proxy"]
    os.environ["http_proxy"] = ""
    assert not is_proxied()
    real = os.environ
    vars(os)["environ"] = {"http_proxy": URL}
    assert is_proxied()
    vars(os)["environ"] = real


def a_call_skips_the_waste():
    assert not is_proxied()
    names = functions_called_by(is_proxied)
    assert "getproxies_environment" not in names
    assert "Queue.put" not in names or urllib3.__version__.startswith("1.")
    if POOL == "gevent":
        assert names.count("Timeout.start") == 1  # for connecting


def pools_keep_their_limits():
    def ports_of(pool, count):
        return set(concurrently(lambda _: pool.request("GET", "/").data.split()[1], count))

    blocking = urllib3.connection_from_url(URL, maxsize=2, block=True, timeout=30)
    assert len(ports_of(blocking, 10)) == 2
    plain = urllib3.connection_from_url(URL, maxsize=2, timeout=30)
    first = ports_of(plain, 10)
    assert len(first) > 2 == plain.pool.qsize()
    assert ports_of(plain, 2) < first


def timeouts_fire_once():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for scheme in "http", "https":
            url = f"{scheme}://127.0.0.1:{silent.getsockname()[1]}/"
            raises(requests.Timeout, lambda url=url: requests.get(url, timeout=0.05))
    ours, theirs = socket.socketpair()
    for timeout, delay in (1.0, 0), (30, 1.1):  # the first wait's timer would hit the second
        ours.settimeout(timeout)
        threading.Timer(delay + 0.001, theirs.send, [b"x"]).start()
        while True:
            try:
                assert ours.recv(1) == b"x"
                break
            except TimeoutError:
                assert not delay, "only a stall of the machine may end the first wait, and nothing the second"


proxies_follow_the_environment()
a_call_skips_the_waste()
pools_keep_their_limits()
if POOL == "gevent":
    timeouts_fire_once()
