"""Task limits: their syntax, errors for invalid ones, and which calls share a limit key."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from greenworker import App
from greenworker.app.limits import limits_of
from greenworker.app.services import open_limits
from greenworker.app.task_keys import named_keys
from greenworker.broker.limits.notation import LimitKey, parse_max_running, parse_unique
from greenworker.errors import AppError, EncodeError, SettingsError
from greenworker.settings import load_settings


def ship(order: int, customer: str = "none", *, fast: bool = False) -> None:
    """The function of the task under test."""


def key(kind: str, name: str = "") -> Callable[..., str]:
    """Return a function that computes the limit key of a call from its args, kwargs and headers."""
    made = LimitKey(kind, name, inspect.signature(ship))

    def of(*args: Any, headers: Mapping[str, Any] | None = None, **kwargs: Any) -> str:
        return made.of("shop.ship", args, kwargs, headers or {})

    return of


@pytest.mark.parametrize(
    ("given", "count", "kind", "name"),
    [
        (5, 5, "task", ""),
        ("5", 5, "task", ""),
        ("2 per header tenant", 2, "header", "tenant"),
        (" 2  per argument customer ", 2, "argument", "customer"),
    ],
)
def test_max_running_is_parsed(given: str | int, count: int, kind: str, name: str) -> None:
    found = parse_max_running("task shop.ship", given, ship)
    assert (found.count, found.key.kind, found.key.name) == (count, kind, name)


@pytest.mark.parametrize(
    ("given", "kind", "name", "period"),
    [("by args for 1h", "args", "", 3_600.0), ("by argument order for 90s", "argument", "order", 90.0)],
)
def test_unique_is_parsed(given: str, kind: str, name: str, period: float) -> None:
    found = parse_unique("task shop.ship", given, ship)
    assert (found.key.kind, found.key.name, found.period) == (kind, name, period)


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"max_running": 0}, '"2 per argument customer" or "4 per host of argument url", got 0'),
        ({"max_running": "4 per host of url"}, 'max_running: expected "5", "2 per header tenant", "2 per argument'),
        ({"max_running": "4 per host of argument ordre"}, "no argument 'ordre'; did you mean 'order'?"),
        ({"debounce": "5s per host of args order"}, "got '5s per host of args order'"),
        ({"max_running": "two per tenant"}, "got 'two per tenant'"),
        ({"max_running": "2 per argument custmer"}, "no argument 'custmer'; did you mean 'customer'?"),
        ({"max_running": "2 per argument x"}, "no argument 'x'; it takes order, customer, fast"),
        ({"running_scope": "all"}, 'running_scope: expected "worker" or "cluster", got \'all\''),
        ({"rate_scope": None}, 'rate_scope: expected "worker" or "cluster", got None'),
        ({"unique": "by args"}, 'unique: expected "by args for 1h" or "by argument order for 10m", got \'by args\''),
        ({"unique": "by args for 1 hour"}, "got 'by args for 1 hour'"),
        ({"unique": "by args for 0s"}, "got 'by args for 0s'"),
        ({"unique": "by argument id for 1h"}, "task shop.ship, unique: the function has no argument 'id'"),
    ],
)
def test_invalid_limit_is_rejected_at_task_definition(options: dict[str, Any], told: str) -> None:
    with pytest.raises(ValueError) as caught:
        App("shop", set_as_current=False).task(name="shop.ship", **options)(ship)
    assert str(caught.value).startswith("task shop.ship, ")
    assert told in str(caught.value)


def test_limit_can_be_assigned_after_definition() -> None:
    task = App("shop", set_as_current=False).task(name="shop.ship")(ship)
    assert limits_of(task).max_running is None
    task.max_running = 3
    found = limits_of(task).max_running
    assert found is not None
    assert found.count == 3


def test_args_key_is_same_for_positional_and_keyword_calls() -> None:
    by_args = key("args")
    assert by_args(1, "a") == by_args(1, customer="a") == by_args(customer="a", order=1, fast=False)
    assert len({by_args(1, "a"), by_args(2, "a"), by_args(1), by_args(1, "a", fast=True), by_args("1", "a")}) == 5
    assert by_args(datetime(2026, 1, 1, tzinfo=UTC)) != by_args(datetime(2026, 1, 2, tzinfo=UTC))


def test_argument_and_header_keys_depend_only_on_that_value() -> None:
    by_customer, by_tenant = key("argument", "customer"), key("header", "tenant")
    assert by_customer(1, "a") == by_customer(2, customer="a") != by_customer(1, "b")
    assert by_tenant(1, headers={"tenant": "a"}) == by_tenant(2, headers={"tenant": "a", "other": 1})
    assert by_tenant(1, headers={"tenant": "a"}) != by_tenant(1, headers={"tenant": "b"}) != by_tenant(1)


def test_non_json_key_value_raises_encode_error() -> None:
    with pytest.raises(EncodeError, match=r"task shop\.ship: the values that identify a call must be JSON"):
        key("args")(object())


def test_missing_limit_store_error_suggests_redis() -> None:
    settings = load_settings(overrides={("broker", "url"): "amqp://shop:secret@rabbit.example.org//"}, environ={})
    with pytest.raises(AppError) as caught:
        open_limits(settings)
    assert "set [results] url to a Redis server, such as redis://host:6379/0" in str(caught.value)
    assert "amqp://shop:***@rabbit.example.org" in str(caught.value)


def test_limit_section_overrides_task_options(tmp_path: Path) -> None:
    file = tmp_path / "shop.ini"
    file.write_text(
        "[limit shop.*]\nrate_limit = 5/m\nmax_running = 2 per argument customer\nunique = by args for 1m\n"
    )
    app = App("shop", config=file, set_as_current=False)
    limits = limits_of(app.task(name="shop.ship", rate_limit="1/s", rate_scope="cluster", max_running=1)(ship))
    assert (limits.rate_limit, limits.shared_rate) == ("5/m", True)
    assert limits.max_running is not None
    assert (limits.max_running.count, limits.max_running.key.name) == (2, "customer")
    assert limits.unique is not None
    assert limits.unique.period == 60
    assert limits_of(app.task(name="news.ship", rate_limit="1/s")(ship)).rate_limit == "1/s"


def test_limit_section_with_unknown_argument_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "shop.ini"
    file.write_text("[limit shop.*]\nmax_running = 2 per argument tenant\n")
    task = App("shop", config=file, set_as_current=False).task(name="shop.ship")(ship)
    with pytest.raises(SettingsError, match=r"shop\.ini:2: \[limit shop\.\*\] of task shop\.ship, max_running: the f"):
        limits_of(task)


@pytest.mark.parametrize("line", ["rate_limit = 5", "max_running = 0", "unique = by args", "rate_scope = all"])
def test_invalid_limit_section_is_reported_with_location(line: str, tmp_path: Path) -> None:
    file = tmp_path / "shop.ini"
    file.write_text(f"[limit shop.*]\n{line}\n")
    with pytest.raises(SettingsError, match=r"shop\.ini:2: bad value .* for \[limit shop\.\*\] .*: expected"):
        load_settings(config_files=[file], environ={})


def test_key_may_be_a_field_of_an_argument() -> None:
    found = parse_max_running("task shop.ship", "2 per argument order.customer.id", ship).key
    orders = [{"customer": {"id": 7}}, SimpleNamespace(customer={"id": 8}), {"customer": None}, {}, 5]
    assert [found.value([order], {}, {}) for order in orders] == [7, 8, None, None, None]
    with pytest.raises(ValueError, match="no argument 'ordre'; did you mean 'order'"):
        parse_max_running("task shop.ship", "2 per argument ordre.customer", ship)
    with pytest.raises(ValueError, match="expected an argument or its field"):
        parse_max_running("task shop.ship", "2 per argument order.", ship)


def host_key(url: Any) -> Any:
    return parse_max_running("task shop.ship", "4 per host of argument order", ship).key.value([url], {}, {})


@pytest.mark.parametrize(
    ("url", "host"),
    [
        ("HTTPS://Shop.Example.ORG.:8443/a?b=//c@d#e", "shop.example.org"),
        ("https://ann:p@ss:w@example.org/", "example.org"),
        ("http://example.org\\@other.example/", "example.org"),
        (" example.org:8080/hook ", "example.org"),
        ("ann:secret@example.org", "example.org"),
        ("http://www%2eexample.org/", "www.example.org"),
        ("//example.org?a", "example.org"),
        ("https://BÜCHER.example/", "xn--bcher-kva.example"),
        ("https://xn--bcher-kva.example/", "xn--bcher-kva.example"),
        ("http://[2001:DB8:0::1%25eth0]:80/", "[2001:db8::1]"),
        ("http://192.0.2.1:80", "192.0.2.1"),
        ("https://example.org:/a", "example.org"),
        ("https://straße.example/", httpx.URL("https://straße.example/").raw_host.decode()),
        (["https://example.org/a", "https://example.org/b"], "example.org"),
        (b"https://example.org/", "example.org"),
        (httpx.URL("https://ann:secret@example.org/"), "example.org"),
        (None, None),
        (object(), None),
    ],
)
def test_key_may_be_the_host_of_a_url(url: Any, host: str | None) -> None:
    assert host_key(url) == host


def test_values_without_a_host_have_keys_of_their_own_that_reveal_nothing() -> None:
    texts = ["", "/secret", "file:///secret", "https://secret:pass/word@example.org", "http://[secret]/", "a secret"]
    values = [*texts, "http://a..b/", "http://\ud800/", "x" * 1_000_000, "@" * 1_000_000, 7, ["a", "b"], {"secret": 1}]
    keys = {host_key(value) for value in values}
    assert len(keys) == len(values)
    assert all(re.fullmatch("no-host-[0-9a-f]{20}", each) for each in keys)


def test_a_list_of_several_hosts_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    key = parse_max_running("task shop.ship", "4 per host of header several", ship).key
    for _ in range(2):
        key.value([], {}, {"several": ["https://a.example/", "https://b.example/"]})
    (warning,) = caplog.messages
    assert "per host of header several" in warning and "[host PATTERN]" in warning


@pytest.mark.parametrize("source", ["argument order.url", "header url"])
def test_every_limit_takes_a_host_as_its_key(source: str, tmp_path: Path) -> None:
    starts = {"max_running": "4", "rate_limit": "5/s", "pause_after": "5 failures in 1m", "debounce": "5s", "fair": ""}
    file = tmp_path / "shop.ini"
    file.write_text("[limit shop.*]\n" + "".join(f"{k} = {v} per host  of {source}\n" for k, v in starts.items()))
    task = App("shop", config=file, set_as_current=False).task(name="shop.ship")(ship)
    limits = limits_of(task)
    (keyed,) = limits.keyed
    assert (keyed.name, keyed.count, keyed.rate) == (f"shop.ship per host of {source}", 4, 5)
    assert keyed.breaker and limits.fair and limits.debounce
    call = {"url": "https://example.org/a"}
    for each in keyed.key, limits.fair.key, limits.debounce.key:
        assert each.value([call], {}, call) == "example.org"


def test_a_url_and_its_host_are_different_keys() -> None:
    options = {"max_running": "1 per argument order", "fair": "per host of argument order"}
    task = App("shop", set_as_current=False).task(
        name="shop.ship", unique="by host of argument order for 1m", **options
    )
    made = task(ship)
    assert [each.name for each in named_keys(made)] == ["order", "order.host"]
    unique = limits_of(made).unique
    assert unique is not None
    assert unique.key.value(["https://example.org/a"], {}, {}) == "example.org"
