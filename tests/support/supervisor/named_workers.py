"""A service with three named workers."""

import urllib.error
import urllib.request
from contextlib import contextmanager

from tests.support.programs import load_program
from tests.support.scene import node
from tests.support.supervisor.processes import TIMEOUT
from tests.support.worker import Worker

SOURCE = load_program("named_workers/project")
SECTIONS = """
[worker default]
queues = celery, notify
concurrency = 4

[worker ledger]
concurrency = 1

[worker export]
concurrency = 2
max_tasks_per_child = 1
soft_time_limit = 1s
nice = 5
"""


class Service:
    def __init__(self, scene):
        self.scene = scene
        self.write(SECTIONS)

    def write(self, sections, source=SOURCE):
        (self.scene.folder / "proj.py").write_text(source)
        (self.scene.folder / "service.ini").write_text(sections)

    def worker(self, *arguments, **environ):
        environ |= {"BROKER": self.scene.url, "BACKEND": self.scene.results_url, "PYTHONDONTWRITEBYTECODE": "1"}
        arguments = ["-C", "service.ini", *arguments]
        return Worker(self.scene.folder, app="proj", named=False, arguments=arguments, environ=environ)

    @contextmanager
    def running(self, *arguments, **environ):
        with self.worker(*arguments, **environ) as worker:
            worker.wait_for_line("worker processes are ready", TIMEOUT)
            yield worker

    def send(self, task, queue, *args):
        return self.scene.celery.send_task(f"proj.{task}", args, queue=queue)

    def describe(self, queue):
        return self.send("describe", queue).get(TIMEOUT)

    def events(self, *prefixes):
        lines = map(str.split, (self.scene.folder / "events").read_text().splitlines())
        return [event for _, event in lines if event.startswith(prefixes)]

    def pid_of(self, name):
        (reply,) = self.scene.celery.control.broadcast("stats", destination=[node(name)], reply=True, timeout=TIMEOUT)
        return reply[node(name)]["pid"]


def get(port, path):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{port}{path}"
        ) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
