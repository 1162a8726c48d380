"""task-sent: goes out with its tasks, and never costs them anything."""

from __future__ import annotations

import json
from collections.abc import Sequence

import pytest

from greenworker import App
from greenworker.app.send.publishers import SentEventPublisher
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BulkError, PublishError
from greenworker.settings import Settings
from tests.support.execution import RecordingPublisher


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
    app.use_publisher(SentEventPublisher(broker, "amqp://"))
    return app


def test_many_tasks_share_one_message_in_their_own_round_trip(app: App, broker: Losing) -> None:
    results = app.bulk([("shop.add", (number,)) for number in range(3)])
    assert broker.batches == [4]
    *tasks, told = broker.sent
    assert (told.exchange, told.routing_key, told.mandatory) == ("celeryev", "task.multi", False)
    events = json.loads(told.envelope.body)
    assert [(event["uuid"], event["args"], event["queue"]) for event in events] == [
        (result.id, f"({number},)", "celery") for number, result in enumerate(results)
    ]
    assert len(tasks) == 3


def test_a_lost_event_is_no_error_and_a_lost_task_is(app: App, broker: Losing) -> None:
    broker.lost = ["celeryev"]
    app.bulk([("shop.add", (1,))])
    broker.lost = ["celeryev", ""]
    with pytest.raises(BulkError) as caught:
        app.bulk([("shop.add", (2,))])
    assert [each.args for each in caught.value.unsent] == [(2,)]
