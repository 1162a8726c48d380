"""The file that remembers the services' limits."""

import json
import time

import pytest

from greenworker.worker.service_file import ServiceFile
from tests.support.backlogs import Backlog, Server
from tests.support.clocks import FakeClock, FakeTimer

ROW = {"ceiling": 3, "confirmations": 9, "mail_senders": [], "saved_at": time.time()}


def work(path, server):
    """Run a worker for ten seconds, and return the most calls that it has made at once."""
    backlog = Backlog(task=server.call)
    file = ServiceFile(path, backlog.policy, FakeTimer(FakeClock()))
    file.start()
    backlog.run(10)
    file.save()
    return server.peak


def test_workers_keep_each_others_rows(tmp_path):
    path = tmp_path / "services.json"
    work(path, Server("one:443", capacity=10))
    work(path, Server("two:443", capacity=20))
    assert work(path, Server("one:443")) <= 10 < work(path, Server("two:443")) <= 20


@pytest.mark.parametrize(
    "text",
    ["", "[]", '{"api:443": 1}', *(json.dumps({"api:443": ROW | {key: value}}) for key in ROW for value in (-1, None))],
    ids=range(11),
)
def test_a_damaged_file_is_ignored(tmp_path, text):
    (tmp_path / "services.json").write_text(text)
    assert work(tmp_path / "services.json", Server(capacity=10)) == 10


def test_an_unwritable_directory_is_reported(tmp_path, caplog):
    caplog.set_level("INFO")
    (tmp_path / "file").touch()
    work(tmp_path / "file/services.json", Server(capacity=10))
    assert "state_directory" in caplog.text
