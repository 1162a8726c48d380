"""task-sent events are published together with their tasks, and never make a send fail."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

import pytest

from greenworker import App
from greenworker.app.send.publishers import SentEventPublisher
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.errors import BulkError, PublishError
from greenworker.settings import Settings
from tests.support.execution.fakes import RecordingPublisher, RecordingSource, make_delivery


class Losing(RecordingPublisher):
    """Confirms all messages but those to the exchanges in ``lost``."""

    lost: Sequence[str] = ()

    def publish(self, messages: Sequence[Outgoing], timeout: float | None = None) -> None:
        unconfirmed = [message for message in messages if message.exchange in self.lost]
        super().publish([message for message in messages if message.exchange not in self.lost], timeout)
        if unconfirmed:
            error = PublishError("the connection broke")
            error.unpublished = unconfirmed
            raise error


@pytest.fixture
def broker() -> Losing:
    return Losing()


@pytest.fixture
def app(broker: Losing) -> App:
    app = App("shop", settings=Settings())
    app.use_publisher(SentEventPublisher(broker, "amqp://", "celeryev"))
    return app


def test_bulk_publishes_one_event_message_in_same_batch_as_tasks(app: App, broker: Losing) -> None:
    results = app.bulk([("shop.add", (number,)) for number in range(3)])
    assert broker.batches == [4]
    *tasks, told = broker.sent
    assert (told.exchange, told.routing_key, told.mandatory) == ("celeryev", "task.multi", False)
    events = json.loads(told.envelope.body)
    assert [(event["uuid"], event["args"], event["queue"]) for event in events] == [
        (result.id, f"({number},)", "celery") for number, result in enumerate(results)
    ]
    assert len(tasks) == 3


def test_no_event_for_a_message_of_celerys_client_or_a_moved_one(app: App, broker: Losing) -> None:
    outgoing = app.prepare("shop.add", (1,), {}, {})
    app.publisher.publish([replace(outgoing, needs_sent_event=False)])
    received = replace(outgoing.envelope, headers={**outgoing.envelope.headers, "x-delivery-count": 1})
    app.publisher.replace([Replacement(make_delivery(received, RecordingSource()), outgoing, moves=True)])
    assert "celeryev" not in [message.exchange for message in broker.sent]


def test_unconfirmed_event_is_ignored_but_unconfirmed_task_raises(app: App, broker: Losing) -> None:
    broker.lost = ["celeryev"]
    app.bulk([("shop.add", (1,))])
    broker.lost = ["celeryev", ""]
    with pytest.raises(BulkError) as caught:
        app.bulk([("shop.add", (2,))])
    assert [each.args for each in caught.value.unsent] == [(2,)]
