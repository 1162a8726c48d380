"""A worker says when nothing sends its App's periodic tasks."""

import pytest

from greenworker import App
from greenworker.settings import load_settings
from greenworker.worker.beat.check import check_beat
from greenworker.worker.beat.report import schedule_report
from tests.support.polling import wait_until
from tests.support.worker import Worker

TIMEOUT = 90.0
WARNING = "No node sends this app's 1 periodic task"


def worker_in(folder, url, *arguments):
    ini = {"broker": {"url": url}, "beat nightly": {"task": "shop.report", "schedule": "0 3 * * *"}}
    files = {"shop.py": "from greenworker import App\napp = App('shop')"}
    return Worker(folder, app="shop", ini=ini, files=files, arguments=arguments)


def test_warning_ends_once_a_node_runs_beat(tmp_path, redis_url, caplog):
    worker = worker_in(tmp_path, redis_url, "-B")
    with App("shop", settings=load_settings(config_files=[tmp_path / "worker.ini"]), set_as_current=False) as app:
        check_beat(app)
        with worker:
            wait_until(lambda: schedule_report(app)["has_leader"], TIMEOUT)
            check_beat(app)
    assert caplog.text.count(WARNING) == 1


@pytest.mark.full
def test_worker_checks_after_its_start(tmp_path):
    with worker_in(tmp_path, f"sqlite:///{tmp_path}/broker.db") as worker:
        worker.wait_for_line(WARNING, TIMEOUT)
