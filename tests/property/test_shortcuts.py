"""The shortcuts for a Celery project's client give the answers that Celery's own code gives."""

from __future__ import annotations

from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.app import amqp
from celery.app.utils import Settings
from celery.utils.saferepr import saferepr
from hypothesis import example, given
from hypothesis import strategies as st

from greenworker.celery_compat.speedups import QuickSettings, install_shortcuts, quick_repr

SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text("ab '\"\\\né\x00\u2028", max_size=6)
VALUES = SCALARS | st.binary(max_size=2) | st.just(Decimal(1)) | st.lists(SCALARS, max_size=2)
ARGUMENTS = st.lists(VALUES, max_size=3).flatmap(
    lambda values: st.sampled_from([values, tuple(values), dict(zip(["a", "it's", 1], values, strict=False))])
)


@given(ARGUMENTS, st.none() | st.integers(0, 30) | st.just(1024), st.sampled_from([None, 0, 1, 3]))
@example(("a b",), 8, 3)
@example({"a": "b c"}, 12, 3)
@example((), 2, 3)
@example(("\n",), 1024, 3)
@example(("it's",), 1024, 3)
def test_arguments_are_shown_as_celery_shows_them(arguments: Any, maxlen: int | None, maxlevels: int | None) -> None:
    assert quick_repr(arguments, maxlen, maxlevels=maxlevels) == saferepr(arguments, maxlen, maxlevels=maxlevels)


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
    namespace: str | None, spelling: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(amqp, "saferepr", saferepr)  # so that it is restored afterwards
    source = SimpleNamespace(**{spelling: "at first"})
    celery = Celery(set_as_current=False)
    celery.config_from_object(source, namespace=namespace)
    install_shortcuts(celery)
    conf = celery.conf
    assert type(conf) is QuickSettings
    assert amqp.saferepr is quick_repr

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
