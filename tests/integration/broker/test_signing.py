"""Signed messages between a real worker, an App and Celery's client: only messages with a valid signature run."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import celery
import kombu
import pytest
from celery.signals import before_task_publish

import greenworker.broker.sqlite  # noqa: F401 - registers the embedded broker's transport with kombu
from greenworker import App
from greenworker.protocol.signing import SIGNATURE_HEADER, sign_before_publish
from greenworker.settings.model import SecuritySettings
from tests.support.broker.dead_letters import wait_dead_letters
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.worker import run

OLD, NEW, OTHER = "old-" * 8, "new-" * 8, "other-" * 8


def wait_for(scene: Scene, *events: str) -> None:
    """Wait until tasks have recorded all of ``events``."""
    wait_until(
        lambda: {line["event"] for line in scene.journal.lines()} >= set(events),
        20.0,
        f"the tasks {events}",
        state=scene.journal.lines,
    )


def app_with(scene: Scene, key: str) -> App:
    """Return a client that signs with only this key."""
    return App(
        "client", settings=replace(scene.client.settings, security=SecuritySettings((key,))), set_as_current=False
    )


OTHERS = [pytest.param(broker, marks=pytest.mark.full) for broker in ("redis", "sqlite")]


@pytest.fixture(scope="module", params=["rabbitmq", *OTHERS])
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Scene:
    """A scene with a worker that trusts two keys."""
    scene = open_module_scene(
        request.param,
        worker={"deferred_limit": 0},  # park every ETA task on the broker
        security={"keys": f"{NEW}, {OLD}"},
        beat={"enabled": "yes"},
        **{"beat tick": {"task": "tests.says", "schedule": "every 1s", "args": '["beat\'s tick"]'}},
    )
    scene.start("worker")
    return scene


@pytest.mark.parametrize("key", [OLD, NEW])
def test_messages_published_by_worker_are_signed(scene: Scene, key: str) -> None:
    name = key[:3]
    with app_with(scene, key) as app:
        app.send_task("tests.says", (f"{name} retry",))
        app.send_task("tests.says", (f"{name} eta",), countdown=1.0)
        app.send_task(
            "tests.says", (f"{name} first",), link=app.signature("tests.says", (f"{name} linked",), immutable=True)
        )
    wait_for(scene, f"{name} retry", f"{name} eta", f"{name} first", f"{name} linked", "beat's tick")


def test_unsigned_and_wrongly_signed_messages_are_dead_lettered(scene: Scene) -> None:
    with app_with(scene, OTHER) as app:
        app.send_task("tests.says", ("other key",))
    scene.celery.send_task("tests.says", ("no key",))
    letters = wait_dead_letters(scene.url, 2)
    assert {letter.headers["x-greenworker-kind"] for letter in letters} == {"unsigned"}
    reasons = sorted(letter.headers["x-greenworker-reason"] for letter in letters)
    assert reasons[1].startswith("the signature matches none of [security] keys")
    assert reasons[0].startswith(f"not signed: expected the header {SIGNATURE_HEADER}")
    assert not {"other key", "no key"} & {line["event"] for line in scene.journal.lines()}


def test_election_cannot_make_worker_sign_a_task(scene: Scene) -> None:
    with app_with(scene, OTHER) as app:
        app.control.election("of an intruder", "task", app.signature("tests.says", ("elected",)))
    scene.workers[0].wait_for_line(r"Election of an intruder: not taking part because \[security\] keys is set", 20.0)
    assert "elected" not in {line["event"] for line in scene.journal.lines()}


def test_altered_message_is_dead_lettered(scene: Scene) -> None:
    """An unaltered copy still runs, because signatures do not prevent replay."""
    with app_with(scene, NEW) as app:
        app.send_task("tests.says", ("from elsewhere",), queue="elsewhere")
    with kombu.Connection(scene.url) as connection, connection.channel() as channel:
        message = channel.basic_get("elsewhere", no_ack=True)
        how = {"content_type": message.content_type, "content_encoding": message.content_encoding}
        how |= {name: message.properties[name] for name in ("correlation_id", "reply_to") if name in message.properties}
        body = message.body if isinstance(message.body, bytes) else message.body.encode()
        producer = kombu.Producer(channel, routing_key="celery")
        producer.publish(body.replace(b"elsewhere", b"an intruder"), headers=message.headers, **how)
        producer.publish(body, headers={**message.headers, "expires": "2999-01-01T00:00:00+00:00"}, **how)
        producer.publish(body, headers=message.headers, **how)
    letters = wait_dead_letters(scene.url, 2)
    assert all("the message was altered" in letter.headers["x-greenworker-reason"] for letter in letters)
    wait_for(scene, "from elsewhere")
    assert [line["event"] for line in scene.journal.lines()].count("from elsewhere") == 1


@contextlib.contextmanager
def celery_signing() -> Iterator[None]:
    """Make Celery's clients sign their messages within this block, as described in docs/how-to/deployment.md."""

    def signs(body: Any, headers: Any, properties: Any, **rest: Any) -> None:
        sign_before_publish(body, headers, properties, NEW)

    before_task_publish.connect(signs)
    try:
        yield
    finally:
        before_task_publish.disconnect(signs)


def test_a_celery_client_can_sign(scene: Scene) -> None:
    """Each message of a group is signed by the client. The worker signs the later steps of a chain."""
    client = scene.celery

    def work(what: str) -> celery.Signature:
        return client.signature("tests.says", (what,), immutable=True)

    with celery_signing():
        client.send_task("tests.says", ("é from Celery",), priority=3, time_limit=9, shadow="x")
        celery.chain(work("chain 1"), work("chain 2"), work("chain 3"), app=client).apply_async()
        celery.group([work("group 1"), work("group 2")], app=client).apply_async()
    wait_for(scene, "é from Celery", "chain 1", "chain 2", "chain 3", "group 1", "group 2")


@pytest.mark.full
def test_retried_dead_letter_has_valid_signature(scene: Scene) -> None:
    with app_with(scene, NEW) as app:
        app.send_task("tests.says", ("reject",))
    config = str(scene.folder / "worker.ini")
    wait_until(lambda: run(scene.folder, "dead", "list", "-C", config).returncode == 0, what="the dead letter")
    done = run(scene.folder, "dead", "retry", "--reason", "not now", "-C", config)
    assert (done.returncode, done.stdout) == (0, "1 message requeued\n")
    [letter] = wait_dead_letters(scene.url, 1)
    assert letter.headers["x-greenworker-kind"] == "rejected", "it ran again, and was not taken for unsigned"
    assert "not now" in letter.headers["x-greenworker-history"]
