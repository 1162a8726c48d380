"""The defaults of a warm shutdown."""

from dataclasses import replace
from math import inf

import pytest

from greenworker.settings import load_settings
from greenworker.settings.shutdown import shutdown_timeout, unattended_timeout


@pytest.mark.parametrize(
    ("celery_pool", "given", "attended", "unattended"),
    [
        ("prefork", None, inf, 3_600),
        (None, None, inf, 3_600),
        ("prefork", "2h", 7_200, 7_200),
        (None, "1m", 60, 60),
    ],
)
def test_a_stop_waits_unless_a_timeout_is_set(tmp_path, celery_pool, given, attended, unattended) -> None:
    overrides = {("worker", "shutdown_timeout"): given} if given else {}
    settings = load_settings(overrides=overrides, environ={"STATE_DIRECTORY": str(tmp_path)})
    settings = replace(settings, celery_pool=celery_pool)
    assert shutdown_timeout(settings) == attended
    assert unattended_timeout(settings) == unattended
