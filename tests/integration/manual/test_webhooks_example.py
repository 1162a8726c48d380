"""``examples/webhooks`` on two workers, against stand-ins for the egress proxy and for the customers' endpoints."""

from __future__ import annotations

import base64
import hmac
import io
import itertools
import json
import select
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest

from tests.support.polling import wait_until
from tests.support.worker import REPOSITORY, environment

pytestmark = pytest.mark.full

EVENTS = 20  # for each customer, before the kill and again after the deploy
WORKING = ("healthy", "flaky", "busy", "trickling", "endless", "held")
BROKEN = ("dead", "redirecting", "inward")
RETRY_AFTER = 2
SECTIONS = {
    "broker": {"lease_timeout": "4s"},
    # On a busy machine, a new child needs seconds for its first call. With a lower limit, good endpoints are given up.
    "task webhooks.tasks.deliver": {"retry_backoff": "100ms, 100ms, 4s, 4s, 1h", "soft_time_limit": "9s"},
    "limit webhooks.tasks.deliver": {
        "pause_after": "3 failures in 1h per argument customer",
        "max_pause": "1s",
        "give_up_after": "7s",
    },
}


class Call(NamedTuple):
    number: int
    event_id: str
    at: float


class Quiet(BaseHTTPRequestHandler):
    def answer(self, status, **headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()

    def log_message(self, *args):
        pass


class EgressProxy(Quiet):
    """Forwards to the receiver whatever is for the host ``customers.test``, and refuses the rest."""

    rbufsize = 0  # the body is relayed from the socket

    def do_POST(self):
        url = urlsplit(self.path)
        if url.hostname != "customers.test":
            io.BufferedReader(self.rfile).read(int(self.headers["Content-Length"]))
            self.answer(407)
            return
        with socket.create_connection(self.server.receiver) as receiver, suppress(ConnectionError):
            receiver.sendall(f"POST {url.path} HTTP/1.1\r\n".encode() + self.headers.as_bytes())
            other_end = {receiver: self.connection, self.connection: receiver}
            while ready := select.select(list(other_end), [], [], 60)[0]:
                if not (data := ready[0].recv(65_536)):
                    return
                other_end[ready[0]].sendall(data)


class Receiver(Quiet):
    """Each customer's endpoint behaves as its name says."""

    def do_POST(self):
        customer = self.path.strip("/")
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if not self.is_signed(customer, body):
            self.answer(401)
            return
        call = Call(json.loads(body)["data"]["number"], self.headers["webhook-id"], time.monotonic())
        calls = self.server.calls[customer]
        is_first_try = call.number not in [each.number for each in calls]
        calls.append(call)
        with suppress(ConnectionError):  # the sender hangs up on replies that do not end
            if not self.refuse(customer, call.number, is_first_try):
                self.server.accepted[customer].append(call)
                self.answer(200)
                if customer == "endless":
                    self.flood()

    def is_signed(self, customer, body):
        timestamp = self.headers["webhook-timestamp"]
        signed = b".".join([self.headers["webhook-id"].encode(), timestamp.encode(), body])
        expected = b"v1," + base64.b64encode(hmac.digest(key_of(customer), signed, "sha256"))
        return self.headers["webhook-signature"].encode() == expected and abs(time.time() - int(timestamp)) < 5

    def refuse(self, customer, number, is_first_try):
        if customer == "flaky" and is_first_try and number % 3 == 0:
            self.answer(500)
        elif customer == "busy" and is_first_try and number == 2:
            self.answer(429, Retry_After=RETRY_AFTER)
        elif customer == "trickling" and is_first_try and number == 0:
            self.trickle()
        elif customer == "held" and is_first_try and number == EVENTS // 2:
            self.server.is_held.set()
            self.trickle()
        elif customer == "dead" and not self.server.is_repaired:
            self.answer(503)
        elif customer == "redirecting":
            self.answer(307, Location="/healthy")
            self.flood()
        else:
            return False
        return True

    def trickle(self):
        self.wfile.write(b"HTTP/1.1 200 OK\r\nSlow: ")
        while not select.select([self.connection], [], [], 0.1)[0]:
            self.wfile.write(b"z")

    def flood(self):
        for _ in range(1_000):
            self.wfile.write(bytes(100_000))
        self.server.has_sent_all = True


def key_of(customer):
    return customer.encode().ljust(32, b"\xff")


@contextmanager
def serving(handler, **attributes):
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.socket.listen(100)
        vars(server).update(attributes)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def receiver():
    records = {"calls": defaultdict(list), "accepted": defaultdict(list), "is_held": threading.Event()}
    with serving(Receiver, **records, is_repaired=False, has_sent_all=False) as server:
        yield server


@pytest.fixture
def environ(receiver, tmp_path):
    urls = {customer: f"http://customers.test/{customer}" for customer in WORKING + BROKEN}
    urls["inward"] = f"http://127.0.0.1:{receiver.server_port}/inward"
    endpoints = {
        customer: {"url": url, "secret": f"whsec_{base64.b64encode(key_of(customer)).decode()}"}
        for customer, url in urls.items()
    }
    file = tmp_path / "endpoints.json"
    file.write_text(json.dumps(endpoints))
    with serving(EgressProxy, receiver=receiver.server_address) as proxy:
        yield {
            "WEBHOOK_PROXY": f"http://127.0.0.1:{proxy.server_port}",
            "WEBHOOK_ENDPOINTS": str(file),
            "NO_PROXY": "*",
        }


@pytest.mark.parametrize(("broker", "isolation"), [("sqlite", "green"), ("redis", "process"), ("postgresql", "green")])
def test_no_event_is_lost_or_out_of_order_through_a_kill_and_a_deploy(broker, isolation, receiver, environ, open_scene):
    task = {"isolation": isolation, "history": "1h"}
    worker = {"concurrency": 4, **({"children": 4} if isolation == "process" else {})}
    scene = open_scene(broker, app="webhooks.tasks", task=task, worker=worker, **SECTIONS)
    shutil.copytree(REPOSITORY / "examples" / "webhooks", scene.folder / "webhooks")
    ids = defaultdict(list)

    def evaluate(expression):
        """Run it in a new process, as a web application would."""
        variables = environment(scene.folder, {**environ, "GREENWORKER_BROKER_URL": scene.url})
        program = f"import json; from webhooks.tasks import *; print(json.dumps({expression}))"
        return json.loads(subprocess.check_output([sys.executable, "-"], input=program, text=True, env=variables))

    def send(numbers):
        events = f"[send(customer, 'order.paid', {{'number': number}}) for number in {numbers}]"
        for customer, sent in evaluate(f"{{customer: {events} for customer in {WORKING + BROKEN}}}").items():
            ids[customer] += sent

    def log():
        return "\n".join(worker.output for worker in scene.workers)

    def wait_for_all(customer):
        def accepted():
            return [event_id for event_id, _ in itertools.groupby(c.event_id for c in receiver.accepted[customer])]

        def story():
            words = (*ids[customer], f"for {customer}", "ERROR")
            return "\n".join(sorted(line for line in log().splitlines() if any(each in line for each in words)))

        wait_until(lambda: ids[customer][-1] in accepted(), 40, f"the events of {customer}", story)
        assert accepted() == ids[customer]
        numbers = [call.number for call in receiver.calls[customer]]
        assert numbers == sorted(numbers)

    workers = scene.start("first", "second", environ=environ)
    send(range(EVENTS))
    assert receiver.is_held.wait(30), log()
    runs = [worker.output.count(f"[{ids['held'][EVENTS // 2]}] received") for worker in workers]
    holder = workers.pop(runs.index(max(runs)))
    holder.kill()
    scene.start("third", environ=environ)
    assert workers[0].stop() == 0
    scene.start("fourth", environ=environ)
    send(range(EVENTS, 2 * EVENTS))

    for customer in WORKING:
        wait_for_all(customer)
    refused, repeated = [call.at for call in receiver.calls["busy"] if call.number == 2][:2]
    assert repeated - refused >= RETRY_AFTER
    assert not receiver.has_sent_all

    wait_until(lambda: all(f"Dear {customer}," in log() for customer in BROKEN), 40, "the mails", log)
    assert log().count("Dear ") == len(BROKEN)
    assert {call.number for call in receiver.calls["dead"] + receiver.calls["redirecting"]} == {0}
    assert not receiver.calls["inward"]
    receiver.is_repaired = True
    assert evaluate("replay('dead')")
    wait_for_all("dead")

    def attempts():
        return evaluate("[(each.task_id, each.state, each.error) for each in attempts('dead')]")

    wait_until(lambda: attempts()[0] == [ids["dead"][-1], "SUCCESS", None], 30, "the history", attempts)
    event_id, state, error = attempts()[2 * EVENTS]
    assert (event_id, state) == (ids["dead"][0], "RETRY")
    assert "503" in error
