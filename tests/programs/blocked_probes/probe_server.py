"""A Celery project with its own HTTP probe, which passes once a boot step has started."""

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from celery import Celery, bootsteps, signals

app = Celery("shop", broker=os.environ["BROKER"])
started = []


class Probe(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if started else 503)
        self.end_headers()


def serve(**_):
    server = HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Probe)
    threading.Thread(target=server.serve_forever, daemon=True).start()


class Health(bootsteps.StartStopStep):
    def start(self, worker):
        started.append(True)
        if os.environ["OPENED_IN"] == "step":
            serve()


app.steps["worker"].add(Health)
if os.environ["OPENED_IN"] != "step":
    getattr(signals, os.environ["OPENED_IN"]).connect(serve)
