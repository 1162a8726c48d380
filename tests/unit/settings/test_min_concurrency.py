"""How ``min_concurrency`` combines with the other settings."""

import pytest

from greenworker.errors import SettingsError
from greenworker.settings.load import load_settings


def load(**worker):
    return load_settings(overrides={("worker", key): value for key, value in worker.items()}, environ={})


def test_it_selects_auto_unless_a_concurrency_is_set():
    assert load(min_concurrency="16").worker.has_auto_concurrency
    assert not load(min_concurrency="16", concurrency="50").worker.has_auto_concurrency


def test_it_does_not_start_a_thousand_native_threads():
    with pytest.raises(SettingsError, match="needs the gevent or eventlet pool"):
        load(min_concurrency="16", pool="threads")
