"""The plugins of scripts/test: which cases run, what is recorded, and how a run goes on."""

import subprocess
from collections import defaultdict

import pytest

from tests.support.programs import load_program
from tests.support.runner import selection
from tests.support.runner.checkout import revision

pytest_plugins = ["pytester"]
BROKERS = {"redis", "rabbitmq", "sqlite"}


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\naddopts = --import-mode=importlib -W ignore")
    plugins = ["-p", "tests.support.runner.selection", "-p", "tests.support.runner.records"]
    return lambda *more: pytester.runpytest(*plugins, "--records=records.jsonl", *more, no_reraise_ctrlc=True)


@pytest.fixture
def select(pytester, run):
    """A function that returns the ids of each test's selected cases, split into their parameters."""

    def selected(*arguments, folder="integration/limits"):
        pytester.makepyfile(**{f"tests/{folder}/test_it": load_program("runner/scenarios")})
        cases = defaultdict(list)
        for line in run("--collect-only", "-q", *arguments).outlines:
            if "::test_" in line:
                name, _, case = line.partition("::test_")[2].partition("[")
                cases[name].append(case.removesuffix("]").split("-"))
        return cases

    return selected


def commit(folder):
    git = ["git", "-C", folder, "-c", "user.name=tests", "-c", "user.email=", "-c", "commit.gpgsign=no"]
    for command in ["init"], ["add", "."], ["commit", "--allow-empty", "--message=Change"]:
        subprocess.run([*git, *command], check=True, timeout=30)


def test_each_scenario_runs_green_and_in_a_child_and_the_brokers_take_turns(select):
    seen = set()
    for seed in range(5):
        cases = select("--tier=full", f"--rotation={seed}")
        workers = {worker for worker, _ in cases["shared"]}
        assert sorted(worker.split()[1] for worker in workers) == ["green", "process"]
        assert len(cases["shared"]) == 4, "both libraries use the same two workers"
        assert ["0"] in cases["seeded"] and len(cases["seeded"]) <= 2
        assert len(cases["whole"]) == 3
        assert "huge" not in cases
        seen |= {worker.split()[0] for worker in workers}
    assert seen == BROKERS


def test_a_fault_keeps_each_broker_and_pool_and_runs_long_once(select):
    lengths, pools, brokers = zip(*select("--tier=full", folder="fault")["promise"], strict=True)
    assert sorted(lengths) == ["long", "short", "short"]
    assert set(pools) == {"gevent", "eventlet"}
    assert set(brokers) == BROKERS


def test_what_is_asked_for_runs(select):
    assert select() == {"seeded": [["0"]]}
    assert list(select("--tier=scale")) == ["huge"]
    assert list(select("./tests/integration/limits/test_it.py::test_huge")) == ["huge"]
    assert len(select("--tier=full", "--every-environment")["shared"]) == 12
    assert len(select("--tier=full", "-k", "sqlite")["shared"]) == 4


def test_touched_folders_add_a_bounded_number_of_cases(select, pytester, monkeypatch):
    monkeypatch.setattr(selection, "TOUCHED_CASES", 2)
    pytester.makefile("", **{".gitignore": "tests"})
    for folder, count in ("beat", 1), ("limits", 3):
        pytester.makepyfile(**{f"greenworker/{folder}/store": ""})
        commit(pytester.path)
        assert sum(map(len, select("--tier=touched").values())) == count


@pytest.mark.parametrize(("tier", "marked", "expected"), [("full", 240, 900), ("full", 999, 999), ("quick", 240, 240)])
def test_a_mark_does_not_shorten_the_timeout_of_the_full_tier(pytester, tier, marked, expected):
    pytester.makepyfile(f"import pytest\n@pytest.mark.timeout({marked})\ndef test_slow(): ...")
    [item], _ = pytester.inline_genitems("-p", "tests.support.runner.selection", f"--tier={tier}", "--timeout=900")
    assert item.get_closest_marker("timeout").args == (expected,)


def test_a_resumed_run_repeats_nothing_and_keeps_its_failures(pytester, run):
    pytester.makepyfile(test_it=load_program("runner/interrupted"))
    assert run().ret == pytest.ExitCode.INTERRUPTED
    pending = run("--pending")
    assert pending.ret == 1
    pending.stdout.fnmatch_lines(["NOT RUN test_it.py (1)", "FAILED test_it.py::test_flaky"])
    run("--resume").assert_outcomes(passed=1, errors=1, deselected=1)
    run("test_it.py::test_flaky").assert_outcomes(passed=1)
    run("--pending").stdout.fnmatch_lines(["FLAKY test_it.py::test_flaky", "*AssertionError*", "*2 passed, 1 flaky"])
    assert run("--resume").ret == run("--pending").ret == pytest.ExitCode.TESTS_FAILED
    assert run("--resume", "-k", "two").ret == pytest.ExitCode.OK
    assert run("--resume", "-k", "misspelt").ret == pytest.ExitCode.NO_TESTS_COLLECTED


def test_a_resumed_run_tries_what_was_skipped_for_lack_of_a_package(pytester, run):
    pytester.syspathinsert()
    pytester.makepyfile("import pytest\ndef test_one(): ...\ndef test_two(): pytest.importorskip('installed_later')")
    run().assert_outcomes(passed=1, skipped=1)
    pytester.makepyfile(installed_later="")
    run("--resume").assert_outcomes(passed=1, deselected=1)


@pytest.mark.parametrize(
    ("source", "status"),
    [
        ("def test_it(): warnings.warn('old')", pytest.ExitCode.TESTS_FAILED),
        ("warnings.warn('old')\ndef test_it(): ...", pytest.ExitCode.TESTS_FAILED),
        ("def test_it(): weakref.finalize(set(), int, 'no number')", pytest.ExitCode.OK),
    ],
    ids=["test", "collection", "finalizer"],
)
def test_a_warning_fails_the_run_unless_it_depends_on_timing(pytester, run, source, status):
    pytester.makepyfile(f"import warnings, weakref\n{source}")
    result = run("--forbid-warnings", "-Walways:old", "-Walways::pytest.PytestUnraisableExceptionWarning")
    result.assert_outcomes(passed=1, warnings=1)
    assert result.ret == status


def test_only_a_test_that_ran_on_unchanged_code_has_passed(pytester, run):
    pytester.makepyfile(test_it="def test_edits(): open('module.py', 'w').close()")
    pytester.makefile("", **{".gitignore": "*\n!*.py"})
    commit(pytester.path)
    for options in ["--setup-plan"], []:
        assert run(*options).ret == pytest.ExitCode.OK
        run("--pending").stdout.fnmatch_lines(["records: 1 not run"])


def test_too_many_process_starts_fail_the_run(pytester, run):
    pytester.makepyfile(test_it=load_program("runner/interrupted"))
    assert run("-k", "two", "--max-quick-starts=2").ret == pytest.ExitCode.OK
    assert run("-k", "two", "--max-quick-starts=1").ret == pytest.ExitCode.TESTS_FAILED
    assert run("-k", "two", "--tier=full", "--max-starts=1").ret == pytest.ExitCode.TESTS_FAILED
    assert run("-k", "two", "--max-quick-starts=1", "--resume").ret == pytest.ExitCode.TESTS_FAILED


def test_results_belong_to_one_state_of_the_code(tmp_path):
    commit(tmp_path)
    revisions = [revision(tmp_path)]
    for text in "new", "edited":
        (tmp_path / "module.py").write_text(text)
        revisions.append(revision(tmp_path))
    assert len(set(revisions)) == 3
    (tmp_path / "module.py").unlink()
    assert revision(tmp_path) == revisions[0]


def test_a_test_that_fails_in_another_directory_is_recorded(pytester, run):
    pytester.makepyfile(test_it="def test_fails(monkeypatch, tmp_path): monkeypatch.chdir(tmp_path); assert False")
    records = "--records=build/records.jsonl"
    assert run(records).ret == pytest.ExitCode.TESTS_FAILED
    run(records, "--pending").stdout.fnmatch_lines(["FAILED test_it.py::test_fails"])
