"""Sections with patterns combine key by key, so that a narrow one never switches off a wide one."""

import pytest

from greenworker import App
from greenworker.app.limits import limits_of
from greenworker.app.send.routes import configured_route
from greenworker.app.task_sections import prepare_tasks
from greenworker.broker.limits.calls.rules import HostRules
from greenworker.cli.inherited import inherited_values
from greenworker.errors import SettingsError
from greenworker.execution.isolation.modes import Modes
from greenworker.settings import load_settings
from greenworker.settings.printing import settings_text

REPORTS = "[task shop.report_*]\nisolation = process\ntime_limit = 1m\nmax_retries = 7\n"
STRIPE = "[limit shop.*]\nrate_limit = 10/s\nrate_scope = cluster\nburst = 5\nshared = yes\n"


@pytest.fixture
def app_with(tmp_path):
    def make(text):
        file = tmp_path / "shop.ini"
        file.write_text(text)
        settings = load_settings(config_files=[file], environ={"STATE_DIRECTORY": str(tmp_path)})
        app = App("shop", settings=settings, set_as_current=False)
        app.task(name="shop.report_yearly", time_limit=5)(lambda customer: None)
        return app

    return make


def limits(app):
    return limits_of(app.tasks["shop.report_yearly"])


def test_a_task_has_the_keys_of_all_its_sections(app_with):
    app = app_with(REPORTS + "[task shop.report_yearly]\ntime_limit = 10m\n")
    prepare_tasks(app)
    task = app.tasks["shop.report_yearly"]
    assert (Modes(app).of(task.name).isolation, task.time_limit, task.max_retries) == ("process", 600, 7)
    assert inherited_values(app) == [
        "[task shop.report_yearly] takes isolation = process, max_retries = 7 from [task shop.report_*]"
    ]


def test_an_inherited_limit_is_listed_with_what_it_takes_along(app_with):
    app = app_with(STRIPE + "[limit shop.report_yearly]\nmax_running = 1\n")
    assert inherited_values(app) == [
        "[limit shop.report_yearly] takes rate_limit = 10/s (shared = yes, burst = 5, rate_scope = cluster) "
        "from [limit shop.*]"
    ]


def test_an_empty_value_stops_the_inheritance_of_its_key_only(app_with):
    app = app_with(REPORTS + "[task shop.report_yearly]\ntime_limit =\n")
    prepare_tasks(app)
    task = app.tasks["shop.report_yearly"]
    assert (task.time_limit, task.max_retries) == (5, 7)


def test_the_printed_settings_mean_the_same(app_with):
    app = app_with(
        REPORTS + "[task shop.report_yearly]\ntime_limit =\n[host *]\nmax_running = 2\n[host a]\nrate_limit = 1/s\n"
    )
    again = app_with(settings_text(app.settings)).settings
    assert (again.tasks, again.hosts) == (app.settings.tasks, app.settings.hosts)


@pytest.mark.parametrize(
    ("wide", "narrow", "isolation"),
    [("isolation = green", "thread_safe = no", "process"), ("thread_safe = no", "isolation = green", "green")],
)
def test_the_narrower_section_decides_about_consent(app_with, wide, narrow, isolation):
    app = app_with(f"[task]\nisolation = process\n[task shop.*]\n{wide}\n[task shop.report_yearly]\n{narrow}\n")
    assert Modes(app).of("shop.report_yearly").isolation == isolation


def test_an_inherited_limit_brings_its_scope_burst_and_budget_but_lends_them_to_no_other(app_with):
    found = limits(app_with(STRIPE + "[limit shop.report_yearly]\nmax_running = 2\nburst = 50\n"))
    assert (found.rate_limit, found.shared_rate, found.burst, found.rate_budget) == ("10/s", True, 5, "shop.*")
    (running,) = [each for each in found.keyed if each.count]
    assert (running.budget, running.shared_running) == ("shop.report_yearly", False)

    found = limits(app_with(STRIPE + "[limit shop.report_yearly]\nrate_limit = 1/s\n"))
    assert (found.rate_limit, found.shared_rate, found.burst, found.rate_budget) == ("1/s", False, 1, "")


def test_a_scope_without_a_limit_applies_to_the_limit_of_another_section(app_with):
    assert limits(app_with("[limit *]\nrunning_scope = cluster\n[limit shop.*]\nmax_running = 2\n")).shared_running


def test_an_inherited_key_that_does_not_fit_says_how_to_stop_it(app_with):
    app = app_with("[limit shop.*]\nmax_running = 1 per argument order\n[limit shop.report_*]\nrate_limit = 1/s\n")
    with pytest.raises(SettingsError, match=r'\[limit shop.report_\*\] inherits that key; .* write "max_running ="'):
        limits(app)


def test_routes_combine(app_with):
    app = app_with("[route *]\npriority = 6\nqueue = all\n[route shop.*]\nqueue = shop\n[route news.*]\npriority =\n")
    assert configured_route(app.settings.routes, "shop.mail") == {"queue": "shop", "priority": 6}
    assert configured_route(app.settings.routes, "news.mail") == {"queue": "all"}


HOSTS = """
[host *]
max_running = 4
rate_limit = 9/s
[host *.example.org:8443]
max_running = 3
[host a.example.org]
max_running = 2
[host slow.example.org]
rate_limit = 1/s
[host free.example.org]
max_running = 0
"""


@pytest.mark.parametrize(
    ("host", "max_running", "rate_limit"),
    [
        ("a.example.org:8443", 2, "9/s"),
        ("b.example.org:8443", 3, "9/s"),
        ("slow.example.org:443", 4, "1/s"),
        ("free.example.org:8443", 0, None),
    ],
)
def test_hosts_combine_and_a_name_counts_before_a_port(app_with, host, max_running, rate_limit):
    matching = HostRules(app_with(HOSTS).settings.hosts).sections_for(host)
    assert (matching.get("max_running"), matching.get("rate_limit")) == (max_running, rate_limit)
