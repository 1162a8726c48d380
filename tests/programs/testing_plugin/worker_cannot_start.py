from dataclasses import replace

import pytest

from greenworker import App
from greenworker.settings import Settings


@pytest.fixture
def greenworker_app():
    settings = Settings()
    return App("broken", settings=replace(settings, worker=replace(settings.worker, release=("no:where",))))


def test_it(greenworker_worker):
    pass
