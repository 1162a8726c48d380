"""``fair`` as a setting and as a task option."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pydantic
import pytest

from greenworker import App
from greenworker.app.limits import limits_of
from greenworker.app.task_sections import prepare_tasks
from greenworker.cli.section_warnings import section_warnings
from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from tests.support.scene import sqlite_url

FAIR = "[limit shop.*]\nfair = per argument customer\n"


class Order(pydantic.BaseModel):
    customer: str


def ship(order: Order, customer: str = "") -> None:
    """The function of the task under test."""


def make_app(folder: Path, ini: str, broker: str = "", **options: Any) -> App:
    path = folder / "shop.ini"
    path.write_text(f"[broker]\nurl = {broker or sqlite_url(folder)}\n[results]\nurl = none\n{ini}")
    app = App("shop", settings=load_settings(config_files=(path,), environ={}), set_as_current=False)
    app.task(name="shop.ship", **options)(ship)
    app.task(name="shop.clean")(lambda: None)
    prepare_tasks(app)
    return app


@pytest.mark.parametrize(
    ("ini", "options", "key"),
    [
        ("", {"max_running": 2}, None),
        ("", {"max_running": "2 per header tenant"}, "tenant"),
        ("", {"max_running": "2 per header tenant", "fair": "no"}, None),
        ("", {"fair": "per argument order.customer"}, "order.customer"),
        (FAIR, {"fair": "per header tenant"}, "customer"),
        (FAIR + "[limit shop.ship]\nmax_running = 2", {}, "customer"),
        ("[limit shop.*]\nfair = per header tenant\n[limit shop.ship]\nfair = no", {}, None),
    ],
)
def test_which_key_applies(tmp_path: Path, ini: str, options: dict[str, Any], key: str | None) -> None:
    app = make_app(tmp_path, ini, **options)
    fair = limits_of(app.tasks["shop.ship"]).fair
    assert (fair and fair.key.name) == key
    assert list(section_warnings(app)) == []


def test_field_of_a_typed_argument_is_found_in_its_message(tmp_path: Path) -> None:
    app = make_app(tmp_path, "", fair="per argument order.customer", pydantic=True)
    message = app.message("shop.ship", (Order(customer="acme"),), {}, {})
    assert limits_of(app.tasks["shop.ship"]).fair.key.value(message.args, message.kwargs, {}) == "acme"


def test_mistakes_are_reported(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"shop.ini:6: .* no argument 'custmer'; did you mean 'customer'"):
        make_app(tmp_path, FAIR.replace("customer", "custmer"))
    with pytest.raises(SettingsError, match=r"shop.ini:6: .*fair: .*Redis"):
        make_app(tmp_path, FAIR, broker="amqp://localhost")
    with pytest.raises(ValueError, match='fair: expected "per argument customer"'):
        make_app(tmp_path, "", fair=True)
