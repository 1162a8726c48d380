"""The files that remember the services' limits and the proven concurrency."""

import json
import math
from datetime import UTC, datetime

import pytest

from greenworker.base.units import DAY, HOUR
from greenworker.protocol.proofs import Proof
from greenworker.worker.learned_limits import LearnedLimits
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.scheduling.backlogs import FLOOR, Backlog, Server

NOW = 1_800_000_000.0
ROW = {"ceiling": 3, "confirmations": 9, "mail_senders": [], "saved_at": NOW}


def start(folder, server, age=0.0, processes=1):
    """Return a worker that starts ``age`` seconds after NOW, and its files."""
    clock = FakeClock()
    clock.epoch = datetime.fromtimestamp(NOW + age, UTC)
    backlog = Backlog(clock_offset=NOW + age, task=server.call)
    files = LearnedLimits(folder, "key", backlog.policy, FakeTimer(clock), clock, processes=processes)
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
