"""A Celery project whose tasks call outside services."""

import socket
import subprocess
import sys
from contextlib import contextmanager

from tests.support.programs import load_program
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import Worker, environment


class Shop:
    def __init__(self, scene):
        self.scene = scene
        self.client = scene.celery
        self.environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "no_proxy": "", "NO_PROXY": ""}

    def worker(self, *arguments, name="worker", **sections):
        ini = {"task child.*": {"isolation": "process"}, "task green.*": {"thread_safe": "yes"}, **sections}
        files = {"shop.py": load_program("services/shop")}
        options = {"ini": ini, "files": files, "environ": self.environ, "arguments": arguments, "name": name}
        return Worker(self.scene.folder, app="shop", **options)

    def run(self, task, *args, count=1):
        results = [self.client.send_task(task, args, priority=number % 2 * 9) for number in range(count)]
        return [each.get(60) for each in results]

    def inspect(self, command):
        (reply,) = self.client.control.broadcast(command, reply=True, limit=1, timeout=30)[0].values()
        return reply

    def command(self, *words):
        command = [sys.executable, "-m", "greenworker", *words, "-A", "shop"]
        environ = environment(self.scene.folder, {**self.environ, "COLUMNS": "150"})
        return subprocess.run(
            command, cwd=self.scene.folder, env=environ, capture_output=True, text=True, timeout=60, check=False
        )


@contextmanager
def closed_port():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", free_port()))
        yield f"127.0.0.1:{closed.getsockname()[1]}"
