"""A Celery project whose tasks call a function of this module, green or in a child."""

import http.server
import os
import shutil
import ssl
import threading
import urllib.request
from pathlib import Path
from unittest import mock

import httpx
import requests
from celery import Celery
from verdicts import FOLDER, bundle, client, each, is_parsed, parsed, server, text, verdicts, write

__all__ = ["verdicts"]

app = Celery("hooks", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
AT_IMPORT = [client(bundle("private")) for _ in range(2)][-1]


def call(name):
    return globals()[name]()


app.task(name="tests.green", isolation="green")(call)
app.task(name="tests.child", isolation="process")(call)


def made_at_import():
    return [*each(AT_IMPORT, "private", "other"), is_parsed(AT_IMPORT)]


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *args):
        pass


def libraries():
    """Return the status that each library gets, and whether any of them has parsed the bundle."""
    contexts, wrap_socket = [], ssl.SSLContext.wrap_socket

    def note_context(context, *args, **kwargs):
        if not kwargs.get("server_side"):
            contexts.append(context)
        return wrap_socket(context, *args, **kwargs)

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as web:
        web.socket = server("for-private").wrap_socket(web.socket, server_side=True)
        threading.Thread(target=lambda: [web.handle_request() for _ in range(3)], daemon=True).start()
        url, path = f"https://localhost:{web.server_port}/", bundle("private")
        with (
            mock.patch.dict(os.environ, SSL_CERT_FILE=path, REQUESTS_CA_BUNDLE=path),
            mock.patch.object(ssl.SSLContext, "wrap_socket", note_context),
        ):
            statuses = [each.get(url, timeout=20).status_code for each in (requests, httpx)]
            statuses.append(urllib.request.urlopen(url, timeout=20).status)
    return [statuses, [is_parsed(context) for context in contexts]]


def directories():
    return set(Path(os.environ["TMPDIR"]).glob("greenworker-ca-*"))


def cleaned():
    """A cleaner removes one directory's files, then another directory, and others appear in its place."""
    results = []
    for mark in "files", "directory":
        path, before = write(f"# {mark} {os.getpid()}\n{text('public', 'private')}"), directories()
        waiting = [client(path) for _ in range(2)][-1]
        [outer] = directories() - before
        [inner] = outer.iterdir()
        results.append(oct(outer.stat().st_mode)[-3:])
        if mark == "files":
            for file in inner.iterdir():
                file.unlink()
        else:
            shutil.rmtree(outer)
            shutil.copytree(FOLDER / "other", inner)
        results += each(waiting, "other", "private") + each(client(path), "other", "private") + [parsed[-1]]
    shutil.rmtree(outer)
    return results


def unwritable():
    path = write(f"# unwritable\n{text('public', 'private')}")
    with mock.patch.dict(os.environ, TMPDIR=str(FOLDER / "nothing")):
        return [each(client(path), "private", "other") for _ in range(3)]


def others_run_while_parsing():
    path, ran = write(text("public", "crl") * 10), threading.Event()
    threading.Timer(0.005, ran.set).start()
    client(path)
    return ran.is_set()
