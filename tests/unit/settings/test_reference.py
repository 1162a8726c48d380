"""The generated files are complete, change no defaults, and are up to date in the repository."""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from celery import Celery

from greenworker.celery_compat.app import CeleryApp
from greenworker.settings import table
from greenworker.settings.celery_defaults import CELERY_DEFAULTS
from greenworker.settings.command_line import add_arguments
from greenworker.settings.load import load_settings
from greenworker.settings.model import Settings
from scripts.lib.settings_reference import ini_text, page_text

REPOSITORY = Path(__file__).resolve().parents[3]
ENVIRON = {"STATE_DIRECTORY": "/s"}


def test_reference_ini_changes_no_defaults(tmp_path: Path) -> None:
    (tmp_path / "greenworker.ini").write_text(ini_text())
    settings = load_settings(config_files=[tmp_path / "greenworker.ini"], environ=ENVIRON)
    assert settings == load_settings(environ=ENVIRON)
    assert settings.origins == {}


def test_every_key_can_be_uncommented_and_is_its_default(tmp_path: Path) -> None:
    (tmp_path / "greenworker.ini").write_text(re.sub(r"(?m)^#(?! )(?=.)", "", ini_text()))
    settings = load_settings(config_files=[tmp_path / "greenworker.ini"], environ=ENVIRON)
    defaults = load_settings(environ=ENVIRON)
    assert settings.worker == replace(defaults.worker, queues=("export",)), "those of its section [worker export]"
    assert (settings.task, settings.broker) == (defaults.task, defaults.broker)
    assert settings.results == defaults.results
    assert set(settings.origins) == {(row.section, row.key) for row in table.ROWS} | {
        (f"{section.name} {section.example}", row.key) for section in table.NAMED_SECTIONS for row in section.rows
    }


def test_reference_page_lists_every_setting_and_short_flag() -> None:
    page = page_text()
    for row in table.ROWS:
        assert f" `{row.name}`" in page
        assert all(f" `{flag}`" in page for flag in row.short_flags)
    for section in table.NAMED_SECTIONS:
        text = page.partition(f"## {section.title}\n")[2].partition("\n##")[0]
        assert all(f" `{row.key}`" in text for row in section.rows)


def test_reference_page_begins_with_ten_settings() -> None:
    first_part = page_text().split("\n## ")[1]
    assert first_part.count("\n| `[") == 10


def test_a_setting_without_a_place_on_the_page_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "ROWS", (*table.ROWS, replace(table.ROWS[0], section="worker", key="novelty")))
    with pytest.raises(ValueError, match=r"missing, repeated or unknown: \[worker\] novelty$"):
        page_text()


def shown(row: table.SettingRow, settings: Settings) -> str:
    """Return a value as text, in which ``auto`` differs from the number of its slots."""
    value = row.value_in(getattr(settings, row.section))
    return "" if value is None else row.kind.format(value)


def test_celery_defaults_are_those_that_an_empty_project_gets() -> None:
    own = load_settings(environ=ENVIRON)
    project = CeleryApp(Celery("empty", set_as_current=False), "empty").use_settings(own)
    for row in table.ROWS:
        own_text = shown(row, own)
        project_text = shown(row, project)
        listed = CELERY_DEFAULTS.get((row.section, row.key))
        if listed is None:
            assert project_text == own_text, row.name
        elif listed.value is not None:
            assert project_text == row.kind.format(listed.value) != own_text, row.name


def test_page_ini_and_help_give_both_defaults() -> None:
    page = page_text()
    assert "| `[worker] max_depth` | `200`<br>**Celery project:** `900` |" in page
    assert "| `[task] acks_late` | `yes`<br>**Celery project:** `no` |" in page
    assert "| `[task] max_retries` | `3`<br>**Celery project:** no effect |" in page
    task_pattern = page.partition("## [task PATTERN]")[2].partition("\n##")[0]
    assert "`max_retries`" in task_pattern
    assert "no effect" not in task_pattern  # it applies to Celery's tasks too
    assert "# For a Celery project: no.\n# Celery setting: task_acks_late.\n#acks_late = yes\n" in ini_text()
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    assert "Default: 200. For a Celery project: 900." in " ".join(parser.format_help().split())


@pytest.mark.full
def test_generated_files_are_up_to_date() -> None:
    done = subprocess.run(
        [sys.executable, REPOSITORY / "scripts" / "generate", "--check"],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.full
def test_check_shows_the_difference_and_changes_nothing(tmp_path: Path) -> None:
    script = tmp_path / "scripts" / "generate"
    script.parent.mkdir()
    script.write_text((REPOSITORY / "scripts" / "generate").read_text())
    for needed in ("greenworker", "benchmarks", "docs", "tests", "scripts/lib"):
        (tmp_path / needed).parent.mkdir(exist_ok=True)
        (tmp_path / needed).symlink_to(REPOSITORY / needed)
    ini = tmp_path / "conf" / "greenworker.ini"
    ini.parent.mkdir()
    ini.write_text(ini_text().replace("#concurrency = 1000", "#concurrency = 9"))

    def generate(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, script, *arguments], capture_output=True, text=True, timeout=100, check=False
        )

    checked = generate("--check")
    assert checked.returncode == 1
    assert "-#concurrency = 9\n+#concurrency = 1000\n" in checked.stdout
    assert "concurrency = 9\n" in ini.read_text()
    assert generate().returncode == 0
    assert ini.read_text() == ini_text()
    assert generate("--check").returncode == 0


def test_the_development_file_is_valid() -> None:
    settings = load_settings(config_files=[REPOSITORY / "conf" / "development.ini"], environ=ENVIRON)
    assert (settings.worker.pool, settings.worker.concurrency, settings.log.format) == ("gevent", 1000, "text")
    assert settings.broker.url == ("sqlite:////s/broker.db",)
