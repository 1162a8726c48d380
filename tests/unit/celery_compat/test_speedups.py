"""The faster lookups of a Celery project's settings give the answers that Celery's own code gives."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.app.utils import Settings

from greenworker.celery_compat.speedups import QuickSettings, speed_up_settings


@pytest.mark.parametrize(
    ("namespace", "spelling"),
    [
        (None, "task_always_eager"),
        (None, "CELERY_ALWAYS_EAGER"),
        ("CELERY", "CELERY_TASK_ALWAYS_EAGER"),
        ("CELERY", "CELERY_ALWAYS_EAGER"),
        ("shop", "shop_task_always_eager"),
    ],
)
def test_settings_are_found_under_each_name_and_source_even_after_a_change(
    namespace: str | None, spelling: str
) -> None:
    source = SimpleNamespace(**{spelling: "at first"})
    celery = Celery(set_as_current=False)
    celery.config_from_object(source, namespace=namespace)
    speed_up_settings(celery)
    conf = celery.conf
    assert type(conf) is QuickSettings

    def found() -> Any:
        assert all(conf[name] is Settings.__getitem__(conf, name) for name in conf.maps[-1])
        return conf.task_always_eager

    assert found() == "at first"
    delattr(source, spelling)
    assert found() is False
    setattr(source, spelling, "in the project's object")
    assert found() == "in the project's object"
    conf.update({spelling: "set"})
    assert found() == "set"
    assert conf.get("no_such_setting", 7) == 7
