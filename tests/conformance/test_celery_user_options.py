"""A Celery project's own command-line options, ``app.user_options``, reach it together with the worker's."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.programs import load_program
from tests.support.worker import Worker, run

PROJECT = load_program("celery_extensions/options")
FLAGS = ["--shard", "7", "-c", "3", "--careful", "-Q", "a,b", "-Z", "fancy", "-l", "INFO", "--without-gossip"]
SEEN = [
    'seen by preload: ["fancy"]',
    'seen by celeryd_init: [7, true, "fancy", 3, 20, null, true, ["a", "b"]]',
    'seen by worker step: [7, true, "fancy", 3, 20, null, true]',
    'seen by consumer step: [7, true, "fancy", 3, 20, null, true]',
]


def seen(output: str) -> list[str]:
    return [line for line in output.splitlines() if line.startswith("seen by")]


@pytest.mark.parametrize("more", [[], pytest.param(["--processes", "1"], marks=pytest.mark.full)])
def test_options_reach_signals_and_boot_steps(more: list[str], tmp_path: Path, redis_url: str) -> None:
    files, environ = {"proj.py": PROJECT}, {"BROKER": redis_url}
    with Worker(tmp_path, app="proj", files=files, arguments=[*FLAGS, *more], environ=environ) as worker:
        assert seen(worker.output) == SEEN


@pytest.mark.full
def test_celery_passes_the_same_options(tmp_path: Path, redis_url: str) -> None:
    (tmp_path / "proj.py").write_text(PROJECT)
    with CeleryWorker(tmp_path, "proj", {"BROKER": redis_url}, FLAGS, pool="prefork") as worker:
        assert seen(worker.output) == SEEN


@pytest.mark.full
def test_beat_accepts_preload_options(tmp_path: Path, redis_url: str) -> None:
    (tmp_path / "proj.py").write_text(PROJECT)
    done = run(tmp_path, "beat", "-A", "proj", "-b", redis_url, "--list", "-Z", "fancy")
    assert (done.returncode, seen(done.stdout)) == (0, SEEN[:1]), done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["-A", "proj", "--shart=secret"], "unknown option --shart, did you mean --shard?"),
        (["-A", "native", "--shard=secret"], "unknown option --shard"),
        (["-A", "proj", "--shard", "x"], "'x' is not a valid integer"),
        (["-A", "proj", "--processes=1", "--concurency=2"], "mean --concurrency?"),
    ],
)
def test_invalid_option_is_a_usage_error(arguments: list[str], message: str, tmp_path: Path) -> None:
    (tmp_path / "proj.py").write_text(PROJECT)
    (tmp_path / "native.py").write_text("from greenworker import App\napp = App('native')\n")
    done = run(tmp_path, "worker", *arguments)
    assert done.returncode == 64
    assert message in done.stderr and "secret" not in done.stderr
