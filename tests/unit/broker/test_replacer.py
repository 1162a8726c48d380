"""The replacer publishes in the background, acks after the confirm, retries, and drops what will be redelivered."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence

import pytest

from greenworker.broker.delivery import Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Addition, Fate, Replacer
from greenworker.errors import EncodeError, PublishError
from tests.support.bootsteps.stress import stress_thread
from tests.support.execution.fakes import RecordingPublisher, RecordingSource, make_request


@pytest.fixture
def publisher() -> RecordingPublisher:
    return RecordingPublisher()


@pytest.fixture
def replacer(publisher: RecordingPublisher) -> Iterator[Replacer]:
    replacer = Replacer(publisher, retry_delay=0.001)
    replacer.start()
    yield replacer
    replacer.stop()


class Told(threading.Event):
    """An event that is set when the fate is reported, and records it."""

    fate: Fate | None = None

    def tell(self, fate: Fate) -> None:
        assert self.fate is None, "told twice"
        self.fate = fate
        self.set()


def put(replacer: Replacer, source: RecordingSource) -> Told:
    delivery, done = make_request(source=source).delivery, Told()
    replacer.put(Replacement(delivery, Outgoing(delivery.envelope, "celery.dead")), done.tell)
    return done


def test_publishes_then_acks(replacer: Replacer, publisher: RecordingPublisher) -> None:
    source = RecordingSource()
    done = put(replacer, source)
    assert done.wait(10)
    assert done.fate is Fate.PUBLISHED
    assert len(publisher.sent) == 1
    assert source.settled == [(1, Settlement.ACK)]


def test_refused_publish_is_retried(replacer: Replacer, publisher: RecordingPublisher) -> None:
    publisher.errors = [PublishError("no"), PublishError("still no")]
    source = RecordingSource()
    assert put(replacer, source).wait(10)
    assert publisher.batches == [1, 1, 1]
    assert source.settled == [(1, Settlement.ACK)]


def test_replacement_is_dropped_if_its_source_is_closed(publisher: RecordingPublisher) -> None:
    replacer, source = Replacer(publisher), RecordingSource(closed=True)
    done = put(replacer, source)
    replacer.start()
    assert done.wait(10)
    replacer.stop()
    assert (publisher.sent, source.settled, done.fate) == ([], [], Fate.DROPPED)


def test_refused_message_does_not_block_others() -> None:
    class Choosy(RecordingPublisher):
        def replace(self, replacements: list[Replacement], timeout: float | None = None) -> None:
            if any(replacement.outgoing.routing_key == "refused" for replacement in replacements):
                raise PublishError("no queue takes it")
            super().replace(replacements, timeout)

    replacer, events = Replacer(Choosy(), retry_delay=0.001), []
    for number in range(3):
        delivery, done = make_request().delivery, Told()
        key = "refused" if number == 0 else "fine"
        replacer.put(Replacement(delivery, Outgoing(delivery.envelope, key)), done.tell)
        events.append(done)
    replacer.start()
    assert all(done.wait(10) for done in events[1:])
    assert not events[0].is_set()
    replacer.stop()


def test_stop_flushes_pending_replacements(publisher: RecordingPublisher) -> None:
    replacer = Replacer(publisher)
    stress_thread("replacer", replacer.start, replacer.stop)
    replacer.start()
    done = put(replacer, RecordingSource())
    replacer.stop()
    assert done.is_set()


def test_confirmed_messages_of_failed_batch_are_not_resent(publisher: RecordingPublisher) -> None:
    replacer, source, sent = Replacer(publisher, retry_delay=0.001), RecordingSource(), []

    def replace(replacements: list[Replacement], timeout: float | None = None) -> None:
        sent.extend(replacement.outgoing.routing_key for replacement in replacements)
        for replacement in replacements[1:]:
            replacement.delivery.ack()
        if len(replacements) > 1:
            error = PublishError("the first was refused")
            error.unpublished = [replacements[0].outgoing]
            raise error
        replacements[0].delivery.ack()

    publisher.replace = replace  # type: ignore[method-assign]
    told = []
    for number in range(3):
        delivery, done = make_request(source=source, tag=number).delivery, Told()
        replacer.put(Replacement(delivery, Outgoing(delivery.envelope, f"key-{number}")), done.tell)
        told.append(done)
    replacer.start()
    assert all(done.wait(10) for done in told)
    replacer.stop()
    assert sent == ["key-0", "key-1", "key-2", "key-0"]


@pytest.mark.parametrize(
    ("error", "fate"),
    [
        (EncodeError("no"), Fate.UNSENDABLE),
        (TypeError("no"), Fate.UNSENDABLE),
        (RecursionError("nested too deeply"), Fate.UNSENDABLE),
        (OSError("away"), Fate.PUBLISHED),
    ],
)
def test_thread_survives_publisher_exceptions(
    replacer: Replacer, publisher: RecordingPublisher, error: Exception, fate: Fate
) -> None:
    publisher.errors = [error]
    done = put(replacer, RecordingSource())
    assert done.wait(10)
    assert done.fate is fate
    after = put(replacer, RecordingSource())
    assert after.wait(10)
    assert after.fate is Fate.PUBLISHED


def test_thread_survives_callback_exception(replacer: Replacer) -> None:
    delivery = make_request().delivery

    def broken(fate: Fate) -> None:
        raise RuntimeError("a bug")

    replacer.put(Replacement(delivery, Outgoing(delivery.envelope, "key")), broken)
    assert put(replacer, RecordingSource()).wait(10)


def test_addition_is_published_without_settling_its_delivery(replacer: Replacer, publisher: RecordingPublisher) -> None:
    source = RecordingSource()
    delivery, done = make_request(source=source).delivery, Told()
    publisher.errors = [PublishError("no")]
    replacer.put(Addition(delivery, Outgoing(delivery.envelope, "links")), done.tell)
    assert done.wait(10)
    assert done.fate is Fate.PUBLISHED
    assert [outgoing.routing_key for outgoing in publisher.sent] == ["links"]
    assert source.settled == []


def test_unsendable_addition_does_not_block_replacements(publisher: RecordingPublisher) -> None:
    class Picky(RecordingPublisher):
        def publish(self, messages: Sequence[Outgoing], timeout: float | None = None) -> None:
            if any(outgoing.routing_key == "links" for outgoing in messages):
                raise EncodeError("a header")
            super().publish(messages, timeout)

    replacer, source, link, lost = Replacer(Picky(), retry_delay=0.001), RecordingSource(), Told(), Told()
    delivery = make_request(source=source).delivery
    replacer.put(Addition(delivery, Outgoing(delivery.envelope, "links")), link.tell)
    done = put(replacer, source)
    gone = RecordingSource(closed=True)
    replacer.put(Addition(make_request(source=gone).delivery, Outgoing(delivery.envelope, "links")), lost.tell)
    replacer.start()
    assert done.wait(10) and link.wait(10) and lost.wait(10)
    replacer.stop()
    assert (link.fate, done.fate, lost.fate) == (Fate.UNSENDABLE, Fate.PUBLISHED, Fate.DROPPED)
