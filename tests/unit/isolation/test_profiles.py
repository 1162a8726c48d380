"""When a task name moves to child processes and back, and how its profile is persisted."""

import time
from pathlib import Path

import pytest

from greenworker import App
from greenworker.isolation.profiles import UNPIN_RUNS, Profile, ProfileFile, isolation_modes
from greenworker.settings import load_settings


def run_in_worker(profile: Profile, number: int, blocked: float, waited: float = 0.0) -> None:
    profile.ended = number - 1
    if blocked:
        profile.add_block(blocked, number)
    profile.add_run(blocked + waited, waited)


def runs_until_it_moves(blocked: float, first: int = 1) -> int:
    profile = Profile("render", "auto")
    return next(n for n in range(1, 1000) if run_in_worker(profile, first + n - 1, blocked) or profile.moved)


def test_long_block_moves_task_immediately_and_short_blocks_after_few_runs() -> None:
    assert runs_until_it_moves(2.0) == 1
    assert runs_until_it_moves(0.2) == 2
    assert runs_until_it_moves(0.04) == 4


def test_slow_first_run_moves_nothing_however_often_the_worker_restarts(tmp_path: Path) -> None:
    file = ProfileFile(tmp_path / "isolation.json")
    for _ in range(3):
        profile = file.load({"a": "auto"})["a"]
        profile.add_block(0.4, 1)
        run_in_worker(profile, 1, 0.9)
        run_in_worker(profile, 2, 0.04)
        assert not profile.moved
        file.save({"a": profile})


def test_pin_for_waits_expires_across_restarts_and_stays_cleared(tmp_path: Path) -> None:
    file = ProfileFile(tmp_path / "isolation.json")
    file.save({"a": Profile("a", "auto", moved=True, pinned="wait", pinned_at=time.time() - 3601)})
    profile = file.load({"a": "auto"})["a"]
    assert profile.pin_expires_at < time.time()
    profile.unpin()
    file.save({"a": profile})
    assert not file.load({"a": "auto"})["a"].moved


def test_pin_that_an_older_version_saved_is_kept(tmp_path: Path) -> None:
    row = '"moved": true, "runs": 1, "blocked": 0.2, "waited": 0, "seconds": 0.2, "load": 1, "pinned": "wait"'
    (tmp_path / "isolation.json").write_text(f'{{"a": {{{row}}}}}')
    profile = ProfileFile(tmp_path / "isolation.json").load({"a": "auto"})["a"]
    assert profile.pin_expires_at == pytest.approx(time.time() + 3600, abs=60)


def test_rarely_blocking_task_stays_green() -> None:
    profile = Profile("send", "auto")
    for number in range(100, 2000):
        run_in_worker(profile, number, 0.2 if number % 100 == 0 else 0.0)
        assert not profile.moved


def test_task_moves_back_even_after_very_long_block() -> None:
    profile = Profile("send", "auto")
    run_in_worker(profile, 1, 3600.0)
    assert profile.moved
    for _ in range(110):
        profile.add_run(0.1, 0.1)
    assert not profile.moved


def test_task_that_blocked_in_c_library_stays_in_children() -> None:
    profile = Profile("query", "auto")
    for run in range(3):
        assert not profile.moved
        profile.add_block(0.4, run, waits=True)
        profile.add_run(0.5, 0.1)
    for _ in range(500):
        profile.add_child_run(0.5, cpu=0.0, blocked=0.0)
    assert (profile.needs_child(8), profile.reason()) == (True, "it has waited inside a C library")


def test_established_green_task_is_pinned_only_by_second_blocking_wait() -> None:
    profile = Profile("send", "auto")
    for number in 1000, 1200:
        profile.add_block(5.0, number, waits=True)
        assert profile.moved
        for _ in range(150):
            profile.add_child_run(0.5, cpu=0.0, blocked=0.0)
        assert profile.moved == (number == 1200)


def test_mostly_cpu_bound_task_moves_back_when_it_stops_blocking() -> None:
    profile = Profile("render", "auto")
    profile.add_block(0.04, 1, waits=True)
    profile.add_block(0.4, 2)
    assert profile.moved
    for _ in range(500):
        profile.add_child_run(0.5, cpu=0.0, blocked=0.0)
    assert not profile.moved


def test_pin_is_saved_and_not_overwritten_by_other_worker(tmp_path: Path) -> None:
    file, forks = ProfileFile(tmp_path / "isolation.json"), Profile("a", "auto")
    forks.pin("fork")
    file.save({"a": forks})
    file.save({"a": Profile("a", "auto")})
    profile = file.load({"a": "auto"})["a"]
    profile.add_child_run(10.0, cpu=0.0, blocked=0.0)
    assert (profile.needs_child(8), profile.reason()) == (True, "a run has forked or used multiprocessing")


@pytest.mark.parametrize("more", ["", ', "pinned": "unknown"', ', "pinned": []'])
def test_profile_file_of_other_version_loads(tmp_path: Path, more: str) -> None:
    row = '"moved": true, "runs": 1, "blocked": 0.2, "waited": 0, "seconds": 0.2, "load": 1'
    (tmp_path / "isolation.json").write_text(f'{{"a": {{{row}{more}}}}}')
    assert "200 ms" in ProfileFile(tmp_path / "isolation.json").load({"a": "auto"})["a"].reason()


@pytest.mark.parametrize(("blocked", "waited", "needs_child"), [(0.2, 0.1, True), (0.04, 1.0, False)])
def test_task_waits_for_child_only_if_children_are_at_least_as_fast(
    blocked: float, waited: float, needs_child: bool
) -> None:
    profile = Profile("render", "auto")
    for number in range(1, 20):
        run_in_worker(profile, number, blocked, waited)
    assert (profile.moved, profile.needs_child(8)) == (True, needs_child)


def test_a_section_overrides_the_option_which_overrides_the_default(tmp_path: Path) -> None:
    (tmp_path / "shop.ini").write_text("[task]\nisolation = auto\n[task reports.*]\nisolation = process\n")
    settings = load_settings(config_files=[tmp_path / "shop.ini"], environ={"STATE_DIRECTORY": str(tmp_path)})
    app = App("shop", settings=settings, set_as_current=False)
    for name, options in {"plain": {}, "own": {"isolation": "green"}, "reports.pdf": {"isolation": "green"}}.items():
        app.task(name=name, **options)(lambda: None)
    assert isolation_modes(app).items() >= {"plain": "auto", "own": "green", "reports.pdf": "process"}.items()
    with pytest.raises(ValueError, match="task typo, isolation: expected auto, green, process; got 'fork'"):
        app.task(name="typo", isolation="fork")(lambda: None)


def test_shared_file_merges_profiles_and_settings_override_them(tmp_path: Path) -> None:
    path = tmp_path / "state" / "isolation.json"
    for name in "abc":
        ProfileFile(path).save({name: Profile(name, "auto", moved=True, runs=1, blocked=0.2)})
    profiles = ProfileFile(path).load({"a": "auto", "b": "auto", "c": "green", "new": "auto"})
    assert {name: each.moved for name, each in profiles.items()} == {"a": True, "b": True, "new": False}


@pytest.mark.parametrize("text", ["", "[]", '{"a": 1}', '{"a": {"moved": "yes"}}', "\xff"])
def test_corrupt_profile_file_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "isolation.json").write_bytes(text.encode("latin-1"))
    assert not ProfileFile(tmp_path / "isolation.json").load({"a": "auto"})["a"].known


def test_task_is_unpinned_after_many_runs_without_blocking() -> None:
    profile = Profile("a", "auto")
    for _ in range(3):
        for run in range(3):
            profile.add_block(0.4, run, waits=True)
        for _ in range(UNPIN_RUNS - 1):
            profile.add_green_run(0.2, 0.2)
        assert profile.moved
    profile.add_green_run(0.2, 0.2)
    assert (profile.moved, profile.pinned) == (False, "")


def test_saved_move_that_may_be_for_a_write_to_self_lapses(tmp_path: Path) -> None:
    row = '"moved": true, "runs": 1, "blocked": 0, "waited": 0, "seconds": 0.2, "load": 1, "pinned_at": 1700000000'
    (tmp_path / "isolation.json").write_text(f'{{"a": {{{row}, "pinned": "shared state", "evidence": ""}}}}')
    file = ProfileFile(tmp_path / "isolation.json")
    profile = file.load({"a": "auto"})["a"]
    assert not profile.moved
    profile.pin("shared state", "the working directory")
    file.save({"a": profile})
    assert "the working directory" in file.load({"a": "auto"})["a"].reason()


def test_a_capped_block_is_reported_as_a_lower_bound() -> None:
    profile = Profile("render", "auto")
    run_in_worker(profile, 1, 12.0)
    assert profile.reason().endswith("for 980 ms or more")
