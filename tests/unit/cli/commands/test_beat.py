"""``greenworker beat --list`` without a broker, app or tasks. tests/integration covers the normal case."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.cli.main import run


@pytest.fixture
def project(state: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The name of a module with two apps: one with two periodic tasks and one with none."""
    name = "listed_project"
    Path(f"{name}.py").write_text(
        "from greenworker import App, crontab\n"
        "app, idle = App('shop'), App('idle')\n"
        "app.schedule('often', 'shop.add', 90)\n"
        "app.schedule('never', 'shop.add', crontab(day_of_month=31, month_of_year='feb'))\n"
    )
    monkeypatch.syspath_prepend(str(Path.cwd()))
    yield name
    sys.modules.pop(name, None)


def test_list_shows_schedule_without_broker(project: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["beat", "--list", "-A", f"{project}:app"]) == 0
    out, err = capsys.readouterr()
    assert re.search(r"^often +shop\.add +every 90s +\? +\d{4}-\S*\+00:00$", out, re.MULTILINE)
    assert re.search(r"^never +shop\.add +Never \(.*\) +\? +never$", out, re.MULTILINE)
    assert "cannot read the last run times: embedded broker" in err
    assert "Periodic task 'never'" in err
    assert not Path("state/broker.db").exists()


def test_list_reports_missing_periodic_tasks_or_app(project: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["beat", "--list", "-A", f"{project}:idle"]) == 0
    assert capsys.readouterr().out.startswith("idle has no periodic tasks: define them in [beat NAME]")
    assert run(["beat", "--list"]) == 78
    assert "[worker] app: expected module:attribute" in capsys.readouterr().err
