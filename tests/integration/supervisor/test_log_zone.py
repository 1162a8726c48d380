"""The time zone of a service's log, if its project sets another one, as Django does."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.worker import READY, Worker

pytestmark = pytest.mark.full

SETTINGS = """
SECRET_KEY = "test"
TIME_ZONE = "America/Phoenix"
INSTALLED_APPS = ["greenworker.django"]
TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}
"""


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "JST-9"])
def test_the_supervisor_and_a_django_worker_log_in_the_zone_of_the_machine(tmp_path, zone):
    ini = {"worker": {"processes": 1}, "log": {"format": "text"}}
    with Worker(
        tmp_path, app="site_settings", ini=ini, files={"site_settings.py": SETTINGS}, environ={"TZ": zone}
    ) as worker:
        worker.wait_for_line(READY)
        worker.stop()
    lines = re.findall(r"^(\S+ [\d:.]+) [A-Z]+ +greenworker\.(\w+)", worker.output, re.MULTILINE)
    assert {"supervisor", "django"} <= {package for _, package in lines}
    offsets = [datetime.fromisoformat(f"{at}Z") - datetime.now(UTC) for at, _ in lines]
    assert {round(offset / timedelta(hours=1)) for offset in offsets} == {9}
