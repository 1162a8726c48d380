"""app.control, app.events() and their commands, with a real Celery worker at the other end, on RabbitMQ and Redis."""

from __future__ import annotations

import inspect
import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import celery
import pytest
from celery.app.control import Control as CeleryControl
from celery.app.control import Inspect as CeleryInspect

from greenworker import App
from greenworker.app.remote import control
from greenworker.app.remote.control import Control, Inspect
from greenworker.cli.main import run
from greenworker.control.command_table import CURRENT
from greenworker.errors import BrokerError
from greenworker.settings import load_settings
from tests.support.broker.leftovers import leftovers
from tests.support.greenproc import run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.servers.proxy import Proxy

pytestmark = pytest.mark.quick_cases("rabbitmq")

NODE = "peer@lab"
LONG = 20.0  # seconds; longer than any reply may take


@dataclass
class Peer:
    """A Celery worker called NODE on ``url``; our client and Celery's."""

    url: str
    app: App
    client: celery.Celery
    folder: Path
    leftovers: Callable[[], set[str]]  # queues or keys on the broker
    send_signal: Callable[[signal.Signals], None]


@pytest.fixture(scope="module", params=["rabbitmq", "redis"])
def peer(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Peer]:
    scene = open_module_scene(request.param)
    with scene.celery_worker("peer", "-E") as worker:
        yield Peer(scene.url, scene.client, scene.celery, scene.folder, leftovers(request, scene.url), worker.send)


# --- names


def test_control_has_celerys_methods() -> None:
    """They take Celery's arguments, except for connections and channels, which ``connected`` handles."""
    absent = {"Mailbox"}
    ignored = {"self", "kwargs", "connection", "channel", "extra_kwargs", "safe", "include_defaults", "destination"}
    for theirs, ours in ((CeleryControl, Control), (CeleryInspect, Inspect)):
        methods = {name: method for name, method in inspect.getmembers(theirs, inspect.isfunction) if name[0] != "_"}
        assert set(methods) - absent <= set(dir(ours))
        for name in set(methods) - absent:
            wanted = set(inspect.signature(methods[name]).parameters) - ignored
            assert wanted <= set(inspect.signature(getattr(ours, name)).parameters), name


def test_every_command_of_the_table_has_a_method() -> None:
    for command in CURRENT.values():
        assert hasattr(Inspect if command.group == "inspect" else Control, command.name)


# --- asking


def test_replies_equal_those_of_celerys_client(peer: Peer) -> None:
    gate = peer.folder / "gate"
    running = [peer.app.send_task("shop.held", [str(gate)]) for _ in range(5)]  # one more than there are slots
    later = peer.app.send_task("shop.add", [1, 2], countdown=50)
    ours, theirs = peer.app.control.inspect([NODE], LONG), peer.client.control.inspect([NODE], LONG)
    wait_until(lambda: len((ours.active() or {})[NODE]) == 4 and ours.reserved()[NODE] and ours.scheduled()[NODE])
    for name in ("active", "reserved", "scheduled", "registered", "active_queues", "conf", "revoked", "ping", "report"):
        answer = getattr(ours, name)()
        assert set(answer) == {NODE}
        assert answer == getattr(theirs, name)(), name
    ids = [running[0].id, later.id]
    assert ours.query_task(*ids) == ours.query_task(ids) == theirs.query_task(ids)
    assert ours.registered("rate_limit") == theirs.registered("rate_limit")
    assert ours.stats()[NODE]["pool"] == theirs.stats()[NODE]["pool"]
    assert ours.ask("loudness") == {NODE: {"decibel": 3}}, "a command of its users' own"
    assert peer.app.control.inspect(NODE).clock().keys() == {"clock"}, "one name, and no list: its answer alone"
    gate.touch()


def test_destination_and_limit_end_the_wait_for_replies(peer: Peer) -> None:
    began = time.monotonic()
    control = peer.app.control
    pong = [{NODE: {"ok": "pong"}}]
    assert control.ping([NODE], timeout=LONG) == pong
    assert control.ping(timeout=LONG, limit=1) == pong
    matching = {"reply": True, "timeout": LONG, "limit": 1, "matcher": "glob"}
    assert control.broadcast("ping", pattern="peer@*", **matching) == pong
    assert time.monotonic() - began < LONG
    seen: list[Any] = []
    assert control.broadcast("ping", reply=True, timeout=0.5, callback=seen.append) == pong == seen
    assert control.ping([NODE, "nobody@lab"], timeout=0.5) == pong
    assert control.inspect(["nobody@lab"], timeout=0.2).ping() is None
    assert time.monotonic() - began >= 1.2


def test_lost_or_unresponsive_broker_is_reported(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "REPLY_TIMEOUT", 1.5)
    with behind_a_proxy(peer) as (proxy, app), app.control.connected() as kept:
        assert kept.ping([NODE], LONG)
        with pytest.raises(BrokerError, match="connection to the broker was lost"):
            kept.broadcast("ping", reply=True, timeout=LONG, callback=lambda reply: proxy.cut())
        assert kept.ping([NODE], LONG), "the next call connects again"
        proxy.freeze()
        began = time.monotonic()
        with pytest.raises(BrokerError, match="connection to the broker was lost"):
            kept.ping([NODE], timeout=0.1)
        assert time.monotonic() - began < LONG


def test_commands_change_the_node(peer: Peer) -> None:
    with peer.app.control.connected() as control:
        to: dict[str, Any] = {"destination": [NODE], "reply": True, "timeout": LONG}
        assert control.rate_limit("shop.add", "7/m", **to) == [{NODE: {"ok": "new rate limit set successfully"}}]
        assert "shop.add [rate_limit=7/m]" in control.inspect(NODE).registered()
        control.rate_limit("shop.add", 0, **to)
        assert control.time_limit("shop.add", 30.0, 60.0, **to) == [{NODE: {"ok": "time limits set successfully"}}]
        assert control.add_consumer("mail", **to) == [{NODE: {"ok": "add consumer mail"}}]
        wait_until(lambda: "mail" in str(control.inspect(NODE).active_queues()))
        control.cancel_consumer("mail", **to)
        wait_until(lambda: "mail" not in str(control.inspect(NODE).active_queues()))
        assert control.enable_events(**to) == [{NODE: {"ok": "task events already enabled"}}]
        assert control.broadcast("louder", {"n": 3}, NODE, reply=True) == [{NODE: {"ok": "3 louder"}}]
        assert control.pause("mail", **to) == [{NODE: {"error": "KeyError('pause')"}}]


def test_concurrent_calls_from_green_threads(peer: Peer) -> None:
    source = load_program("remote_control/concurrent_requests")
    run_patched("eventlet" if peer.url.startswith("redis") else "gevent", source, peer.url, NODE)


def test_nothing_is_left_on_the_broker(peer: Peer) -> None:
    before = peer.leftovers()
    peer.app.control.ping([NODE])
    # The call must end before the worker begins to answer. On Redis, Celery looks up the reply queue and then pushes
    # to it, which recreates a queue that was deleted in between.
    peer.send_signal(signal.SIGSTOP)
    try:
        assert peer.app.control.ping(timeout=0.1) == []
    finally:
        peer.send_signal(signal.SIGCONT)
    peer.app.control.heartbeat()
    next(iter(peer.app.events()))

    def stop(reply: Any) -> None:
        raise LookupError

    with pytest.raises(LookupError):
        peer.app.control.broadcast("ping", reply=True, callback=stop)
    wait_until(lambda: peer.leftovers() <= before, state=lambda: peer.leftovers() - before)


# --- events


def test_events_of_a_task(peer: Peer) -> None:
    events = iter(peer.app.events(timeout=LONG))
    assert next(events)["type"] == "worker-heartbeat", "idle nodes are asked for one"
    sent = peer.app.send_task("shop.add", [1, 2])
    mine = (event for event in events if event.get("uuid") == sent.id)
    received, started, succeeded = itertools.islice(mine, 3)
    assert (received["type"], received["name"], received["args"]) == ("task-received", "shop.add", "[1, 2]")
    assert (started["type"], started["hostname"]) == ("task-started", NODE)
    assert (succeeded["type"], succeeded["result"]) == ("task-succeeded", "3")


def test_a_revoked_task_does_not_run(peer: Peer) -> None:
    events = iter(peer.app.events(timeout=LONG))
    next(events)
    sent = peer.app.send_task("shop.add", [1, 2], countdown=2)
    sent.revoke(wait=True, timeout=0.5)
    assert sent.id in peer.app.control.inspect(NODE).revoked()
    mine = [event["type"] for event in itertools.takewhile(lambda event: event["type"] != "task-revoked", events)]
    assert "task-started" not in mine


@contextmanager
def behind_a_proxy(peer: Peer) -> Iterator[tuple[Proxy, App]]:
    port = int(peer.url.rpartition("/")[0].rpartition(":")[2])
    with Proxy(port) as proxy:
        url = peer.url.replace(f":{port}/", f":{proxy.port}/")
        settings = load_settings(overrides={("broker", "url"): url}, environ={})
        yield proxy, App("behind", settings=settings, set_as_current=False)


def test_events_resume_after_a_disconnect(peer: Peer) -> None:
    with behind_a_proxy(peer) as (proxy, app):
        events = app.events(timeout=LONG)
        received = iter(events)
        next(received)
        connections = proxy.accepted
        proxy.cut()
        again = next(event for event in received if proxy.accepted > connections)
        assert again["type"] == "worker-heartbeat" and events.connection_error is None, (
            "the new connection asks for one, too"
        )
        wanted = peer.app.send_task("shop.add", [1, 2])
        assert any(event.get("uuid") == wanted.id for event in received)


# --- the command line


def test_commands(peer: Peer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GREENWORKER_BROKER_URL", peer.url)

    def ran(line: str) -> tuple[int, str, str]:
        code = run(line.split())
        output = capsys.readouterr()
        return code, output.out, output.err

    code, out, err = ran("status --timeout 500ms")
    assert (code, err) == (0, "") and f"{NODE}    0 of 4" in out and "celery" in out
    code, out, _ = ran(f"status --json -d {NODE}")
    assert code == 0 and json.loads(out)[NODE].keys() == {"stats", "active", "active_queues"}
    assert ran(f"inspect ping --json -d {NODE}") == (0, f'{{"{NODE}": {{"ok": "pong"}}}}\n', "")
    assert ran(f"inspect --custom loudness -d {NODE}")[1].endswith(f"{NODE}   decibel: 3\n")
    assert ran(f"control --custom louder n=4 -d {NODE}")[1].splitlines()[2].split() == [NODE, "4", "louder"]
    code, out, err = ran(f"inspect slow -d {NODE}")
    assert code == 69 and "does not support 'slow'" in out and f"'slow' is not supported by {NODE}; Celery" in err
    code, out, err = ran(f"inspect clock --timeout 300ms --json -d {NODE},nobody@lab")
    assert code == 69 and json.loads(out).keys() == {NODE} and "no reply from nobody@lab within 300ms" in err
    code, out, _ = ran("events --json --limit 1")
    assert code == 0 and json.loads(out)["type"] == "worker-heartbeat"


@pytest.mark.full
def test_events_command_exits_on_interrupt_or_closed_pipe(peer: Peer) -> None:
    def started() -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "greenworker", "events", "--json"],
            env={**os.environ, "GREENWORKER_BROKER_URL": peer.url},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    with started() as interrupted, started() as unread:
        for process in (interrupted, unread):
            assert process.stdout is not None
            assert json.loads(process.stdout.readline())["type"] == "worker-heartbeat"
        interrupted.send_signal(signal.SIGINT)
        assert unread.stdout is not None
        unread.stdout.close()
        peer.app.send_task("shop.add", [1, 2])  # its events go to the closed pipe
        for process in (interrupted, unread):
            assert process.wait(LONG) == 0
            assert process.stderr is not None and process.stderr.read() == ""


def test_shutdown_reaches_live_nodes(peer: Peer, capsys: pytest.CaptureFixture[str]) -> None:
    """Celery's nodes do not reply to it. This must be the last test, because it stops the node."""
    assert run(["control", "shutdown", "-d", NODE, "-b", peer.url]) == 0
    assert capsys.readouterr().out.splitlines()[2].split() == [NODE, "sent"]
    wait_until(lambda: not peer.app.control.ping([NODE], timeout=0.3), LONG, "the node to be gone")
