"""The parts of scripts/bench that could produce a wrong figure: counters, processes, medians, the page and plots."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import calls, environments, mixed, page, record
from benchmarks.__main__ import choose, read_arguments
from benchmarks.cells import ALL_CORES, ALL_GREEN, CELLS, DJANGO, LIGHT_GREEN, OURS, PREFORK_32
from benchmarks.contenders import find
from benchmarks.losses import LOSSES
from benchmarks.rates import CPU, TASKS
from benchmarks.record import Measured, Rounds
from benchmarks.session import Session, cpu_seconds
from benchmarks.tables import against_commits, goals
from benchmarks.tally import VARIABLE, Tally
from tests.support.polling import wait_until
from tests.support.worker import REPOSITORY

COUNT = """
from benchmarks.tally import Tally
tally = Tally.from_environment()
tally.begin(), tally.end(), tally.end(2), tally.note(0.5)
"""
COUNT_IN_FORKS = """
import os
from benchmarks.tally import Tally
tally = Tally.from_environment()
tally.end(), tally.note(1.0)
for value in (2.0, 3.0):
    if os.fork():
        os.wait()
        break
    tally.end(), tally.note(value)
"""
SHARE = """
import os, signal
shared = b"x" * 50_000_000
os.fork(), os.fork()
signal.pause()
"""
SPIN = "sh -c 'while :; do :; done' & wait"  # a child of a child
WORKLOAD = calls.Workload("a task", "empty", recorded=200, backlog=100)


def test_tally_is_readable_from_another_process(tmp_path: Path) -> None:
    tally = Tally.create(tmp_path / "tally")
    environ = {"PYTHONPATH": str(REPOSITORY), VARIABLE: str(tmp_path / "tally")}
    subprocess.run([sys.executable, "-c", COUNT], env=environ, check=True, timeout=30)
    assert (tally.begun, tally.ended, tally.noted) == (1, 3, [0.5])


def test_forked_processes_have_counters_and_values_of_their_own(tmp_path: Path) -> None:
    tally = Tally.create(tmp_path / "tally")
    environ = {"PYTHONPATH": str(REPOSITORY), VARIABLE: str(tmp_path / "tally")}
    subprocess.run([sys.executable, "-c", COUNT_IN_FORKS], env=environ, check=True, timeout=30)
    assert (tally.ended_in_each[:4], tally.noted) == ([1, 1, 1, 0], [1.0, 2.0, 3.0])
    assert tally.noted_since([1, 0, *tally.noted_in_each[2:]]) == [2.0]


def test_memory_that_processes_share_counts_once(tmp_path: Path) -> None:
    with Session([sys.executable, "-c", SHARE], {"PATH": "/usr/bin:/bin"}, tmp_path / "output") as session:
        session.expect("the children to run", lambda: len(session.pids()) == 4)
        assert 50e6 < session.pss_bytes() < 150e6


def test_session_measures_and_terminates_all_its_processes(tmp_path: Path) -> None:
    with Session(["bash", "-c", SPIN], {"PATH": "/usr/bin:/bin"}, tmp_path / "output") as session:
        session.expect("the child to run", lambda: len(session.pids()) == 2)
        pids = session.pids()
        session.expect("its CPU time to count", lambda: cpu_seconds(pids) > 0.2)
    wait_until(lambda: not session.pids(), what="all to have ended")


def test_a_session_includes_grandchildren_in_another_session(tmp_path: Path) -> None:
    command = ["bash", "-c", "setsid bash -c 'sleep 5; true'; true"]
    with Session(command, {"PATH": "/usr/bin:/bin"}, tmp_path / "output") as session:
        session.expect("all three to count", lambda: len(session.pids()) == 3)


def test_results_round_trip_through_file_and_appear_on_page(tmp_path: Path) -> None:
    path = tmp_path / "performance.json"
    webhooks = {TASKS: 11_000.0, mixed.PSS: 123}
    celery = {"celery": [900, 1_100, 1_000], "celery (shared backend)": [2_000] * 3}
    record.write(
        {
            "amqp-noop": measured({OURS: [10_000, 12_000, 11_000], **celery}, failing="dramatiq"),
            **dict.fromkeys(page.DRAWN, curve({DJANGO: webhooks, ALL_CORES: webhooks})),
            "memory": curve({OURS: {"1,000": 9.0, "10,000": 8.9}, "celery": {"1,000": 24.0, "10,000": 23.8}}),
            "slots": curve({OURS: {"1,000": 90.0, "10,000": 89.0}, "celery": {"1,000": 240.0, "10,000": 238.0}}),
            "mixed": curve(
                {
                    who: dict.fromkeys(CELLS["mixed"].shown, 1.0) | {mixed.PSS: megabytes}
                    for who, megabytes in {LIGHT_GREEN: 111, ALL_GREEN: 66, PREFORK_32: 888}.items()
                }
            ),
        },
        path,
    )
    texts = {name: text() for name, text in page.files(record.read(path)).items()}
    assert "| greenworker | Celery | `scripts/bench` |" in texts[page.PAGE], "Dramatiq failed, so it has no column"
    assert "| CPU µs a task | 90.9 | 500 | `amqp-noop` |" in texts[page.PAGE]
    assert "| at 10,000 | 89 | 238 | `slots` |" in texts[page.PAGE]
    assert "\n| greenworker |  |  | 9 | 8.9 |\n" in texts[page.PAGE]
    assert "\n|  | MB (PSS) | 111 | 888 |  |" in texts[page.PAGE]
    drawn = ElementTree.fromstring(texts[page.PLOT]).iter("{http://www.w3.org/2000/svg}text")
    assert {OURS, "11,000", "123"} <= {text.text for text in drawn}
    assert "(performance.svg)" in texts[page.PAGE]


@pytest.mark.parametrize("rounds", [2, 3])
def test_row_shows_openssl_and_memory_and_needs_three_rounds(rounds: int) -> None:
    ours, all_cores, prefork, best_prefork, *_, threads, gevent = CELLS["django-https"].contenders
    contenders = {
        who: Rounds("1.0", who, [{TASKS: rate, mixed.PSS: megabytes}] * count, openssl="3.0.19")
        for who, rate, megabytes, count in [
            (ours, 90, 150, 3),
            (all_cores, 120, 250, 3),
            (prefork, 18, 600, 3),
            (best_prefork, 20, 900, 3),
            (threads, 30, 80, rounds),
            (gevent, 0, 0, 0),
        ]
    }
    cell = Measured("2026-01-01", "a machine", "", contenders)
    text = page.files({**record.read(), "django-https": cell})[page.PAGE]()
    row = "3.0.19) | 90 (150 MB) | 120 (250 MB) | 20 (900 MB) at `-c 48` | 30 (80 MB) | failed | 3.0 and 4.0 |"
    assert (row in text) == (rounds == 3)


def test_page_has_no_plot_until_all_drawn_cells_are_measured() -> None:
    files = page.files({"django-https": curve({ALL_CORES: {TASKS: 90, mixed.PSS: 150}})})
    assert list(files) == [page.PAGE]
    assert "## A Django project" in files[page.PAGE]() and "performance.svg" not in files[page.PAGE]()


def test_page_names_the_rows_from_another_machine() -> None:
    machine = "a server, Debian"
    cells = {name: Measured("2026-01-02", machine, "", cell.contenders) for name, cell in record.read().items()}
    assert page.files(cells)[page.PAGE]().endswith("\nThe benchmarks ran on a server, Debian, 2026-01-02.\n")
    cells["fan-out"].machine = cells["fleet"].machine = "a laptop, Debian"
    cells["fleet"].date = "2026-01-01"
    assert page.files(cells)[page.PAGE]().endswith(
        "\nThe benchmarks ran on a server, Debian, 2026-01-02.\n"
        "\nThese ran instead on a laptop, 2026-01-01 to 2026-01-02: `fan-out`, `fleet`.\n"
    )


def test_each_table_names_the_versions_of_its_rows() -> None:
    cells = record.read()
    versions = {"fleet": "0.9.0", "postgresql": "0.9.0+abc"}
    for name, cell in cells.items():
        for rounds in cell.contenders.values():
            rounds.version = f"greenworker {versions.get(name, '0.10.0')}"
    text = page.files(cells)[page.PAGE]()
    assert text.count("|\n\nMeasured on ") == text.count("\n|---|")
    assert "Measured on version 0.10.0, but `fleet` on version 0.9.0.\n" in text
    assert "Measured on a development version after 0.9.0.\n" in text


def test_a_table_names_the_warm_ups_of_its_rows() -> None:
    cells = {"fleet": record.read()["fleet"], "mixed": curve({LIGHT_GREEN: dict.fromkeys(CELLS["mixed"].shown, 1.0)})}
    lines = page.files(cells)[page.PAGE]().splitlines()
    assert [line for line in lines if line.startswith("The warm-up")] == ["The warm-up was about 300 tasks in `mixed`."]


@pytest.mark.parametrize("name", LOSSES)
def test_each_loss_names_contenders_of_its_cell(name: str) -> None:
    assert {*LOSSES[name].ours, *LOSSES[name].others} <= set(CELLS[name].contenders)


def test_a_goal_whose_peer_did_not_run_is_left_out() -> None:
    reached = list(goals("amqp-noop", measured({OURS: [10_000], "celery": [1_000]}, failing="dramatiq")))
    assert [(goal.text, value) for goal, value in reached] == [
        ("times the tasks/s of Celery", 10.0),
        ("times less CPU time a task than Celery", 10.0),
    ]
    assert len(CELLS["amqp-noop"].goals) > 1


def test_rounds_are_compared_with_those_of_an_older_commit() -> None:
    both = measured({OURS: [10_000, 5_000, 12_000], f"{OURS}@abc": [9_000, 5_000, 10_000]}, failing="celery")
    assert list(against_commits(both)) == [
        f"tasks/s: 1.11 (1-1.2) times that of {OURS}@abc",
        f"CPU µs a task: 0.9 (0.833-1) times that of {OURS}@abc",
    ]


def test_an_older_commit_has_an_environment_and_files_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    monkeypatch.setattr(environments, "REPOSITORY", repository)
    git = ("git", "-C", repository, "-c", "user.name=nobody", "-c", "user.email=nobody@example.org")
    for command in (("init", "-q"), ("commit", "-q", "--allow-empty", "-m", "The first"), ("tag", "v1")):
        subprocess.run([*git, *command], check=True, timeout=30)
    commit = environments.find_commit("v1")
    assert len(commit) == 10 and environments.find_commit("v2") == ""
    assert choose("amqp-noop", ("celery (sh",), [commit]) == [OURS, f"{OURS}@{commit}", "celery (shared backend)"]
    then = find(f"{OURS}@{commit}")
    assert then.command == find(OURS).command
    assert environments.workplace(then.environment) == environments.FOLDER / f"{OURS}@{commit}" / "source"
    assert environments.workplace(OURS) == repository


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("amqp", "no such cell: amqp; there are fan-out, "),
        ("--rounds 0", "--rounds: expected 1 or more, got 0"),
        ("sleep --against floor", "--against: no commit and nobody in sleep is called floor; there are celery, "),
        ("sleep --against celery --report", "--report keeps cells with all their contenders"),
        ("sleep --check", "--check measures what it needs"),
        ("sleep --calls", "--calls measures what it needs"),
        ("--calls --against celery", "expected a commit with --calls, got celery"),
    ],
)
def test_invalid_arguments_are_rejected_before_measuring(
    arguments: str, message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["scripts/bench", *arguments.split()])
    with pytest.raises(SystemExit):
        read_arguments()
    assert message in capsys.readouterr().err


def test_call_count_fails_at_five_percent_from_the_record() -> None:
    calls.judge(WORKLOAD, Counter(pool=209))
    calls.judge(WORKLOAD, Counter(pool=191))
    with pytest.raises(calls.CountError, match=r"(?s)Expected 200 calls.*got 210.*--against.*pool 150, logging 60"):
        calls.judge(WORKLOAD, Counter(logging=60, pool=150))
    with pytest.raises(calls.CountError, match="To keep this gain, set recorded=190"):
        calls.judge(WORKLOAD, Counter(pool=190))


def test_only_calls_that_every_task_makes_are_counted() -> None:
    sites = [
        calls.CallSite("task", is_in_task=True, calls=295),
        calls.CallSite("consumer", is_in_task=False, calls=101),
        calls.CallSite("timer", is_in_task=False, calls=60),
        calls.CallSite("batch", is_in_task=False, calls=170),
    ]
    assert calls.calls_per_task(WORKLOAD, sites) == Counter(task=3, consumer=1)
    assert calls.calls_per_task(replace(WORKLOAD, only_in_task=True), sites) == Counter(task=3)


def measured(rates: dict[str, list[float]], failing: str) -> Measured:
    """Return a measurement with the given tasks per second for each round, each using one full core."""
    contenders = {
        name: Rounds("1.0", name, [{TASKS: rate, CPU: 1e6 / rate} for rate in each]) for name, each in rates.items()
    }
    return Measured(
        "2026-01-01", "a machine", "", {**contenders, failing: Rounds("1.0", failing, [], "RuntimeError: no broker")}
    )


def curve(lines: dict[str, dict[str, float]]) -> Measured:
    return Measured(
        "2026-01-01", "a machine", "", {name: Rounds("1.0", name, [line] * 3) for name, line in lines.items()}
    )
