"""A Celery project whose tasks hold sockets, and which uses kombu in a task and in a boot step."""

import contextlib
import os
import select
import socket
import subprocess

import kombu.transport.redis  # noqa: F401 - it chooses its way to poll now, while the process is patched
from celery import Celery, bootsteps
from kombu import Consumer, Exchange, Queue

app = Celery("shop", broker=os.environ.get("BROKER"), backend=os.environ["BACKEND"])
NOTES = Queue("notes", Exchange("notes"), "notes")
OPENED_AT_IMPORT = [socket.socket() for _ in range(int(os.environ.get("SOCKETS_AT_IMPORT", "0")))]
app.conf.beat_schedule = {"tick": {"task": "shop.tick", "schedule": 0.5}}


def note(text):
    with open(os.environ["TASK_JOURNAL"], "a") as journal:
        journal.write(f"{text}\n")


class Notes(bootsteps.ConsumerStep):
    def get_consumers(self, channel):
        return [Consumer(channel, queues=[NOTES], callbacks=[self.on_note], accept=["json"])]

    def on_note(self, body, message):
        note(body)
        message.ack()


app.steps["consumer"].add(Notes)


@app.task(ignore_result=True)
def hold(port):
    """Wait for the server to answer. For each "+" that it sends first, open another connection."""
    with contextlib.ExitStack() as stack:
        call = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=800))
        while call.recv(1) == b"+":
            stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=800))
    note("answered")


@app.task
def use_kombu(text):
    """Pass a message through a queue on a new connection, and then to the boot step."""
    with app.connection_for_write() as connection, connection.SimpleQueue(text) as queue:
        queue.put(text, serializer="json")
        message = queue.get(timeout=30)
        message.ack()
        connection.Producer(serializer="json").publish(message.payload, "notes", exchange="notes", declare=[NOTES])
    return text


@app.task
def use_select():
    """Return a descriptor on which ``select`` has waited for the output of a program."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdin.write(b"x")
        program.stdin.close()
        return select.select([program.stdout], [], [], 30)[0][0].fileno()


@app.task
def in_child(text):
    """Use kombu with 1,100 sockets of its own. Return the number of descriptors that the process had before."""
    inherited = len(os.listdir("/proc/self/fd"))
    with contextlib.ExitStack() as stack:
        for _ in range(1_100):
            stack.enter_context(socket.socket())
        use_kombu(text)
    return inherited


@app.task
def tick():
    note("tick")


@app.task
def fail():
    raise ValueError("no stock")
