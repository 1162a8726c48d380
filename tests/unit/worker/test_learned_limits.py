"""The files and the rows on the broker that remember the services' limits and the proven concurrency."""

import json
import math
from datetime import UTC, datetime
from functools import partial

import pytest
from greenworker.protocol.proofs import Proof
from greenworker.worker.learned_limits import PROOFS, SAVE_INTERVAL, SERVICES, LearnedLimits
from greenworker.worker.learned_store import LearnedStore

from greenworker.app.services import learned_entries
from greenworker.base.units import DAY, HOUR
from greenworker.settings import load_settings
from tests.support.broker import queue_file
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.polling import wait_until
from tests.support.scheduling.backlogs import FLOOR, Backlog, Server

NOW = 1_800_000_000.0
ROW = {"ceiling": 3, "confirmations": 9, "mail_senders": [], "saved_at": NOW}


def start(folder, server, age=0.0, processes=1):
    """Return a worker that starts ``age`` seconds after NOW, and its files."""
    clock = FakeClock()
    clock.epoch = datetime.fromtimestamp(NOW + age, UTC)
    backlog = Backlog(clock_offset=NOW + age, task=server.call)
    broker = {"store": LearnedStore(lambda: None), "count_nodes": lambda: 1}
    files = LearnedLimits(folder, "key", backlog.policy, FakeTimer(clock), clock, processes=processes, **broker)
    files.start()
    return backlog, files


def work(folder, server):
    """Run a worker for ten seconds, and return the most calls that it has made at once."""
    backlog, files = start(folder, server)
    backlog.run(10)
    files.save()
    return server.peak


@pytest.mark.parametrize(
    ("age", "processes", "at_first", "after_a_success"),
    [(60, 1, 20, 40), (60, 2, 10, 20), (HOUR, 1, FLOOR, 20), (2 * DAY, 1, FLOOR, 2 * FLOOR)],
)
def test_a_restarted_worker_begins_with_the_proven_concurrency(tmp_path, age, processes, at_first, after_a_success):
    server = Server(seconds=lambda run: 2.2)
    work(tmp_path, server)  # in which 16 at once have succeeded
    backlog, _ = start(tmp_path, server, age, processes)
    assert [backlog.run(2).running, backlog.run(2).running] == [at_first, after_a_success]


@pytest.mark.parametrize("value", [None, "9", -1, math.nan, math.inf, []], ids=str)
def test_a_damaged_proof_is_ignored(tmp_path, value):
    row = Proof(value, NOW, NOW, 2.0)._asdict()
    (tmp_path / "concurrency-key.json").write_text(json.dumps({"task": row, "other": value}))
    backlog, _ = start(tmp_path, Server(seconds=2))
    assert backlog.run(1).running == FLOOR


def test_a_ceiling_that_version_0_5_has_saved_applies(tmp_path):
    (tmp_path / "services-key.json").write_text(json.dumps({"api:443": ROW}))
    assert work(tmp_path, Server()) == 3


def test_workers_keep_each_others_rows(tmp_path):
    work(tmp_path, Server("one:443", capacity=10))
    work(tmp_path, Server("two:443", capacity=20))
    assert work(tmp_path, Server("one:443")) <= 10 < work(tmp_path, Server("two:443")) <= 20


@pytest.mark.parametrize(
    "text",
    ["", "[]", '{"api:443": 1}', *(json.dumps({"api:443": ROW | {key: value}}) for key in ROW for value in (-1, None))],
    ids=range(11),
)
def test_a_damaged_file_is_ignored(tmp_path, text):
    (tmp_path / "services-key.json").write_text(text)
    assert work(tmp_path, Server(capacity=10)) == 10


def test_an_unwritable_directory_is_reported(tmp_path, caplog):
    caplog.set_level("INFO")
    (tmp_path / "file").touch()
    work(tmp_path / "file/state", Server(capacity=10))
    assert "state_directory" in caplog.text


class Pod:
    """A worker with a state directory of its own. ``nodes`` includes it, and ``is_late`` delays the broker's rows."""

    def __init__(self, folder, server, name, *, processes=1, nodes=1, is_late=False):
        self.clock = FakeClock()
        self.clock.epoch = datetime.fromtimestamp(NOW + 60, UTC)
        self.timer = FakeTimer(self.clock)
        self.backlog = Backlog(clock_offset=NOW + 60, task=server.call)
        self.policy = self.backlog.policy
        self.store = open_store(folder)
        options = {"processes": processes, "store": self.store, "count_nodes": lambda: nodes}
        self.limits = LearnedLimits(folder / name, "key", self.policy, self.timer, self.clock, **options)
        self._topics = []
        self.store.subscribe("last", self._topics.append)
        if not is_late:
            self.load()
        self.limits.start()

    def load(self):
        self.store.load()
        wait_until(lambda: self._topics)

    def work(self, seconds=10):
        """Run, stop, and return the tasks that were running at the end."""
        running = self.backlog.run(seconds).running
        self.clock.advance(SAVE_INTERVAL)
        self.timer.run_due()
        self.limits.save()
        self.store.stop()
        return running


def open_store(folder):
    queue_file.Consumer(folder / "broker.db").close()  # which creates it
    settings = load_settings(environ={"HOME": str(folder), "GREENWORKER_BROKER_URL": f"sqlite:///{folder}/broker.db"})
    return LearnedStore(partial(learned_entries, settings, "shop", None))


def put(folder, topic, key, value):
    store = open_store(folder)
    store.subscribe(topic, lambda rows: None)
    store.load()
    store.put(topic, key, value)
    store.stop()


def stored_proof(concurrency):
    return {**Proof(concurrency, NOW, NOW, 2.2)._asdict(), "total": concurrency}


@pytest.fixture
def server():
    return Server(seconds=lambda run: 2.2)


@pytest.mark.parametrize(
    ("before", "processes", "nodes", "expected"),
    [
        ({}, 1, 1, 20),
        ({}, 2, 2, 10),
        ({}, 1, 4, 5),
        ({"nodes": 4}, 1, 4, 20),
        ({"nodes": 4}, 1, 1, 20),
        ({"nodes": 2}, 1, 4, 10),
        ({"processes": 2}, 2, 2, 20),
    ],
)
def test_a_new_container_begins_with_its_share_from_the_broker(tmp_path, before, processes, nodes, expected):
    server = Server(seconds=lambda run: 2.2)
    Pod(tmp_path, server, "first", **before).work()  # in which 16 at once have succeeded
    pod = Pod(tmp_path, server, "second", processes=processes)
    pod.policy.share_borrowed_proofs(nodes)
    assert pod.policy.proofs() == {}, "workers that start together would add these up"
    assert pod.work(2) == expected


def test_a_worker_that_runs_nothing_leaves_the_stored_proof(tmp_path, server):
    put(tmp_path, PROOFS, "task", stored_proof(16))
    idle = Pod(tmp_path, server, "idle", nodes=4)
    idle.policy.share_borrowed_proofs(4)
    idle.backlog.waiting.clear()
    idle.work()
    assert Pod(tmp_path, server, "next").work(2) == 20


@pytest.mark.parametrize("is_late", [False, True])
def test_the_share_from_running_workers_comes_before_the_broker(tmp_path, server, is_late):
    put(tmp_path, PROOFS, "task", stored_proof(80))
    pod = Pod(tmp_path, server, "new", is_late=is_late)
    pod.policy.restore_proof("task", Proof(8, NOW, NOW, 2.2))
    pod.load()
    pod.policy.share_borrowed_proofs(2)
    assert pod.work(2) == 10


def test_the_files_come_before_the_broker(tmp_path, server):
    Pod(tmp_path, server, "same").work()
    put(tmp_path, PROOFS, "task", stored_proof(80))
    assert Pod(tmp_path, server, "same").work(2) == 20


@pytest.mark.parametrize(("delay", "expected"), [(1, 20), (3, 4)])
def test_a_late_proof_counts_until_a_run_has_ended(tmp_path, server, delay, expected):
    put(tmp_path, PROOFS, "task", stored_proof(16))
    pod = Pod(tmp_path, server, "new", is_late=True)
    pod.backlog.run(delay)
    pod.load()
    assert pod.work(1) == expected


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("row", "peak"), [({}, 3), ({"ceiling": 0, "mail_senders": ["task"]}, FLOOR)])
def test_a_stored_limit_of_a_service_holds_a_stored_proof(tmp_path, server, row, peak, is_late):
    put(tmp_path, PROOFS, "task", {**stored_proof(16), "succeeded_at": NOW - HOUR})
    put(tmp_path, SERVICES, "api:443", ROW | row)
    pod = Pod(tmp_path, server, "new", is_late=is_late)
    pod.backlog.run(0.1)
    pod.load()
    pod.work(4)
    assert server.peak == peak


def test_only_a_worker_that_has_had_a_ceiling_changes_it_on_the_broker(tmp_path):
    quiet = Pod(tmp_path, Server(), "quiet")
    Pod(tmp_path, Server(capacity=10), "first").work()
    quiet.work(0.1)
    server = Server()
    Pod(tmp_path, server, "second").work(1)
    assert FLOOR < server.peak <= 10


@pytest.mark.parametrize("value", [None, "9", -1, math.nan, 10**400, []], ids=range(6))
def test_damaged_rows_on_the_broker_are_ignored(tmp_path, server, value, caplog):
    put(tmp_path, PROOFS, "task", {**stored_proof(16), "total": value})
    put(tmp_path, SERVICES, "api:443", {**ROW, "ceiling": value})
    put(tmp_path, SERVICES, "other:25", {**ROW, "mail_senders": [value]})
    assert Pod(tmp_path, server, "new").work(5) == 4 * FLOOR
    assert "Cannot use" not in caplog.text
