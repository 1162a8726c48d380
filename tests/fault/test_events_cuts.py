"""Tasks are unaffected when events cannot be sent: the broker is down or blocked, or a listener never reads."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, amqp_channel
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ

TOLD = {"events": {"tasks": "yes"}}


def test_events_are_resent_after_a_reconnect(rabbitmq: RabbitMQ, open_scene: OpenScene) -> None:
    """This includes unconfirmed ones. If only the confirm was lost, they arrive twice, unchanged."""
    there = open_scene("classic", **TOLD)
    with Proxy(rabbitmq.port) as proxy, EventReceiver(there.url) as receiver:
        url = there.url.replace(f":{rabbitmq.port}/", f":{proxy.port}/")
        with there.worker(broker={"url": url}) as worker:
            ids = there.send("work", 0.5, count=3)
            receiver.wait_for("task-started", 3)
            proxy.freeze()
            wait_until(lambda: len(there.ids("end")) == 3, what="the tasks to end")
            proxy.refuse()
            proxy.cut()
            worker.wait_for_line("Cannot connect")
            proxy.resume()
            proxy.refuse(False)
            receiver.wait_for("task-succeeded", 3)
            receiver.wait_for("worker-online", 2)  # events have their own connection, which may be faster
        receiver.wait_for("worker-offline")
    assert sorted(event["uuid"] for event in receiver.of("task-succeeded")) == sorted(ids)
    assert receiver.events[-1]["type"] == "worker-offline"
    clocks = list(dict.fromkeys(event["clock"] for event in receiver.events))
    assert clocks == sorted(clocks)


@pytest.mark.full
def test_blocked_broker_and_stalled_listener_do_not_delay_tasks(tmp_path: Path, rabbitmq: RabbitMQ) -> None:
    """RabbitMQ's memory alarm blocks all publishers while it lasts."""
    server = RabbitMQ(tmp_path / "rabbitmq")
    server.start()
    try:
        there = Scene(tmp_path, server.url, events={"tasks": "yes", "buffer_limit": 100}, log={"tasks": "WARNING"})
        with amqp_channel(server.url) as channel:
            channel.exchange_declare("celeryev", "topic", durable=True, auto_delete=False)
            channel.queue_declare("deaf", auto_delete=False)
            channel.queue_bind("deaf", "celeryev", "#")
            there.send("work", count=2_000)
            server.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 1000000}).")
            with there.worker() as worker:
                wait_until(lambda: len(there.ids("end")) == 2_000, 30.0, "all tasks")
                worker.wait_for_line("Cannot send events, buffering them")
                server.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 4000000000}).")
                worker.wait_for_line("dropped so far")
        there.close()
    finally:
        server.stop()
