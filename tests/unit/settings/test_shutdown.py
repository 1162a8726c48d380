"""The defaults of a warm shutdown."""

from dataclasses import replace
from math import inf

import pytest

from greenworker.settings import load_settings
from greenworker.settings.shutdown import shutdown_timeouts, unattended_timeouts


@pytest.mark.parametrize(
    ("celery_pool", "given", "attended", "unattended"),
    [
        ("prefork", None, (inf, inf), (3_600, 3_600)),
        ("gevent", None, (inf, inf), (3_600, 3_600)),
        (None, None, (60, inf), (60, 3_600)),
        ("prefork", "2h", (7_200, 7_200), (7_200, 7_200)),
        (None, "1m", (60, 60), (60, 60)),
    ],
)
def test_timeouts_for_late_and_early_acks(tmp_path, celery_pool, given, attended, unattended) -> None:
    overrides = {("worker", "shutdown_timeout"): given} if given else {}
    settings = load_settings(overrides=overrides, environ={"STATE_DIRECTORY": str(tmp_path)})
    settings = replace(settings, celery_pool=celery_pool)
    assert shutdown_timeouts(settings) == attended
    assert unattended_timeouts(settings) == unattended
