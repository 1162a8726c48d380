"""A greenworker node, asked and steered by Celery's own client and command line; its answers beside a Celery node's.

And what no client sends: garbage, and far too much of it.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import celery
import pytest

from greenworker.app.remote.broadcast import Broadcast, asking
from greenworker.app.services import connect
from greenworker.control.mailbox import MAX_COMMANDS
from greenworker.settings import Settings
from tests.support.broker.leftovers import leftovers
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

pytestmark = pytest.mark.quick_cases("redis")

PEER = "peer@lab"
OURS = "ours@lab"
LONG = 20.0  # seconds; nothing that is answered may take so long


@dataclass
class Node:
    """Our node, and Celery's client, on one broker."""

    scene: Scene
    leftovers: Callable[[], set[str]]  # queues, or keys that do not expire, on the broker

    @property
    def client(self) -> celery.Celery:
        return self.scene.celery

    def ours(self, command: str, **arguments: Any) -> Any:
        """Our node's answer."""
        return self.ask(OURS, command, **arguments)

    def ask(self, node: str, command: str, **arguments: Any) -> Any:
        """A node's answer."""
        [reply] = self.client.control.broadcast(command, arguments, [node], reply=True, timeout=LONG)
        return reply[node]


@pytest.fixture(scope="module", params=["rabbitmq", "redis"])
def node(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Node]:
    worker = {"concurrency": 4, "queues": "ours"}
    with open_module_scene(request.param, worker=worker, log={"tasks": "WARNING"}) as scene:
        scene.start("worker", arguments=["-n", OURS])
        yield Node(scene, leftovers(request, scene.url, lasting=True))


def shape(value: Any) -> Any:
    """What kind of answer it is: keys and types, of a list those of its first item."""
    if isinstance(value, dict):
        return {key: shape(item) for key, item in value.items()}
    if isinstance(value, list):
        return [shape(item) for item in value[:1]]
    return "number" if type(value) in (int, float) else type(value).__name__


def missing(theirs: Any, ours: Any, path: str = "") -> list[str]:
    """Where our shape lacks something that Celery's has; more may be there."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        inside = [missing(item, ours[key], f"{path}.{key}") for key, item in theirs.items() if key in ours]
        return [f"{path}.{key}" for key in theirs if key not in ours] + [each for found in inside for each in found]
    if isinstance(theirs, list) and isinstance(ours, list) and theirs and ours:
        return missing(theirs[0], ours[0], f"{path}[]")
    return [] if theirs == ours else [f"{path}: {ours}, not {theirs}"]


def test_tasks_are_told_of_and_steered(node: Node) -> None:
    running = node.client.send_task("shop.held", ["nowhere"], queue="ours")
    later = node.client.send_task("shop.add", [1, 2], countdown=50, queue="ours")
    wait_until(lambda: node.ours("active") and node.ours("scheduled"))
    told = node.ours("query_task", ids=[running.id, later.id, "nobody"])
    assert {task_id: (state, task["id"]) for task_id, (state, task) in told.items()} == {
        running.id: ("active", running.id),
        later.id: ("scheduled", later.id),
    }
    [where] = node.ours("stacks").values()
    assert "in held" in where["stack"] and where["age"] > 0
    assert [task["id"] for task in node.ours("slow", n=2)] == [running.id]
    assert node.ours("hub")["lag"].keys() == {"p50", "p99", "max", "window"}
    node.client.control.revoke(later.id)
    assert node.ours("revoke", task_id=running.id, terminate=True) == {"ok": f"terminate: {running.id}"}
    wait_until(lambda: not node.ours("active") and not node.ours("scheduled"))
    assert set(node.ours("revoked")) >= {running.id, later.id}


def test_queues_and_pool_are_steered(node: Node) -> None:
    node.client.control.add_consumer("mail")
    assert [queue["name"] for queue in node.ours("active_queues")] == ["ours", "mail"]
    assert node.ours("pause", queue="mail") == {"ok": "queue mail paused"}
    assert node.ours("active_queues")[1]["paused"]
    assert node.ours("resume", queue="mail") == {"ok": "queue mail resumed"}
    node.client.control.cancel_consumer("mail")
    assert node.ours("resume", queue="mail")["error"].startswith("queue 'mail' is not consumed here")
    assert node.ours("pool_grow", n=2) == {"ok": "pool will grow to 6"}
    stats = node.ours("stats")
    assert (stats["pool"]["max-concurrency"], stats["broker"]["heartbeat"]) == (6, 30)
    assert node.ours("pool_shrink", n=2) == {"ok": "pool will shrink to 4"}
    conf = node.ours("conf")
    assert conf["worker.queues"] == "ours" and "guest:guest" not in str([conf, node.ours("report")])


@pytest.mark.full
def test_celerys_command_line(node: Node) -> None:
    def command_line(*arguments: str) -> str:
        command = [sys.executable, "-m", "celery", "-b", node.scene.url, *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=LONG, check=True).stdout

    to_ours = ["-d", OURS, "-t", "15", "-j"]
    assert (
        json.loads(command_line("inspect", *to_ours, "stats"))[OURS]["pool"]["implementation"] == "greenworker:gevent"
    )
    [limited] = json.loads(command_line("control", *to_ours, "rate_limit", "shop.add", "5/s"))
    assert limited == {OURS: {"ok": "new rate limit set successfully"}}


def test_a_reply_whose_sender_has_left_is_no_cause_for_a_warning(node: Node) -> None:
    """As a starting worker does when it has enough replies. RabbitMQ 4 refuses the others, and 3 drops them."""
    with closing(connect(node.scene.client.settings)) as connection:
        for number in range(150):
            with asking(connection, Broadcast("ping", {}), Settings(), LONG):
                time.sleep(number % 10 / 5_000)  # so that some replies meet their queue while it is deleted
    assert node.ours("ping") == {"ok": "pong"}
    assert "cannot send the reply" not in node.scene.workers[0].output


def test_wrong_commands_are_told_to_their_sender(node: Node) -> None:
    assert node.ours("lodness") == {"error": "this node has no command 'lodness'"}
    for command, arguments, told in [
        ("rate_limit", {"task_name": 3}, "rate_limit: expected task_name: str, rate_limit: str | float; got "),
        (
            "rate_limit",
            {"task_name": "shop.add", "rate_limit": "often"},
            "task shop.add, rate_limit: expected a rate such as",
        ),
        ("rate_limit", {"task_name": "shop.ad", "rate_limit": "1/s"}, "no task is named 'shop.ad'"),
        ("pool_grow", {"n": -1}, "expected an integer that leaves from 1 to 1000000 slots, got -1"),
        ("pool_grow", {"n": 10**7}, "expected an integer that leaves from 1 to 1000000 slots"),
        ("add_consumer", {"queue": "x" * 300}, "expected a queue name of 1 to "),
        ("ping", {"loud": True}, "ping: expected no arguments; got 'loud', which it does not take"),
        ("louder", {"n": "very"}, "louder: expected [n: int]; got n = 'very'"),
        ("broken", {}, "ZeroDivisionError: as the test wants it"),
        ("unsayable", {}, "unsayable ran, but its reply cannot be encoded: "),
    ]:
        assert node.ours(command, **arguments)["error"].startswith(told), command


@pytest.fixture
def broadcast(node: Node) -> Iterator[Callable[..., None]]:
    """Sends a body to all nodes as it is."""
    with node.client.connection_for_write() as connection, connection.channel() as channel:
        exchange = node.client.control.mailbox.exchange(channel)
        exchange.declare()

        def send(body: str, content_type: str = "application/json", **headers: Any) -> None:
            message = exchange.Message(body, content_type=content_type, content_encoding="utf-8", headers=headers)
            exchange.publish(message)

        yield send


def test_what_cannot_be_answered_is_dropped_and_counted(node: Node, broadcast: Callable[..., None]) -> None:
    def control() -> Any:
        return node.ours("stats")["steps"]["consumer"]["control"]

    before, log = control()["dropped"], node.scene.workers[0].output
    ping = {"method": "ping", "arguments": {}}
    for body, headers in [
        ("{", {}),
        ("", {}),
        ("[]", {}),
        ("{}", {}),
        ("[" * 100_000, {}),
        ('{"method": "ping", "arguments": ' + "[" * 500 + "]" * 500 + "}", {}),
        (json.dumps({**ping, "arguments": {"long": "x" * 10_000_000}}), {}),
        (json.dumps({**ping, "destination": OURS}), {}),
        (json.dumps({**ping, "pattern": "(", "matcher": "pcre"}), {}),
        (json.dumps({**ping, "pattern": "*", "matcher": "unheard of"}), {}),
        (json.dumps({**ping, "reply_to": {"exchange": "", "routing_key": "ours"}}), {}),
        (json.dumps({"method": "shutdown"}), {"expires": time.time() - 60}),
        (json.dumps(ping), {"clock": 10**17}),
        (json.dumps(ping), {"clock": "late"}),
    ]:
        broadcast(body, **headers)
    broadcast("cos\nsystem\n(S'false'\ntR.", "application/x-python-serialize")
    wait_until(lambda: control()["dropped"] == before + 15, state=control)
    assert control()["listening"]
    told = node.scene.workers[0].output.removeprefix(log)
    assert told.count("message dropped") <= 1
    assert all("as the test wants it" in line for line in told.splitlines() if "Traceback" in line)


def test_a_command_that_hangs_holds_up_nobody(node: Node) -> None:
    gate = node.scene.folder / f"open {node.client.main} {time.monotonic()}"
    for _ in range(MAX_COMMANDS):
        node.client.control.broadcast("hang", {"path": str(gate)}, [OURS])
    try:
        assert node.ours("ping") == {"ok": "pong"}
        assert node.ours("clock") == {"error": f"not started: {MAX_COMMANDS} commands are still running (hang)"}
    finally:
        gate.touch()
    wait_until(lambda: "clock" in node.ours("clock"))


@pytest.mark.parametrize("calls", [30, pytest.param(1_000, marks=pytest.mark.full)])
def test_nothing_is_left_of_clients_that_are_gone(calls: int, node: Node) -> None:
    node.ours("ping")
    wait_until(lambda: not [name for name in node.leftovers() if "reply" in name])
    before = node.leftovers()

    def call() -> None:
        # Not a pooled connection: on Redis, kombu leaves a BRPOP pending after a timeout. The connection's next user
        # would get the late reply, and stop waiting for its own.
        with node.client.connection_for_write() as connection:
            for _ in range(calls):
                node.client.control.inspect([OURS], timeout=0.001, connection=connection).stats()

    impatient = threading.Thread(target=call)  # a queue for replies is its thread's
    impatient.start()
    impatient.join(3 * LONG + 0.3 * calls)  # on RabbitMQ, each call declares and deletes a queue
    assert not impatient.is_alive()
    node.ours("ping")
    wait_until(lambda: node.leftovers() <= before, state=lambda: node.leftovers() - before)


# Commands whose answers have the same form; the words after ``ok`` may be others.
SAME: dict[str, dict[str, Any]] = {
    "ping": {},
    "clock": {},
    "memsample": {},
    "memdump": {},
    "rate_limit": {"task_name": "shop.add", "rate_limit": "100/s"},
    "time_limit": {"task_name": "shop.add", "soft": 10.0, "hard": None},
    "add_consumer": {"queue": "mail", "exchange": None, "exchange_type": "direct", "routing_key": None},
    "cancel_consumer": {"queue": "mail"},
    "disable_events": {},
    "enable_events": {},
    "revoke": {"task_id": ["a", "b"], "terminate": False, "signal": "SIGTERM"},
    "revoke_by_stamped_headers": {"headers": {"tenant": ["acme"]}, "terminate": True, "signal": "SIGTERM"},
    "terminate": {"task_id": "c", "signal": "KILL"},
    "revoked": {},
    "heartbeat": {},
    "louder": {"n": 3},
    "hello": {"from_node": "third@lab", "revoked": ["d"]},
}


@pytest.mark.full
def test_answers_have_the_form_of_celerys(node: Node) -> None:
    if node.scene.url.startswith("amqp"):
        pytest.skip("the form does not depend on the broker, and a Celery worker takes seconds to start")
    gate = node.scene.folder / "gate"

    def both(command: str, **arguments: Any) -> tuple[Any, Any]:
        return node.ask(PEER, command, **arguments), node.ours(command, **arguments)

    with node.scene.celery_worker("peer", "-Q", "theirs", "-E"):
        for queue in ("ours", "theirs"):
            for _ in range(5):  # one more than there are slots
                node.client.send_task("shop.held", [str(gate)], queue=queue)
            node.client.send_task("shop.add", [1, 2], countdown=50, queue=queue)
        for command, count in (("active", 4), ("reserved", 1), ("scheduled", 1)):
            wait_until(lambda command=command, count=count: [len(each) for each in both(command)] == [count, count])
        for command in ("active", "reserved", "scheduled", "registered", "stats", "active_queues", "report"):
            theirs, ours = both(command)
            known = {".broker.connect_timeout: number, not NoneType", ".pool.threads"}
            assert set(missing(shape(theirs), shape(ours))) <= known, command
        for command, arguments in SAME.items():
            theirs, ours = both(command, **arguments)
            if command == "hello":
                assert OURS in ours.pop("nodes")  # which Celery's do not tell
            assert shape(ours) == shape(theirs), command
        gate.touch()


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_a_node_that_scales_itself_is_given_another_range_and_restarted(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    control = scene.celery.control
    options = {"destination": [OURS], "reply": True, "timeout": LONG}
    with scene.worker(arguments=["-n", OURS, "--autoscale", "9,3"]) as worker:
        assert control.autoscale(7, 2, **options) == [{OURS: {"ok": "autoscale now max=7 min=2"}}]
        [drawn] = control.broadcast("objgraph", {"type": "App", "num": 1, "max_depth": 2}, **options)
        assert Path(drawn[OURS]["filename"]).stat().st_size > 0
        Path(drawn[OURS]["filename"]).unlink()
        [restarted] = control.pool_restart(**options)
        assert "restarting" in restarted[OURS]["ok"]
        worker.wait_for_line(r"\bready\b", 20.0, count=2)
        assert control.ping([OURS], timeout=LONG) == [{OURS: {"ok": "pong"}}]
