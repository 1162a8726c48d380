"""What a survey leaves in RabbitMQ's log."""

from __future__ import annotations

import re

import pytest

from greenworker import App
from greenworker.app.remote.survey import survey
from tests.support.polling import wait_until
from tests.support.servers.rabbitmq import RabbitMQ


@pytest.mark.full  # RabbitMQ writes its log seconds later
def test_survey_closes_its_connections_without_warning(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    vhost = rabbitmq_url.rpartition("/")[2]
    app = App("shop", broker=rabbitmq_url, results="none")
    for _ in range(5):
        survey(app, nodes=False)

    def levels() -> list[str]:
        return re.findall(rf"\[(\w+)\] \S+ closing AMQP connection .* vhost: '{vhost}'", rabbitmq.log())

    wait_until(lambda: len(levels()) >= 10, 60, "the closed connections in the log", levels)
    assert set(levels()) == {"info"}
