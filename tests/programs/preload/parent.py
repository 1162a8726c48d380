"""Uses what a prefork project has once, in its parent process."""

import atexit
import multiprocessing
import os
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import billiard
from celery import signals
from proj import app, note

lock = multiprocessing.Lock()
counter = multiprocessing.Value("i", 0)
folder = tempfile.TemporaryDirectory(dir=".")
certificate = Path(f"certificate-{os.getpid()}")
certificate.touch()
atexit.register(certificate.unlink)
atexit.register(note, "atexit")
settings = {}


class Metrics(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % os.getpid())


def serve(port):
    threading.Thread(target=HTTPServer(("127.0.0.1", port), Metrics).serve_forever, daemon=True).start()


if "IMPORT_PORT" in os.environ:
    serve(int(os.environ["IMPORT_PORT"]))


@signals.worker_init.connect
def configure(**_):
    settings["configured"] = True


@signals.worker_ready.connect
def clear_locks(sender, **_):
    time.sleep(0.3)
    serve(int(os.environ["READY_PORT"]))
    sender.app.send_task("proj.greet")
    note("cleared")


@signals.worker_ready.connect
def add_queue(sender, **_):
    sender.add_task_queue(f"extra-{sender.hostname.partition('@')[0]}")


@signals.worker_process_init.connect
def connect_late(**_):
    signals.worker_ready.connect(lambda **_: note("late"), weak=False)


@app.task(name="proj.greet")
def greet():
    note("greeted")


@app.task(name="proj.asks")
def asks():
    return app.send_task("proj.is_held").get(30, disable_sync_subtasks=False)


def use():
    with lock:
        counter.value += 1
        count = counter.value
    has_files = certificate.exists() and Path(folder.name).exists()
    return {"count": count, "index": billiard.current_process().index, "is_whole": has_files and settings["configured"]}
