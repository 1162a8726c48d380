"""Beat's lease and progress on each broker: one node leads, and its successor knows what it has sent."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.broker.amqp import beat as amqp_beat
from greenworker.broker.beat import BeatOptions, BeatStore, Progress, Tick
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.errors import BrokerError, PublishError
from greenworker.protocol.redelivery import SENT_AGAIN
from tests.support.beat import BROKERS, broker_url, take_headers, take_ids
from tests.support.broker.queue_file import QUEUE, envelope
from tests.support.polling import wait_until

SCHEDULE = "0 3 * * * Europe/Berlin"
MakeStore = Callable[..., BeatStore]


def message(task_id: str, exchange: str = "") -> Outgoing:
    named = envelope(headers={"task": "t", "id": task_id})
    return Outgoing(named, QUEUE.name, exchange, None if exchange else QUEUE)


@pytest.fixture(params=BROKERS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return broker_url(request.param, tmp_path, request)


@pytest.fixture
def make_store(url: str) -> Iterator[MakeStore]:
    stores: list[BeatStore] = []

    def make(app: str = "shop") -> BeatStore:
        options = BeatOptions(app, lease_timeout=1.0, create=True)
        stores.append(make_driver([url], ConnectionOptions()).beat_store(PublisherOptions(connections=1), options))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


def test_one_node_leads_and_successor_resumes_from_its_progress(make_store: MakeStore, url: str) -> None:
    first, second, of_another_app = make_store(), make_store(), make_store("depot")
    assert first.lead()
    assert not second.lead()
    assert of_another_app.lead()
    assert first.lead()
    assert first.progress() == {}

    begun = Progress(10, 0, SCHEDULE)
    assert first.begin({"old": begun}) is True
    assert first.begin({"a b": begun, "ü": begun}) is True
    sent = Progress(20, 20, SCHEDULE)
    # the second tick has no messages, but still records progress
    assert first.send([Tick("a b", sent, [message("1"), message("2")]), Tick("ü", sent)]) is True
    assert second.begin({}) is False
    assert second.send([Tick("a b", Progress(30, 30, SCHEDULE), [message("3")])]) is False
    assert take_ids(url) == ["1", "2"]
    assert make_store().progress() == second.progress() == first.progress() == {"a b": sent, "ü": sent}

    first.close()
    wait_until(second.lead, 5.0, "the second to lead")
    assert second.progress() == {"a b": sent, "ü": sent}
    assert not first.lead()
    assert of_another_app.progress() == {}


def test_stalled_leader_notices_that_it_lost_the_lease(make_store: MakeStore, url: str) -> None:
    """Otherwise it would resend what the other node has sent."""
    first, second = make_store(), make_store()
    assert first.lead()
    assert first.begin({"x": Progress(10, 10, SCHEDULE)})
    wait_until(second.lead, 10.0, "the second to take over")
    sent = Progress(20, 20, SCHEDULE)
    assert second.send([Tick("x", sent, [message("20")])])
    second.close()
    with pytest.raises(BrokerError):
        first.lead()
    first.close()
    assert first.lead()
    assert first.progress() == {"x": sent}


def test_unroutable_tick_raises_and_records_no_progress(make_store: MakeStore, url: str) -> None:
    store = make_store()
    assert store.lead()
    before, after = Progress(10, 0, SCHEDULE), Progress(20, 20, SCHEDULE)
    store.begin({"x": before, "y": before})
    bad, good = message("1", exchange="no such exchange"), message("2")
    with pytest.raises(PublishError, match=r"no such exchange|no exchange") as caught:
        store.send([Tick("x", after, [good]), Tick("y", after, [bad])])
    assert caught.value.unpublished == [good, bad]
    assert store.lead()
    assert store.progress() == {"x": before, "y": before}
    assert store.send([Tick("x", after, [good])])
    assert take_ids(url) == ["2"]


@pytest.mark.parametrize(("extra_seconds", "takes_over"), [(0, False), (1_000_000, True)], ids=["running", "rebooted"])
def test_embedded_lease_with_another_boot_id(tmp_path: Path, extra_seconds: int, takes_over: bool) -> None:
    """In a system container, a service with systemd's sandbox and a command in a shell read different ids."""
    path = tmp_path / "broker.db"
    driver = make_driver([f"sqlite:///{path}"], ConnectionOptions())
    options = BeatOptions("shop", lease_timeout=600.0, create=True)
    with closing(driver.beat_store(PublisherOptions(), options)) as leader:
        assert leader.lead()
        with closing(sqlite3.connect(path)) as db, db:
            db.execute("UPDATE beat_leases SET boot = 'another', lease_until = lease_until + ?", (extra_seconds,))
        with closing(driver.beat_store(PublisherOptions(), options)) as other:
            assert other.lead() is takes_over


def test_rabbitmq_returns_unroutable_message_and_keeps_others(rabbitmq_url: str) -> None:
    """The exchange exists but has no binding, which only shows at the commit."""
    store = amqp_beat.AmqpBeatStore([rabbitmq_url], ConnectionOptions(), BeatOptions("shop", lease_timeout=5.0))
    before, after = Progress(10, 0, SCHEDULE), Progress(20, 20, SCHEDULE)
    assert store.lead()
    store.begin({"x": before, "y": before})
    lost = message("1", exchange="amq.direct")
    with pytest.raises(PublishError, match=r"no queue is bound to exchange 'amq\.direct' with routing key") as caught:
        store.send([Tick("x", after, [message("2")]), Tick("y", after, [lost])])
    assert caught.value.unpublished == [lost]
    assert store.progress() == {"x": after, "y": before}
    assert take_ids(rabbitmq_url) == ["2"]
    store.close()


def test_repeated_redis_script_sends_no_duplicate(redis_url: str) -> None:
    """This happens when the reply to the first call is lost."""
    options = BeatOptions("shop", lease_timeout=5.0)
    store = make_driver([redis_url], ConnectionOptions()).beat_store(PublisherOptions(), options)
    store.lead()
    for _ in range(2):
        assert store.send([Tick("x", Progress(20, 20, SCHEDULE), [message("1")])])
    assert take_ids(redis_url) == ["1"]
    store.close()


def test_rabbitmq_token_is_renewed_before_consumer_timeout(rabbitmq_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """RabbitMQ closes the channel of a consumer that leaves a message unacked for 30 minutes."""
    monkeypatch.setattr(amqp_beat, "RENEW_INTERVAL", 0.0)
    options = BeatOptions("shop", lease_timeout=5.0)
    store = amqp_beat.AmqpBeatStore([rabbitmq_url], ConnectionOptions(), options)
    assert store.lead()
    store.begin({"x": Progress(20, 20, SCHEDULE)})
    tags = set()
    for _ in range(5):
        assert store.lead()
        tags.add(store._tokens[0].tag)
    assert len(tags) >= 3
    assert store.progress() == {"x": Progress(20, 20, SCHEDULE)}
    store.close()


def test_unconfirmed_commit_is_resent_and_marked(rabbitmq_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection drops after the commit is sent, so beat cannot know whether it succeeded."""
    commit = amqp_beat._Transactions.commit

    def commit_unheard(transactions: amqp_beat._Transactions, messages: Sequence[Outgoing]) -> None:
        commit(transactions, messages)
        raise ConnectionResetError("cut")

    options = BeatOptions("shop", lease_timeout=5.0)
    first, second = (amqp_beat.AmqpBeatStore([rabbitmq_url], ConnectionOptions(), options) for _ in range(2))
    before, after = Progress(10, 10, SCHEDULE), Progress(20, 20, SCHEDULE)
    assert first.lead()
    assert first.begin({"x": before, "y": before})
    with monkeypatch.context() as patched:
        patched.setattr(amqp_beat._Transactions, "commit", commit_unheard)
        with pytest.raises(BrokerError, match="beat lost its connection to RabbitMQ: cut"):
            first.send([Tick("x", after, [message("20")])])
    assert first.lead()
    assert first.progress() == {"x": before, "y": before}
    assert first.send([Tick("y", after, [message("y")])])
    first.close()

    assert second.lead()
    assert second.progress() == {"x": before, "y": after}
    assert second.send([Tick("x", after, [message("20")])])
    assert second.send([Tick("x", Progress(30, 30, SCHEDULE), [message("30")])])
    second.close()
    sent = [(headers["id"], headers.get(SENT_AGAIN, False)) for headers in take_headers(rabbitmq_url)]
    assert sent == [("20", False), ("y", False), ("20", True), ("30", False)]


def test_node_with_unconfirmed_commit_keeps_newer_progress_of_another(
    rabbitmq_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = BeatOptions("shop", lease_timeout=5.0)
    first, second = (amqp_beat.AmqpBeatStore([rabbitmq_url], ConnectionOptions(), options) for _ in range(2))
    before, after, later = (Progress(time, time, SCHEDULE) for time in (10, 20, 30))
    assert first.lead()
    assert first.begin({"x": before})
    with monkeypatch.context() as patched:
        patched.setattr(amqp_beat._Transactions, "commit", cut)
        with pytest.raises(BrokerError, match="cut"):
            first.send([Tick("x", after, [message("20")])])
    assert second.lead()
    assert second.progress() == {"x": before}
    assert second.send([Tick("x", later, [message("30")])])
    second.close()
    assert first.lead()
    assert first.progress() == {"x": later}
    first.close()


def cut(transactions: amqp_beat._Transactions, messages: Sequence[Outgoing]) -> None:
    raise ConnectionResetError("cut")
